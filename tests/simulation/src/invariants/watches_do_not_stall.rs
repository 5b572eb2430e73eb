//! Invariant 15: while any replica is current, each watcher gets each commit within a bounded time. Otherwise it gets
//! an error.
//!
//! A replica counts as current for as long as strict reads succeed where the watcher is connected. The check therefore
//! needs no list of the faults that may delay a watch.

use std::ops::Range;
use std::time::Duration;

use plinth_types::Version;

/// The name under which violations are reported.
pub const NAME: &str = "watches_do_not_stall";

/// The longest that a watcher may lack a commit which reads show.
pub(crate) const DELIVERY: Duration = Duration::from_secs(5);

/// A commit that changed the watched key.
#[derive(Clone, Copy, Debug)]
pub struct Commit {
    /// The commit version.
    pub version: Version,
    /// When the writer got its response.
    pub acknowledged: Duration,
}

/// The state of one watcher.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatcherState {
    /// The version of the last event.
    pub delivered: Version,
    /// The last time at which the watcher knew that its watch was not working.
    pub failed_at: Duration,
    /// The last time at which that was so and a fault, other than a stalled storage, could explain it.
    pub excused_at: Duration,
}

/// Describes the stall, if a watcher has one.
///
/// Reads have succeeded throughout `readable`, which ends now. `silence` is the longest that the watcher may get neither
/// a commit nor an error while reads fail.
#[must_use]
pub fn check(
    commits: &[Commit],
    watcher: WatcherState,
    readable: &Range<Duration>,
    silence: Duration,
) -> Option<String> {
    let Commit { version, acknowledged } =
        *commits.iter().find(|it| it.version > watcher.delivered)?;
    let waited_since = |start: Duration| readable.end.saturating_sub(start.max(acknowledged));

    let why = if waited_since(readable.start.max(watcher.excused_at)) > DELIVERY {
        format!("although reads have succeeded since {:?}", readable.start)
    } else if waited_since(watcher.failed_at) > silence {
        format!("and has had no error for {silence:?}")
    } else {
        return None;
    };
    Some(format!("lacks version {version}, acknowledged at {acknowledged:?}, {why}: {watcher:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Version 7 was acknowledged at 10 s.
    fn is_stalled(watcher: WatcherState, readable: Range<u64>) -> bool {
        let commit = Commit { version: Version(7), acknowledged: Duration::from_secs(10) };
        let readable = Duration::from_secs(readable.start)..Duration::from_secs(readable.end);
        check(&[commit], watcher, &readable, Duration::from_secs(20)).is_some()
    }

    #[test]
    fn a_commit_that_reads_show_must_arrive() {
        let waiting = WatcherState::default();
        assert!(is_stalled(waiting, 0..16));
        assert!(!is_stalled(waiting, 0..15) && !is_stalled(waiting, 12..16));
        assert!(!is_stalled(WatcherState { delivered: Version(7), ..waiting }, 0..99));

        let failed = WatcherState { failed_at: Duration::from_secs(15), ..waiting };
        assert!(is_stalled(failed, 0..16));
        assert!(!is_stalled(WatcherState { excused_at: failed.failed_at, ..failed }, 0..16));
    }

    #[test]
    fn an_outage_must_be_reported() {
        let waiting = WatcherState::default();
        assert!(!is_stalled(waiting, 30..30) && is_stalled(waiting, 31..31));
        assert!(!is_stalled(
            WatcherState { failed_at: Duration::from_secs(25), ..waiting },
            31..31
        ));
    }
}
