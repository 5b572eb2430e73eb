//! Whether newcomers' copies advance. One that stands still keeps its place, and with it the logs' data
//! and everybody who waits for a copy of their own: it has to be given up, however well it answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::storage::CopyStatus;
use plinth_types::{NodeId, StoreId, Tag, Version};
use tokio::time::Instant;

use super::{Change, View};
use crate::config::STALLED_PAUSE;

/// A copy may pause for a second for each so many bytes that it has received, if that is longer than `storage_lost_ms`.
/// A bulk load causes long compactions, and starting again would cost more than waiting.
const GRACE_BYTES_PER_SECOND: u64 = 10_000_000;
const MAX_GRACE: Duration = Duration::from_secs(600);

/// What is on disk of a copy; nothing before the newcomer has taken up the epoch. What it has in memory
/// would advance again after each of its ends.
type Mark = Option<(Version, Option<CopyStatus>)>;

/// What has been seen of copies over time.
#[derive(Default)]
pub(crate) struct Advances {
    /// How far they have come, and since when.
    marks: BTreeMap<(StoreId, Tag), (Mark, Instant)>,
    /// The most bytes that each newcomer has reported. It stops reporting them before it has caught up.
    copied: BTreeMap<StoreId, u64>,
    /// Nodes where one has stood still, and until when they get none.
    unfit: BTreeMap<NodeId, Instant>,
}

impl Advances {
    /// Notes how far the newcomers are, and answers for how long they have stood still. However little
    /// has come, it counts. A newcomer that has everything does not stand still, nor does one that
    /// nobody is here to give anything.
    pub(crate) fn note(&mut self, view: &View<'_>, now: Instant) -> BTreeMap<StoreId, Duration> {
        let before = std::mem::take(&mut self.marks);
        let mut stalled: BTreeMap<StoreId, Duration> = BTreeMap::new();
        for team in view.teams() {
            for newcomer in &team.joining {
                let place = (newcomer.store, team.tag);
                let (known, since) = before.get(&place).copied().unwrap_or((None, now));
                let seen = view.status(newcomer.store, team.tag);
                let mark = seen.map(|status| (status.durable, status.copying)).or(known);
                let is_excused =
                    view.is_current(newcomer.store, team.tag) || !view.has_source(team);
                let since = if mark == known && !is_excused { since } else { now };
                self.marks.insert(place, (mark, since));
                let longest = stalled.entry(newcomer.store).or_default();
                let copied = self.copied.entry(newcomer.store).or_default();
                *copied = seen
                    .and_then(|status| status.copying)
                    .map_or(0, |copy| copy.bytes)
                    .max(*copied);
                if now - since
                    >= Duration::from_secs(*copied / GRACE_BYTES_PER_SECOND).min(MAX_GRACE)
                {
                    *longest = (*longest).max(now - since);
                }
            }
        }
        self.copied.retain(|store, _| stalled.contains_key(store));
        stalled
    }

    /// Notes where a copy is given up that has stood still: the same node would be chosen again.
    pub(crate) fn changes(&mut self, view: &View<'_>, change: &Change, now: Instant) {
        if let Change::Cancel { store, service, .. } = change
            && view.is_stalled(*store)
        {
            self.unfit.insert(service.node.clone(), now + view.patience() * STALLED_PAUSE);
        }
    }

    /// The nodes that get no copy now.
    pub(crate) fn unfit(&mut self, now: Instant) -> BTreeSet<NodeId> {
        self.unfit.retain(|_, until| *until > now);
        self.unfit.keys().cloned().collect()
    }
}
