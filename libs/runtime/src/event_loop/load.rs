//! Decides when tasks leave an event loop. Pure: every time is a duration since the loop's start.
//!
//! Both rules go by processor time. By the clock, a step would also be long whenever the system runs another thread in the
//! middle of it, which happens constantly on a small machine.
//!
//! **Bulk work.** Long steps may take a tenth of the time. A storage that flushes for 2 ms four times a second therefore
//! stays. Beyond that allowance, a task leaves after each long step, until the excess has been paid off.
//!
//! **Overload.** All movable tasks leave if the loop uses most of a core. They also leave if tasks wait long for their turn,
//! as under a processor quota: further threads add no capacity then, but the tasks that stay no longer queue behind them.

use std::time::Duration;

/// A step that uses this much processor time is long.
pub(super) const LONG_STEP: Duration = Duration::from_millis(1);
/// A long step is paid off after this many times its length.
const BULK_FACTOR: u32 = 10;
/// The debt with which tasks still stay, which is that of 4 ms of long steps.
const FREE_DEBT: Duration = Duration::from_millis(40);
/// The largest debt, and thus the longest absence after the last long step.
const MAX_DEBT: Duration = Duration::from_secs(1);

/// The shortest period over which the use of the processor is judged.
const WINDOW: Duration = Duration::from_millis(100);
/// The loop is overloaded if it uses this share of a core.
const SATURATED_PERCENT: u32 = 85;
/// An overload continues while the loop and its helpers together use this share of a core.
const BUSY_PERCENT: u32 = 60;
/// Below this share, a long wait is a pause of the machine and not a queue.
const ACTIVE_PERCENT: u32 = 5;
/// The loop is overloaded if a task needs this long to get two turns.
const LONG_WAIT: Duration = Duration::from_millis(100);
/// How long an overload outlasts its last sign.
const HOLD: Duration = Duration::from_secs(1);

/// The recent use of a loop and its helpers.
#[derive(Debug, Default)]
pub(super) struct Load {
    window_began: Duration,
    /// The processor time of the loop in this window.
    loop_cpu: Duration,
    /// The same, including the helpers.
    total_cpu: Duration,
    /// The time at which all long steps will have been paid off.
    debt_until: Duration,
    overloaded_until: Duration,
}

impl Load {
    pub(super) fn overloaded_until(&self) -> Duration {
        self.overloaded_until
    }

    /// Records a long step. Returns the time until which its task should be on the helpers, if at all.
    pub(super) fn record_long_step(&mut self, now: Duration, cpu: Duration) -> Option<Duration> {
        self.debt_until = (self.debt_until.max(now) + cpu * BULK_FACTOR).min(now + MAX_DEBT);
        (self.debt_until > now + FREE_DEBT).then_some(self.debt_until)
    }

    /// Records processor time of the loop or of a helper. Returns true if the wait for a turn should be measured now.
    pub(super) fn record_cpu(&mut self, now: Duration, cpu: Duration, is_loop: bool) -> bool {
        self.total_cpu += cpu;
        if is_loop {
            self.loop_cpu += cpu;
        }
        let window = now.saturating_sub(self.window_began);
        if window < WINDOW {
            return false;
        }

        let reaches = |used: Duration, percent: u32| used * 100 >= window * percent;
        let is_saturated = reaches(self.loop_cpu, SATURATED_PERCENT);
        let continues = now < self.overloaded_until && reaches(self.total_cpu, BUSY_PERCENT);
        if is_saturated || continues {
            self.overloaded_until = now + HOLD;
        }

        let is_active = reaches(self.total_cpu, ACTIVE_PERCENT);
        self.window_began = now;
        self.loop_cpu = Duration::ZERO;
        self.total_cpu = Duration::ZERO;
        is_active
    }

    /// Records how long a task has needed for two turns.
    pub(super) fn record_wait(&mut self, now: Duration, wait: Duration) {
        if wait >= LONG_WAIT {
            self.overloaded_until = now + HOLD;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn occasional_long_steps_stay_and_frequent_ones_leave() {
        let mut load = Load::default();
        for flush in 0..100 {
            assert_eq!(load.record_long_step(ms(250 * flush), ms(3)), None);
        }

        let mut pages = (1..).map(|page| load.record_long_step(ms(30_000 + 2 * page), ms(2)));
        assert_eq!(pages.position(|until| until.is_some()), Some(2));

        // The absence is bounded however long the work was.
        assert_eq!(load.record_long_step(ms(60_000), ms(20_000)), Some(ms(61_000)));
        assert_eq!(load.record_long_step(ms(61_000), ms(3)), None);
    }

    #[test]
    fn an_overload_begins_at_saturation_and_lasts_while_the_helpers_are_busy() {
        let mut load = Load::default();
        load.record_cpu(ms(100), ms(70), true);
        assert_eq!(load.overloaded_until(), Duration::ZERO);

        // Bulk work on the helpers does not drive other tasks from the loop.
        load.record_cpu(ms(200), ms(300), false);
        assert_eq!(load.overloaded_until(), Duration::ZERO);

        load.record_cpu(ms(300), ms(95), true);
        assert_eq!(load.overloaded_until(), ms(1_300));
        load.record_cpu(ms(400), ms(70), false);
        assert_eq!(load.overloaded_until(), ms(1_400));
        load.record_cpu(ms(500), ms(30), false);
        assert_eq!(load.overloaded_until(), ms(1_400));
    }

    #[test]
    fn a_long_queue_is_an_overload_at_any_share_of_a_core() {
        let mut load = Load::default();
        assert!(!load.record_cpu(ms(100), ms(1), true), "an idle loop is not measured");
        assert!(load.record_cpu(ms(200), ms(20), true));

        load.record_wait(ms(210), ms(10));
        assert_eq!(load.overloaded_until(), Duration::ZERO);
        load.record_wait(ms(500), ms(300));
        assert_eq!(load.overloaded_until(), ms(1_500));
    }
}
