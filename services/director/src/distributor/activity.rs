//! Distinguishes busy storages from lost ones. Pure.
//!
//! An overloaded storage may miss the director's probes, but it still pops what it has made durable from the logs.
//! Replacing it would add the load of a copy to a team that is already struggling.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::log::MemberBacklog;
use plinth_system_config::StorageTeam;
use plinth_types::{ServiceRef, StoreId, Tag, Version};
use tokio::time::Instant;

use crate::ratekeeper::backlogs::total_backlogs;

/// How long after its last pop a storage still counts as working through its backlog.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// A storage that pops nothing of a tag's backlog for this long does not apply it. Flushes are less than a second apart.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Activity {
    /// The highest version that each storage has popped of each tag, and when that was first seen.
    popped: BTreeMap<(StoreId, Tag), (Version, Instant)>,
    /// When each storage last popped a tag, or had nothing of it to pop.
    kept_up: BTreeMap<(StoreId, Tag), Instant>,
}

impl Activity {
    /// Records the logs' reports. Returns the storages that have popped since the previous call.
    pub(super) fn record(&mut self, backlogs: &[MemberBacklog], now: Instant) -> BTreeSet<StoreId> {
        let mut advanced = BTreeSet::new();
        for backlog in backlogs {
            let key = (backlog.store, backlog.tag);
            let seen = self.popped.entry(key).or_insert((backlog.popped, now));
            let kept_up = self.kept_up.entry(key).or_insert(now);
            if backlog.popped > seen.0 || backlog.bytes == 0 {
                *kept_up = now;
            }
            if backlog.popped > seen.0 {
                *seen = (backlog.popped, now);
                advanced.insert(backlog.store);
            }
        }
        advanced
    }

    /// Returns the storages that leave a tag's backlog alone, with that tag. They may still respond, as when their node
    /// loses only large packets.
    pub(super) fn stuck(
        &self,
        backlogs: &[MemberBacklog],
        now: Instant,
    ) -> BTreeSet<(StoreId, Tag)> {
        let mut stuck = BTreeSet::new();
        for backlog in backlogs {
            let key = (backlog.store, backlog.tag);
            if backlog.bytes > 0
                && self.kept_up.get(&key).is_some_and(|at| now - *at >= STUCK_TIMEOUT)
            {
                stuck.insert(key);
            }
        }
        stuck
    }

    /// Returns the storages that are at most `limit` bytes behind in the tags that they have not popped recently.
    pub(super) fn progressing(
        &self,
        backlogs: &[MemberBacklog],
        limit: u64,
        now: Instant,
    ) -> BTreeSet<StoreId> {
        let is_stalled = |backlog: &&MemberBacklog| {
            let popped = self.popped.get(&(backlog.store, backlog.tag));
            popped.is_none_or(|(_, at)| now - *at >= PROGRESS_TIMEOUT)
        };
        let stalled = total_backlogs(backlogs.iter().filter(is_stalled));
        let stores = backlogs.iter().map(|backlog| backlog.store);
        stores.filter(|store| stalled.get(store).is_none_or(|bytes| *bytes <= limit)).collect()
    }
}

/// Returns the silent members of teams in which most are silent. A common cause, such as overload or the director's own
/// network, is then more likely than the loss of them all.
pub(super) fn silent_majorities(
    teams: &[StorageTeam<ServiceRef>],
    is_silent: impl Fn(&StoreId) -> bool,
) -> BTreeSet<StoreId> {
    let majorities = teams.iter().filter_map(|team| {
        let silent: Vec<StoreId> =
            team.members.iter().map(|member| member.store).filter(&is_silent).collect();
        (silent.len() > team.members.len() / 2).then_some(silent)
    });
    majorities.flatten().collect()
}

/// Returns the members of silent majorities whose repair should be postponed. Their teams have the fewest copies left, so
/// that needs evidence: the storage's foreman still reports it as running, or most storages of the whole cluster are
/// silent. Two lost nodes of six are neither.
pub(super) fn probably_slow(
    silent_majorities: &BTreeSet<StoreId>,
    is_running: impl Fn(&StoreId) -> bool,
    is_cluster_silent: bool,
) -> BTreeSet<StoreId> {
    silent_majorities.iter().copied().filter(|it| is_cluster_silent || is_running(it)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_is_postponed_only_for_running_storages_or_a_silent_cluster() {
        let silent = BTreeSet::from([StoreId(4), StoreId(5)]);
        assert_eq!(probably_slow(&silent, |_| false, false), [].into());
        assert_eq!(probably_slow(&silent, |store| store.0 == 4, false), [StoreId(4)].into());
        assert_eq!(probably_slow(&silent, |_| false, true), silent);
    }

    #[test]
    fn backlogs_add_up_over_shards_but_not_over_logs() {
        let (store, mut activity, start) = (StoreId(1), Activity::default(), Instant::now());
        let reports = [(1, 60), (1, 50), (2, 60), (2, 60)].map(|(tag, bytes)| MemberBacklog {
            batches: 0,
            tag: Tag(tag),
            store,
            popped: Version(1),
            bytes,
        });
        assert_eq!(total_backlogs(&reports), [(store, 120)].into());
        activity.record(&reports, start);
        assert!(activity.progressing(&reports, 100, start).contains(&store));
        assert!(activity.progressing(&reports, 100, start + PROGRESS_TIMEOUT).is_empty());
    }

    #[test]
    fn popping_one_tag_shows_life_but_not_progress_in_another() {
        let (store, mut activity, start) = (StoreId(1), Activity::default(), Instant::now());
        let mut look = |second, system, user| {
            let backlog = |tag, popped, bytes| MemberBacklog {
                batches: 0,
                tag: Tag(tag),
                store,
                popped: Version(popped),
                bytes,
            };
            let backlogs = [backlog(0, system, 0), backlog(1, user, 200)];
            let now = start + Duration::from_secs(second);
            let is_alive = activity.record(&backlogs, now).contains(&store);
            (is_alive, activity.progressing(&backlogs, 100, now).contains(&store))
        };
        assert_eq!(look(0, 1, 1), (false, true));
        assert_eq!(look(40, 2, 2), (true, true));
        assert_eq!(look(80, 3, 2), (true, false));
        assert_eq!(look(81, 3, 2), (false, false));
    }
}
