//! Pins, which stop a window from forgetting changes while rows fetched from the disk are in use.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use plinth_types::Version;

/// Keeps the changes above the version that was durable when the pin was taken. Dropping it releases them.
#[derive(Clone, Debug)]
pub(crate) struct WindowPin(Arc<Version>);

/// Shows whether the pins that existed at one moment have all been dropped.
#[derive(Debug, Default)]
pub(crate) struct PinFence(Weak<Version>);

impl PinFence {
    /// Returns true if they had been dropped at the last call of [`Pins::lowest`].
    pub(crate) fn is_passed(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// The pins of one window, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pins(VecDeque<WindowPin>);

impl Pins {
    pub(crate) fn pin(&mut self, durable: Version) -> WindowPin {
        if let Some(newest) = self.0.back().filter(|newest| *newest.0 == durable) {
            return newest.clone();
        }
        let pin = WindowPin(Arc::new(durable));
        self.0.push_back(pin.clone());
        pin
    }

    /// Returns a fence behind the current pins.
    pub(crate) fn fence(&mut self) -> PinFence {
        let Some(WindowPin(newest)) = self.0.back() else { return PinFence::default() };
        let fence = PinFence(Arc::downgrade(newest));

        // Pins leave in order, and later requests must not share the one that the fence watches.
        self.0.push_back(WindowPin(Arc::new(**newest)));
        fence
    }

    pub(crate) fn contains(&self, pin: &WindowPin) -> bool {
        self.0.iter().any(|own| Arc::ptr_eq(&own.0, &pin.0))
    }

    /// Returns a version that no pin is below, without looking for dropped ones.
    pub(crate) fn lower_bound(&self) -> Option<Version> {
        self.0.front().map(|oldest| *oldest.0)
    }

    /// Returns the lowest version that is still pinned.
    pub(crate) fn lowest(&mut self) -> Option<Version> {
        while self.0.pop_front_if(|oldest| Arc::strong_count(&oldest.0) == 1).is_some() {}
        self.lower_bound()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_waits_for_earlier_pins_only() {
        let mut pins = Pins::default();
        assert!(pins.fence().is_passed());

        let oldest = pins.pin(Version(1));
        drop(pins.pin(Version(2)));
        let fence = pins.fence();
        let _later = pins.pin(Version(2));
        assert_eq!(pins.lowest(), Some(Version(1)));
        assert!(!fence.is_passed());

        drop(oldest);
        assert_eq!(pins.lowest(), Some(Version(2)));
        assert!(fence.is_passed());
    }
}
