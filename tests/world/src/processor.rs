//! A host's processor as a queue, which every message occupies for a while.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// The processor time of each read from a connection and each write to one.
#[derive(Clone, Copy, Debug)]
pub struct MessageCost {
    /// The fixed part.
    pub per_message: Duration,
    /// The part that depends on the size.
    pub per_byte: Duration,
    /// Connections to this port cost nothing.
    pub free_port: u16,
}

/// The one processor that all processes of a host share.
#[derive(Clone, Debug)]
pub struct Processor {
    cost: MessageCost,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The simulated time at which the queue is empty.
    busy_until: Duration,
    used: Duration,
    is_limited: bool,
}

impl Processor {
    pub(crate) fn new(cost: MessageCost) -> Processor {
        Processor { cost, state: Arc::default() }
    }

    /// Begins to charge for messages. They are free until then.
    pub fn start(&self) {
        self.state.lock().is_limited = true;
    }

    /// Returns the total time of the work queued so far.
    #[must_use]
    pub fn used(&self) -> Duration {
        self.state.lock().used
    }

    pub(crate) fn charges_for(&self, port: u16) -> bool {
        port != self.cost.free_port
    }

    /// Queues work, and returns the time until it is done.
    pub(crate) fn charge(&self, messages: u32, bytes: usize) -> Duration {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let work = self.cost.per_message * messages + self.cost.per_byte * bytes;
        let now = turmoil::sim_elapsed().unwrap_or_default();
        let mut state = self.state.lock();
        if !state.is_limited {
            return Duration::ZERO;
        }
        state.used += work;
        state.busy_until = state.busy_until.max(now) + work;
        state.busy_until.saturating_sub(now)
    }
}
