//! Follows the newcomers' copies over time. A copy that is stalled, or slower than the writes, makes the logs keep ever more
//! data and delays other copies. It is given up even if its storage responds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::storage::CopyStatus;
use plinth_types::{NodeId, StoreId, Tag, Version};
use tokio::time::Instant;

use super::change::Change;
use super::view::{BUSY_BACKLOG_FACTOR, View};
use crate::config::STALLED_PAUSE;

/// A copy may pause for a second for each so many bytes that it has received, if that is longer than `storage_lost_ms`.
/// A bulk load causes long compactions, and starting again would cost more than waiting.
const GRACE_BYTES_PER_SECOND: u64 = 10_000_000;
const MAX_GRACE: Duration = Duration::from_secs(600);

/// The part of a copy that is on disk, or `None` until the newcomer has joined the epoch. Progress in memory does not
/// count, because a storage that keeps crashing would repeat it.
type Mark = Option<(Version, Option<CopyStatus>)>;

/// The history of the copies in progress.
#[derive(Default)]
pub(crate) struct CopyTracker {
    /// Each copy's progress, and the time at which it last changed.
    marks: BTreeMap<(StoreId, Tag), (Mark, Instant)>,
    /// The most bytes that each newcomer has reported. It stops reporting them before it has caught up.
    copied: BTreeMap<StoreId, u64>,
    /// The time at which each newcomer's copy became complete.
    whole: BTreeMap<StoreId, Instant>,
    /// The smallest backlog of each copy since it began to follow the logs.
    least_backlogs: BTreeMap<(StoreId, Tag), u64>,
    /// Nodes on which a copy has failed, with the end of their backoff.
    unfit: BTreeMap<NodeId, Instant>,
}

impl CopyTracker {
    /// Records the copies' progress, and returns how long each newcomer has made none. A copy is not stalled if it is
    /// current, or if its team has no source.
    pub(crate) fn note_progress(
        &mut self,
        view: &View<'_>,
        now: Instant,
    ) -> BTreeMap<StoreId, Duration> {
        let before = std::mem::take(&mut self.marks);
        let mut stalled: BTreeMap<StoreId, Duration> = BTreeMap::new();
        for team in view.teams() {
            for store in team.joining.iter().map(|newcomer| newcomer.store) {
                let (known, since) = before.get(&(store, team.tag)).copied().unwrap_or((None, now));
                let seen = view.status(store, team.tag);
                let mark = seen.map(|status| (status.durable, status.copying)).or(known);
                let is_excused = view.is_current(store, team.tag) || !view.has_source(team);
                let since = if mark == known && !is_excused { since } else { now };
                self.marks.insert((store, team.tag), (mark, since));

                let copied = self.copied.entry(store).or_default();
                *copied = seen.and_then(|it| it.copying).map_or(0, |it| it.bytes).max(*copied);
                let grace = Duration::from_secs(*copied / GRACE_BYTES_PER_SECOND).min(MAX_GRACE);

                let longest = stalled.entry(store).or_default();
                if now - since >= grace {
                    *longest = (*longest).max(now - since);
                }
            }
        }
        self.copied.retain(|store, _| stalled.contains_key(store));
        stalled
    }

    /// Returns how long each newcomer's copy has been complete. A missed response does not reset that time.
    pub(crate) fn note_whole(
        &mut self,
        view: &View<'_>,
        now: Instant,
    ) -> BTreeMap<StoreId, Duration> {
        let mut is_whole: BTreeMap<StoreId, bool> = BTreeMap::new();
        for team in &view.recorded.config.layout.storage_teams {
            for newcomer in &team.joining {
                let status = view.status(newcomer.store, team.tag);
                *is_whole.entry(newcomer.store).or_insert(true) &=
                    status.is_some_and(|it| it.copying.is_none());
            }
        }

        self.whole.retain(|store, _| is_whole.contains_key(store));
        for (store, _) in is_whole.into_iter().filter(|(_, is_whole)| *is_whole) {
            self.whole.entry(store).or_insert(now);
        }
        self.whole.iter().map(|(store, since)| (*store, now - *since)).collect()
    }

    /// Records the bytes that the logs keep for each copy. Returns the newcomers that have lost as much ground since they
    /// began to follow the logs as would make the distributor drop a member.
    pub(crate) fn note_backlogs(
        &mut self,
        view: &View<'_>,
        backlogs: &BTreeMap<(StoreId, Tag), u64>,
    ) -> BTreeSet<StoreId> {
        let parameters = &view.recorded.config.parameters;
        let limit = parameters.max_log_backlog_bytes.saturating_mul(BUSY_BACKLOG_FACTOR);
        let before = std::mem::take(&mut self.least_backlogs);
        let mut outrun = BTreeSet::new();
        for team in view.teams() {
            for store in team.joining.iter().map(|newcomer| newcomer.store) {
                // The backlog must grow while the rows are copied, and while the newcomer has not started.
                let (place, status) = ((store, team.tag), view.status(store, team.tag));
                let is_following = status.map_or(before.contains_key(&place), |status| {
                    status.copying.is_none_or(|copy| copy.catching_up)
                });
                if !is_following {
                    continue;
                }
                let backlog = backlogs.get(&place).copied();
                let Some(least) = before.get(&place).copied().into_iter().chain(backlog).min()
                else {
                    continue;
                };
                self.least_backlogs.insert(place, least);

                // Without a good member, even a slow copy is the team's best hope.
                let has_good_copy =
                    team.members.iter().any(|it| view.is_good_copy(it.store, team.tag));
                if has_good_copy && backlog.is_some_and(|bytes| bytes - least > limit) {
                    outrun.insert(store);
                }
            }
        }
        outrun
    }

    /// Records a change that is about to be made. The node of a failed copy is avoided, or it would be chosen again.
    pub(crate) fn note_change(&mut self, view: &View<'_>, change: &Change, now: Instant) {
        if let Change::Cancel { store, service, .. } = change
            && failure(view, *store).is_some()
        {
            self.unfit.insert(service.node.clone(), now + view.lost_timeout() * STALLED_PAUSE);
        }
    }

    /// Returns the nodes that must not receive a copy now.
    pub(crate) fn unfit(&mut self, now: Instant) -> BTreeSet<NodeId> {
        self.unfit.retain(|_, until| *until > now);
        self.unfit.keys().cloned().collect()
    }
}

/// Returns the reason why a newcomer's copy will not finish, if there is one.
pub(super) fn failure(view: &View<'_>, store: StoreId) -> Option<String> {
    if view.outrun.contains(&store) {
        return Some("it applies commits more slowly than they arrive".to_owned());
    }

    // A copy's size is only an estimate, and a disk at its reserve can make the cluster refuse writes.
    let fills_disk = view.places_of(store).any(|(team, newcomer)| {
        let is_copying = view.status(store, team.tag).is_some_and(|it| it.copying.is_some());
        is_copying && view.copy_bytes(team) > 0 && !view.sizes.fits(&newcomer.service.node, 1)
    });
    if fills_disk {
        return Some("its disk is too small for the copy".to_owned());
    }

    let stalled = view.stalled.get(&store).copied().unwrap_or_default();
    (stalled >= view.lost_timeout())
        .then(|| format!("its copy has made no progress for {} s", stalled.as_secs()))
}
