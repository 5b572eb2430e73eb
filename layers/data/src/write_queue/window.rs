//! Decides how much work a gateway may have in flight, from the time that its commits take. No I/O.
//!
//! A saturated cluster finishes no more work if it is given more; its queues only grow, and everything in them waits.
//! The window therefore follows Little's law. If 200 writes were in flight and a commit took twice the target delay, then
//! 100 writes keep the cluster just as busy. Each commit yields such an estimate, and the window is their moving average.

use std::time::Duration;

use tokio::time::Instant;

/// The fixed work of a write, in the unit of its bytes.
pub(super) const BASE_WORK: u64 = 2 << 10;
/// The largest work of a *small* write.
pub(super) const SMALL_WORK: u64 = BASE_WORK + (16 << 10);

/// The window of a gateway that has seen no slow commit for [`MEMORY`].
const INITIAL: f64 = (2 << 20) as f64;
const LARGEST: f64 = (256 << 20) as f64;
const MEMORY: Duration = Duration::from_secs(10);
/// The bounds of the delay that the window aims at. Between them, it is twice the delay without load.
const SHORTEST_TARGET: Duration = Duration::from_millis(400);
const LONGEST_TARGET: Duration = Duration::from_millis(1_200);
/// The shortest target while light users write. They pass the others in the queue, but not in the cluster, so only a smaller
/// window makes their commits faster. It also makes batches smaller, which may cost some throughput.
const TARGET_WITH_LIGHT_USERS: Duration = Duration::from_millis(50);
/// That target is also at least so many usual delays. A busy cluster needs about two without any queue, since a commit waits
/// for the previous batch.
const USUAL_DELAYS: u32 = 4;
/// Light users never shrink the window below this, in case the cluster has become slower since it was last without load.
const WINDOW_WITH_LIGHT_USERS: f64 = (256 << 10) as f64;
/// Added to each estimate, so that the windows of gateways that share a cluster converge to equal sizes.
const SHARE: f64 = (4 * BASE_WORK) as f64;

/// This many writes may be in flight whatever the window is, but large ones only up to [`GUARANTEED_WORK`].
const GUARANTEED_WRITES: usize = 16;
const GUARANTEED_WORK: u64 = 768 << 10;
/// The delay of a small write is not blamed on this much work, in at most [`GUARANTEED_WRITES`] writes.
const LIGHT_WORK: u64 = 128 << 10;

/// Writes in flight.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    writes: usize,
    work: u64,
}

#[derive(Debug)]
pub(super) struct Window {
    /// The work in flight below which another write may begin.
    size: f64,
    in_flight: Load,
    /// The delay of commits without load, which is long with slow disks or distant nodes.
    unloaded_delay: Duration,
    /// The average delay of small commits without load. Unlike `unloaded_delay`, it starts high, and one fast commit does not
    /// reset it.
    usual_delay: Duration,
    /// When a commit last exceeded the target under load.
    slow_at: Option<Instant>,
    /// The start of the earliest commit that has been abandoned since one last finished.
    abandoned_since: Option<Instant>,
    has_light_users: bool,
}

impl Window {
    pub(super) fn new() -> Window {
        Window {
            size: INITIAL,
            in_flight: Load::default(),
            unloaded_delay: Duration::ZERO,
            usual_delay: SHORTEST_TARGET / USUAL_DELAYS,
            slow_at: None,
            abandoned_since: None,
            has_light_users: false,
        }
    }

    pub(super) fn work_in_flight(&self) -> u64 {
        self.in_flight.work
    }

    pub(super) const fn set_light_users(&mut self, has_light_users: bool) {
        self.has_light_users = has_light_users;
    }

    /// Returns true if a write may begin now.
    pub(super) fn has_room(&self, work: u64) -> bool {
        let Load { writes, work: in_flight } = self.in_flight;
        (in_flight as f64) < self.size
            || (writes < GUARANTEED_WRITES && (work <= SMALL_WORK || in_flight < GUARANTEED_WORK))
    }

    /// Counts a write, and returns the load that includes it.
    pub(super) fn begin(&mut self, work: u64) -> Load {
        self.in_flight.writes += 1;
        self.in_flight.work += work;
        self.in_flight
    }

    pub(super) fn end(&mut self, work: u64) {
        self.in_flight.writes -= 1;
        self.in_flight.work -= work;
    }

    /// Restores the initial size if the last overload is long past.
    pub(super) fn forget_overload(&mut self, now: Instant) {
        if self.slow_at.take_if(|at| now.duration_since(*at) >= MEMORY).is_some() {
            self.size = self.size.max(INITIAL);
        }
    }

    /// Learns from the commit of a write that has not [ended](Window::end) yet. `began_with` is the result of its
    /// [`Window::begin`].
    pub(super) fn learn(&mut self, now: Instant, work: u64, began_with: Load, delay: Duration) {
        let (load, is_light) = self.load_beside(work, began_with);
        self.abandoned_since = None;

        self.unloaded_delay = self.unloaded_delay.min(delay);
        if is_light {
            self.unloaded_delay += (delay - self.unloaded_delay) / 8;
        }
        if is_light && work <= SMALL_WORK {
            self.usual_delay = (7 * self.usual_delay + delay) / 8;
        }

        let mut target = self.target();
        if self.has_light_users {
            let short = TARGET_WITH_LIGHT_USERS.max(USUAL_DELAYS * self.usual_delay);
            let with_smallest_window = delay.mul_f64(WINDOW_WITH_LIGHT_USERS / load as f64);
            target = target.min(short.max(with_smallest_window));
        }

        // The last write that begins may exceed the window, by half of its work on average.
        let fitting = load as f64 * target.div_duration_f64(delay) - work as f64 / 2.0;
        let estimate = fitting.max(0.0) + SHARE;

        let goal = if delay <= target {
            estimate.min(2.0 * self.size).min(LARGEST).max(self.size)
        } else if is_light {
            return;
        } else {
            // The unused part of the window has never been tested.
            (self.size, self.slow_at) = (self.size.min(load as f64), Some(now));
            estimate
        };
        // The weights of all writes in flight add up to one, so the window moves once in a round trip.
        self.size += (goal - self.size) * work as f64 / load as f64;
    }

