//! Collects the storages' measurements of their shards, and the free space on the disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use plinth_api::Nothing;
use plinth_api::commit_proxy::Peer;
use plinth_api::common::INFO;
use plinth_api::shards::{MEASURE, MeasureRequest, MeasuredShard, Measurement, WRITE_COST};
use plinth_types::{NodeId, ServiceKind, StoreId, Tag};
use tokio::time::Instant;

use super::teams::{
    LoadHistory, Loads, Reading, ShardSize, Sizes, View, can_spread, faults, is_unsettled,
    target_bytes,
};
use crate::config::{PROBE_LIMIT, REPLICATION_PERIOD};
use crate::epoch::context::EpochContext;

/// The time after a move in which its source has probably not freed the space yet.
const COMPACTION: Duration = Duration::from_secs(15);
/// The factor by which a simulation can exaggerate loads and their duration, since its runs are light and short.
const EXAGGERATION: u32 = 100;

#[derive(Default)]
pub(super) struct Meter {
    sizes: Sizes,
    measured_at: Option<Instant>,
    /// Each copy's reads and writes at the last measurement.
    counters: BTreeMap<(StoreId, Tag), (u64, u64)>,
    /// When each node was last the source of a move.
    sources: BTreeMap<NodeId, Instant>,
}

impl Meter {
    pub(super) fn sizes(&self) -> Sizes {
        self.sizes.clone()
    }

    /// Measures what the next decision needs. `logs` are those that have just responded.
    pub(super) async fn refresh(
        &mut self,
        ctx: &EpochContext,
        view: &View<'_>,
        storages: &BTreeMap<StoreId, Peer>,
        logs: &[Peer],
    ) {
        let is_unsettled = is_unsettled(view);
        self.measure_shards(ctx, view, storages, is_unsettled).await;

        // Only members report their disks with their shards, and a copy may go to a storage that has just started.
        self.sizes.log_disks.clear();
        if is_unsettled {
            let responding = storages.iter().filter(|(store, _)| view.statuses.contains_key(store));
            self.measure_disks(ctx, responding.map(|(_, peer)| peer).chain(logs).collect()).await;
        }

        faults::on_sizes(ctx.service.runtime(), &mut self.sizes);
    }

    async fn measure_disks(&mut self, ctx: &EpochContext, peers: Vec<&Peer>) {
        let calls = peers.into_iter().map(|peer| async move {
            let info = ctx.call(peer, INFO, &Nothing {}, PROBE_LIMIT).await.ok()?;
            Some((peer.service.clone(), info.disk?))
        });
        for (service, disk) in join_all(calls).await.into_iter().flatten() {
            if service.kind() == ServiceKind::Log {
                self.sizes.log_disks.insert(service, disk);
            } else {
                self.sizes.disks.insert(service.node, disk);
            }
        }
    }

