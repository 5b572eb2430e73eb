//! Decides whether a copy of a shard has enough history, and which merges must wait for it.
//!
//! A storage's history of a merged shard begins where the shortest history of its parents begins. After moves, that can
//! lose what each parent still had:
//!
//! | | node 1 | node 2 | node 3 |
//! |---|---|---|---|
//! | shard 4 | 5 minutes | 2 seconds | 1 second |
//! | shard 5 | 3 seconds | 5 minutes | 2 seconds |
//! | merged | 3 seconds | 2 seconds | 1 second |
//!
//! A merge therefore waits until one storage has enough history of all its parents. Any recovery carries out the orders
//! that are possible, so the recovery checks this as well as the distributor that asks for one.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use plinth_api::Nothing;
use plinth_api::storage::{self, Status};
use plinth_system_config::{Parameters, Recorded};
use plinth_types::{Key, StoreId, Tag, VERSION_GAP, VERSIONS_PER_SECOND, Version};

use super::context::EpochContext;
use super::plan::sources;
use crate::config::PROBE_LIMIT;

/// The most history that planned work waits for, in milliseconds.
const HISTORY_MS: u64 = 60_000;

/// Returns how much history planned work keeps, in milliseconds.
pub(crate) fn planned_ms(parameters: &Parameters) -> u64 {
    (parameters.history_ms / 5).min(HISTORY_MS)
}

/// Returns true if a history from `floor` to `now` is as long as planned work keeps it.
pub(crate) fn is_long_enough(recorded: &Recorded, floor: Version, now: Version) -> bool {
    let wanted = planned_ms(&recorded.config.parameters) * VERSIONS_PER_SECOND / 1_000;
    least_age(floor, now, recorded.config.layout.first_version) >= wanted
}

/// Returns a lower bound of the time from `floor` to `now`, in versions.
///
/// Each recovery skips [`VERSION_GAP`] versions in which no time passes, and the number of recoveries since a version of
/// an earlier epoch is unknown. Assuming as many as possible is exact for ages below one gap, which is longer than any wait.
fn least_age(floor: Version, now: Version, first_version: Version) -> u64 {
    let in_this_epoch = now.0.saturating_sub(floor.max(first_version).0);
    in_this_epoch.max(now.0.saturating_sub(floor.0) % VERSION_GAP)
}

/// Returns the boundaries whose removal is ordered, but would lose history now.
pub(crate) fn premature_merges(
    recorded: &Recorded,
    statuses: &BTreeMap<StoreId, Status>,
) -> BTreeSet<Key> {
    let (merges, mut premature) = (&recorded.config.sharding.merges, BTreeSet::new());
    if merges.is_empty() {
        return premature;
    }
    // The storages with enough history of every shard in the current run of merges.
    let mut common = BTreeSet::new();
    for (range, tag) in recorded.shards.user_shards() {
        let own = members_with_history(recorded, statuses, tag);
        if !merges.contains(&range.from) {
            common = own;
        } else if common.is_disjoint(&own) {
            premature.insert(range.from);
            common = own;
        } else {
            common.retain(|store| own.contains(store));
        }
    }
    premature
}

/// Returns the members whose history is long enough and includes all that is held, or is known to be the longest in their team.
fn members_with_history(
    recorded: &Recorded,
    statuses: &BTreeMap<StoreId, Status>,
    tag: Tag,
) -> BTreeSet<StoreId> {
    let mut members = recorded.stores_of(tag);
    let tags = |store: &StoreId| statuses.get(store).into_iter().flat_map(|status| &status.tags);
    let floor = |store: &StoreId| tags(store).find(|it| it.tag == tag).map(|it| it.history);
    // An idle tag's version lags, so the members' other tags count too.
    let now = members.iter().flat_map(tags).map(|it| it.version).max().unwrap_or_default();

    // A member that has not reported may have all history. It would discard that when it returns to a merged shard.
    let oldest = members.iter().map(|store| floor(store).unwrap_or(Version::ZERO)).min();
    let held = members.iter().filter_map(|store| statuses.get(store)?.held_version).min();
    let is_enough =
        |own: Version| is_long_enough(recorded, own, now) && held.is_none_or(|held| own <= held);
    members.retain(|store| floor(store).is_some_and(|own| Some(own) == oldest || is_enough(own)));
    members
}

/// Asks the storages of the previous epoch which merges the new one must leave for later. Asks nobody unless a merge is ordered.
pub(crate) async fn probe_merges(ctx: &EpochContext, previous: &Recorded) -> BTreeSet<Key> {
    if previous.config.sharding.merges.is_empty() || !previous.can_reshape() {
        return BTreeSet::new();
    }
    // A deliberate fault: the recovery merges shards whatever their history.
    if ctx.service.runtime().fault("director.merges_early") {
        return BTreeSet::new();
    }
    let nodes = ctx.nodes();
    let running = previous.config.layout.storage_teams.iter().flat_map(|it| sources(it, &nodes));
    let peers: BTreeMap<_, _> = running.map(|source| (source.store, source.peer)).collect();
    let asked = peers.iter().map(|(&store, peer)| async move {
        let status = ctx.call(peer, storage::STATUS, &Nothing {}, PROBE_LIMIT).await;
        Some((store, status.ok().filter(|status| status.store == store)?))
    });
    premature_merges(previous, &join_all(asked).await.into_iter().flatten().collect())
}