    /// As [`Window::learn`], for a write whose client gave up after `delay`.
    ///
    /// The cluster still commits such a write, so its true delay is unknown, and it never enlarges the window. If writes have
    /// only been abandoned for longer than the target, the cluster has a backlog that nobody waits for. The window then closes
    /// until that backlog is gone, as TCP's does after a timeout.
    pub(super) fn abandon(&mut self, now: Instant, work: u64, began_with: Load, delay: Duration) {
        let (load, is_light) = self.load_beside(work, began_with);
        let since = *self.abandoned_since.get_or_insert(now.checked_sub(delay).unwrap_or(now));

        if !is_light && now.duration_since(since) > self.target() {
            let size = self.size.min(load as f64);
            (self.size, self.slow_at) = (size * (1.0 - work as f64 / load as f64), Some(now));
        }
    }

    fn target(&self) -> Duration {
        (2 * self.unloaded_delay).clamp(SHORTEST_TARGET, LONGEST_TARGET)
    }

    /// Returns the work that was in flight with a write, and whether that is too little to have delayed it.
    fn load_beside(&self, work: u64, began_with: Load) -> (u64, bool) {
        // The first write of a batch begins alone, and the last one ends alone. Both have waited for all of it.
        let load = began_with.work.max(self.in_flight.work);
        let writes = began_with.writes.max(self.in_flight.writes);

        // A load of large writes is light once it cannot shrink further. Otherwise a gateway that sees only those would
        // never learn that its cluster is slow without any queue, and would send them one by one.
        let light_work = if work <= SMALL_WORK { LIGHT_WORK } else { GUARANTEED_WORK + work };
        (load, writes <= GUARANTEED_WRITES && load <= light_work)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Keeps the window full for 60 round trips, and returns the number of writes in the last one. `delay` maps that
    /// number to the duration of their commits.
    fn settle(window: &mut Window, work: u64, delay: impl Fn(u32) -> Duration) -> u32 {
        let fill = |window: &mut Window, loads: &mut VecDeque<Load>| {
            while window.has_room(work) && loads.len() < 4_096 {
                loads.push_back(window.begin(work));
            }
        };
        let (mut loads, mut writes) = (VecDeque::new(), 0);
        fill(window, &mut loads);

        for _ in 0..60 {
            writes = u32::try_from(loads.len()).unwrap();
            for _ in 0..writes {
                window.learn(Instant::now(), work, loads.pop_front().unwrap(), delay(writes));
                window.end(work);
                fill(window, &mut loads);
            }
        }

        for _ in loads {
            window.end(work);
        }
        writes
    }

    #[test]
    fn the_window_follows_the_speed_of_the_cluster() {
        let mut window = Window::new();
        for per_second in [5_000, 200, 1_000] {
            let delay = |writes: u32| Duration::from_secs(1) * writes / per_second;
            let settled = delay(settle(&mut window, BASE_WORK, delay)).as_millis();
            assert!((300..=600).contains(&settled), "{settled} ms at {per_second} a second");
        }
    }

    #[test]
    fn a_delay_that_does_not_depend_on_the_load_does_not_limit_it() {
        let writes = settle(&mut Window::new(), BASE_WORK, |_| Duration::from_millis(800));
        assert_eq!(writes, 4_096);

        for work in [100 << 10, 1 << 20] {
            let writes = settle(&mut Window::new(), work, |_| Duration::from_millis(600));
            assert!(writes >= 128, "{writes} writes of {work} bytes");
        }
    }

    #[test]
    fn light_users_do_not_close_the_window_of_a_slow_cluster() {
        let writes = |unloaded_ms: &[u64], loaded_ms: u64| {
            let mut window = Window::new();
            window.set_light_users(true);
            for ms in unloaded_ms.repeat(32) {
                let load = window.begin(BASE_WORK);
                window.learn(Instant::now(), BASE_WORK, load, Duration::from_millis(ms));
                window.end(BASE_WORK);
            }
            settle(&mut window, BASE_WORK, |_| Duration::from_millis(loaded_ms))
        };
        assert_eq!(writes(&[], 100), 4_096);
        assert_eq!(writes(&[30], 100), 4_096);
        assert_eq!(writes(&[100, 30], 200), 4_096);

        // This cluster has become slow under load, which looks like a queue.
        let degraded = writes(&[1], 100);
        assert!((128..=160).contains(&degraded), "{degraded}");
    }

    #[test]
    fn small_writes_pass_a_large_one_that_fills_the_window() {
        let (mut window, large) = (Window::new(), 1 << 20);
        assert_eq!(settle(&mut window, large, |writes| Duration::from_secs(1) * writes), 1);

        window.begin(large);
        assert!(window.has_room(BASE_WORK) && !window.has_room(large));
        window.forget_overload(Instant::now() + MEMORY);
        assert!(window.has_room(large));
    }
}
