//! Follows the newcomers' copies over time. A stalled copy makes the logs keep its data and delays other copies, so it is
//! given up even if its storage responds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::storage::CopyStatus;
use plinth_types::{NodeId, StoreId, Tag, Version};
use tokio::time::Instant;

use super::change::Change;
use super::view::View;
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
    let stalled = view.stalled.get(&store).copied().unwrap_or_default();
    (stalled >= view.lost_timeout())
        .then(|| format!("its copy has made no progress for {} s", stalled.as_secs()))
}
