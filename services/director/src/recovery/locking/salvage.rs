//! Saves the commits of a minority of the logs, while a recovery waits for more locks.
//!
//! If the other logs never return, the operator abandons all of them and keeps only what the storages have on disk. A storage
//! pulls only if it is assigned, and only from the processes that its assignment names. After a restart of either side, it
//! would therefore lose its whole backlog, although a log still has it.
//!
//! So a stalled director assigns the storages to the locked logs' own generation again. This begins no epoch. Storages flush
//! only known commits, which every recovery keeps (invariant 7), and a locked log accepts no pop. The coordinators offer their
//! plan once the storages have caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::commit_proxy::{LogPeer, Peer};
use plinth_api::log::Generation;
use plinth_api::storage::{ASSIGN, Assignment, HistoryLimits, Joining, TagAssignment};
use plinth_system_config::{Recorded, StorageTeam};
use plinth_types::{Incarnation, ServiceRef, StoreId};
use tokio::time::sleep;

use crate::config::{ASSIGN_LIMIT, PROBE_LIMIT};
use crate::epoch::context::EpochContext;
use crate::epoch::log_plan::LockedLog;
use crate::epoch::plan::sources;
use crate::epoch::registry::{Registry, WorkerStatus};

/// The processes of a storage and of the logs that it is to pull from. If any of them changes, it is assigned again.
type Processes = Vec<Incarnation>;

/// The assignments of one stalled recovery.
pub(super) struct Salvage<'a> {
    ctx: &'a EpochContext,
    recorded: &'a Recorded,
    accepted: BTreeMap<StoreId, Processes>,
    /// The storages in `calls`. Each has at most one, so that its assignments cannot overtake each other.
    in_flight: BTreeSet<StoreId>,
    calls: FuturesUnordered<BoxFuture<'a, (StoreId, Option<Processes>)>>,
}

impl<'a> Salvage<'a> {
    pub(super) fn new(ctx: &'a EpochContext, recorded: &'a Recorded) -> Salvage<'a> {
        let (accepted, in_flight, calls) = Default::default();
        Salvage { ctx, recorded, accepted, in_flight, calls }
    }

    /// Begins to assign the running storages that do not pull from these logs yet.
    pub(super) fn assign_storages(&mut self, locked: &[LockedLog], nodes: &Registry) {
        // Without the majority, a single log of each tag ends the stall.
        let (ctx, recorded) = (self.ctx, self.recorded);
        if !recorded.config.layout.majority {
            return;
        }
        let Some((generation, logs)) = remaining_logs(locked, nodes) else { return };

        let teams = &recorded.config.layout.storage_teams;
        let storages: BTreeMap<StoreId, &ServiceRef> =
            teams.iter().flat_map(StorageTeam::everybody).collect();
        for (store, service) in storages {
            let WorkerStatus::Up(pid) = nodes.find(service, store) else { continue };
            let pids = logs.iter().map(|log| &log.peer.pid).chain([pid]);
            let processes: Processes = pids.map(|it| it.incarnation).collect();
            if self.accepted.get(&store) == Some(&processes) || !self.in_flight.insert(store) {
                continue;
            }

            let peer = Peer { service: service.clone(), pid: pid.clone() };
            let assignment = self.assignment(generation, &logs, tags_of(recorded, store, nodes));
            let call = async move {
                if let Err(error) = ctx.call(&peer, ASSIGN, &assignment, ASSIGN_LIMIT).await {
                    tracing::info!(service = %peer.service, %error, "cannot assign a storage to the locked logs");
                    sleep(PROBE_LIMIT).await;
                    return (store, None);
                }
                ctx.mark("director.salvages_logs");
                (store, Some(processes))
            };
            self.calls.push(call.boxed());
        }
    }

    /// Drives the calls until one has ended. Cancelling this loses nothing.
    pub(super) async fn finish_call(&mut self) {
        let Some((store, processes)) = self.calls.next().await else { return pending().await };
        self.in_flight.remove(&store);
        self.accepted.extend(processes.map(|it| (store, it)));
    }

    fn assignment(
        &self,
        generation: Generation,
        logs: &[LogPeer],
        tags: Vec<TagAssignment>,
    ) -> Assignment {
        let (config, parameters) = (&self.recorded.config, &self.recorded.config.parameters);
        Assignment {
            epoch: generation.epoch,
            director: self.ctx.service.pid().incarnation,
            generation,
            config_version: config.config_version,
            tags,
            logs: logs.to_vec(),
            window_versions: parameters.window_versions,
            row_headers: true,
            loss_floor: config.versions.loss_floor,
            history: HistoryLimits { ms: parameters.history_ms, bytes: parameters.history_bytes },
            majority: true,
            is_salvage: true,
        }
    }
}

