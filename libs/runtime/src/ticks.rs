//! Aligns periodic tasks with the wall clock.

use std::time::Duration;

/// Returns the pause of [`crate::Runtime::until_tick`] at a wall time.
pub(crate) fn pause(unix_ms: u64, period: Duration) -> Duration {
    let elapsed_ms = unix_ms.checked_rem(period.as_millis() as u64).unwrap_or(0);
    let remaining = period - Duration::from_millis(elapsed_ms);

    // Skip a tick that is near, and reach the next in two steps. A clock that stands still then cannot make a task spin.
    if remaining < period / 2 { (remaining + period) / 2 } else { remaining }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_bounded_pauses_reach_a_tick_from_any_time() {
        for mut now_ms in 1_000..1_100 {
            for _ in 0..2 {
                let pause_ms = pause(now_ms, Duration::from_millis(100)).as_millis() as u64;
                assert!((50..=100).contains(&pause_ms), "{pause_ms} ms at {now_ms}");
                now_ms += pause_ms;
            }
            assert_eq!(now_ms % 100, 0);
        }
    }
}
