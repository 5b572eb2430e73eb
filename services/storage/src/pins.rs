//! Pins, which stop a window from forgetting changes while rows fetched from the disk are in use.

use std::collections::VecDeque;
use std::sync::Arc;

use plinth_types::Version;

/// Keeps the changes above the version that was durable when the pin was taken. Dropping it releases them.
#[derive(Clone, Debug)]
pub(crate) struct WindowPin(Arc<Version>);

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
