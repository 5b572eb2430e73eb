//! Measures one thread of an event loop: its processor time, and the step that it is running.
//!
//! Reading a thread's processor time is a system call, which would cost as much as a short step. It is therefore read at
//! most once in each [`LONG_STEP`]. That is exact enough to tell a long step from one that the system has interrupted.

use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use super::load::LONG_STEP;

/// One poll of a task.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) task: &'static str,
    /// Identifies the task's service.
    pub(super) owner: usize,
    pub(super) began: Duration,
}

/// Only its own thread writes to a meter. The alignment keeps those of two threads out of one cache line.
#[derive(Default)]
#[repr(align(128))]
pub(super) struct Meter(Mutex<Readings>);

#[derive(Default)]
struct Readings {
    step: Option<Step>,
    /// The thread's processor time at `read_at`.
    cpu: Option<Duration>,
    read_at: Duration,
}

impl Meter {
    /// Records that the thread begins a step, or with `None` that it has ended one. If a reading was due, returns the
    /// processor time since the previous reading.
    pub(super) fn record(&self, now: Duration, step: Option<Step>) -> Option<Duration> {
        let mut readings = self.0.lock();
        readings.step = step;
        if readings.cpu.is_some() && now < readings.read_at + LONG_STEP {
            return None;
        }

        let cpu = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        readings.read_at = now;
        let previous = readings.cpu.replace(cpu)?;
        Some(cpu.saturating_sub(previous))
    }

    pub(super) fn running_step(&self) -> Option<Step> {
        self.0.lock().step
    }
}