    /// Measures the shards if that is due. A single shard is left alone until it could be split, or may have to be copied.
    async fn measure_shards(
        &mut self,
        ctx: &EpochContext,
        view: &View<'_>,
        storages: &BTreeMap<StoreId, Peer>,
        is_unsettled: bool,
    ) {
        let (recorded, now) = (view.recorded, Instant::now());
        self.sources.extend(recorded.config.sharding.moves.iter().map(|it| (it.from.clone(), now)));
        self.sources.retain(|_, at| now < *at + COMPACTION);
        self.sizes.compacting = self.sources.keys().cloned().collect();
        if !recorded.shards.is_split() && !can_spread(view) && !is_unsettled {
            self.sizes.disks.clear();
            self.sizes.load = LoadHistory::default();
            self.measured_at = None;
            self.counters.clear();
            return self.sizes.shards.clear();
        }
        let elapsed = self.measured_at.map(|at| now - at);
        // Rounds are a period apart only on average.
        if elapsed.is_some_and(|elapsed| elapsed < REPLICATION_PERIOD * 9 / 10) {
            return;
        }
        // The target follows the total size, so cuts are of use only once that is known.
        let is_measured =
            recorded.shards.user_shards().all(|(_, it)| self.sizes.shards.contains_key(&it));
        let loads = Loads::latest(view);
        let request = &MeasureRequest {
            epoch: ctx.epoch,
            piece_bytes: is_measured.then(|| target_bytes(view)),
            sampled: loads.hot_shards(),
        };
        let responding = storages.iter().filter(|(store, _)| view.statuses.contains_key(store));
        let calls = responding.map(|(store, peer)| async move {
            let measurement = ctx.call(peer, MEASURE, request, PROBE_LIMIT).await.ok()?;
            Some((*store, (peer.service.node.clone(), measurement)))
        });
        let measurements = join_all(calls).await.into_iter().flatten().collect();
        let mut readings = self.record(view, &measurements, elapsed.unwrap_or(Duration::MAX));
        self.measured_at = Some(now);

        let is_exaggerated = ctx.service.runtime().fault("director.exaggerates_load");
        let factor = if is_exaggerated { EXAGGERATION } else { 1 };
        readings.iter_mut().for_each(|(_, reading)| reading.load *= u64::from(factor));
        self.sizes.load.record(elapsed.unwrap_or_default() * factor, readings, loads.warm());
        self.sizes.load.record_overloaded(Loads::sustained(view).overloaded());
    }

    /// Records the sizes and returns the loads. A shard that no member has reported keeps its last size.
    fn record(
        &mut self,
        view: &View<'_>,
        measurements: &BTreeMap<StoreId, (NodeId, Measurement)>,
        elapsed: Duration,
    ) -> Vec<(Tag, Reading)> {
        let disks = measurements.values().filter_map(|(node, it)| Some((node.clone(), it.disk?)));
        self.sizes.disks.extend(disks);
        // A node whose storage is gone may come back with an empty disk, which it reports only once it has a shard.
        let members = view.recorded.current_teams().flat_map(|team| &team.members);
        let responding = members.filter(|it| view.statuses.contains_key(&it.store));
        let nodes: BTreeSet<_> = responding.map(|it| &it.service.node).collect();
        self.sizes.disks.retain(|node, _| {
            nodes.contains(node) || measurements.values().any(|(it, _)| it == node)
        });
        let stored =
            measurements.iter().filter_map(|(store, (_, it))| Some((*store, it.stored_bytes?)));
        self.sizes.stored = stored.collect();

        let before = std::mem::take(&mut self.counters);
        let per_second = |count: u64| (count as f64 / elapsed.as_secs_f64()).round() as u64;
        let mut readings = Vec::new();
        for team in view.recorded.current_teams() {
            let (mut first, mut reads, mut writes) = (None::<&MeasuredShard>, 0, 0);
            let (mut reporting, mut accessed) = (0, Vec::new());
            for store in team.members.iter().map(|member| member.store) {
                let mut shards =
                    measurements.get(&store).into_iter().flat_map(|(_, it)| &it.shards);
                let Some(shard) = shards.find(|shard| shard.tag == team.tag) else { continue };
                if let Some((old_reads, old_writes)) = before.get(&(store, team.tag)) {
                    reads += shard.reads.saturating_sub(*old_reads);
                    writes = shard.writes.saturating_sub(*old_writes).max(writes);
                    reporting += 1;
                    accessed.extend_from_slice(&shard.accessed);
                }
                self.counters.insert((store, team.tag), (shard.reads, shard.writes));
                first.get_or_insert(shard);
            }
            if let Some(MeasuredShard { keys, bytes, cuts, .. }) = first.cloned() {
                let (reads_per_second, writes_per_second) = (per_second(reads), per_second(writes));
                self.sizes.shards.insert(
                    team.tag,
                    ShardSize { keys, bytes, cuts, reads_per_second, writes_per_second },
                );
            }

            // The copies share the reads, but each applies every write.
            if let Some(reads) = reads.checked_div(reporting) {
                let load = per_second(reads + WRITE_COST * writes);
                readings.push((team.tag, Reading { load, keys: accessed }));
            }
        }
        readings
    }
}