/// Returns the newest generation of the locked logs, and the running logs that have joined it.
///
/// A storage accepts entries only from a log of its own generation. That is later than the layout's if a recovery was
/// interrupted, which has kept every commit.
fn remaining_logs(locked: &[LockedLog], nodes: &Registry) -> Option<(Generation, Vec<LogPeer>)> {
    let mut running = Vec::new();
    for log in locked {
        // A log that has restarted is still locked.
        if let WorkerStatus::Up(pid) = nodes.find(&log.service, log.answer.store)
            && let Some(generation) = log.answer.generation
        {
            let peer = Peer { service: log.service.clone(), pid: pid.clone() };
            running.push((generation, LogPeer { peer, tags: log.tags.clone() }));
        }
    }

    let newest = running.iter().map(|(generation, _)| *generation).max_by_key(|it| it.epoch)?;
    let logs = running.into_iter().filter(|(generation, _)| *generation == newest);
    Some((newest, logs.map(|(_, log)| log).collect()))
}

/// Returns all of a storage's tags, even those without a log. The storage would release any that is left out.
fn tags_of(recorded: &Recorded, store: StoreId, nodes: &Registry) -> Vec<TagAssignment> {
    let sharding = &recorded.config.sharding;
    let teams = recorded.config.layout.storage_teams.iter();
    let own = teams.filter(|team| team.everybody().any(|(it, _)| it == store));

    let assignments = own.map(|team| {
        let is_member = team.members.iter().any(|member| member.store == store);
        let joining =
            || Joining { sources: sources(team, nodes), bytes_per_second: None, timeout_ms: None };
        TagAssignment {
            tag: team.tag,
            ranges: recorded.ranges_of(team.tag),
            joining: (!is_member).then(joining),
            origin: sharding.origin(team.tag).cloned(),
            is_retired: sharding.is_retired(team.tag),
        }
    });
    assignments.collect()
}

#[cfg(test)]
mod tests {
    use plinth_api::foreman::NodeReport;
    use plinth_types::{Epoch, Tag};

    use super::*;
    use crate::samples::{lock_answer, node, pid, service, worker};

    #[test]
    fn storages_get_the_current_processes_of_the_newest_generation() {
        let locked = [(1, 3), (2, 4), (3, 5)].map(|(store, epoch)| {
            let mut answer = lock_answer(store, 900, 800);
            answer.generation.as_mut().unwrap().epoch = Epoch(epoch);
            let name = format!("node-{store}");
            let service = service(&format!("log-1@{name}"));
            LockedLog { service, pid: pid(&name, 1), tags: vec![Tag(1)], answer }
        });

        // The first two logs have restarted since they were locked, and the third is gone.
        let reports = [1, 2].map(|store| {
            let name = format!("node-{store}");
            let workers = vec![worker("log-1", Some(StoreId(store)), Some(pid(&name, 2)))];
            NodeReport { workers, ..node(&name, "a", &[]) }
        });

        let (generation, logs) = remaining_logs(&locked, &Registry::new(reports.into())).unwrap();
        let pids: Vec<_> = logs.into_iter().map(|log| log.peer.pid).collect();
        assert_eq!((generation.epoch, pids), (Epoch(4), vec![pid("node-2", 2)]));
        assert!(remaining_logs(&locked, &Registry::default()).is_none());
    }
}
