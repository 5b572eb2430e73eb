//! Probes the running workers, to find those that can take a seat.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use plinth_api::common::INFO;
use plinth_api::foreman::{NodeReport, Worker, WorkerState};
use plinth_api::{Nothing, Target, storage};
use plinth_telemetry::untraced;
use plinth_types::{Epoch, Incarnation, ServiceKind, ServiceRef, StoreId, Tag, Version};
use tokio::time::Instant;

use super::placement::{Candidate, Wanted};
use crate::config::{PROBE_LIMIT, PROBES, SUSPECT_PROBE_LIMIT};
use crate::epoch::context::EpochContext;
use crate::epoch::health::slow_sync;
use crate::epoch::registry::{Registry, WorkerStatus};
use crate::epoch::standby::{Standby, says};
use crate::recovery::locking::Locked;

/// The results of earlier probes, which decide the workers to probe next.
#[derive(Default)]
pub(super) struct Probes {
    /// The tags of the previous layout's logs that only recruiting has locked.
    late_logs: BTreeMap<Incarnation, Vec<Tag>>,
    /// The processes that did not respond. They are skipped until a seat cannot be filled without them.
    unresponsive: BTreeSet<Incarnation>,
    /// A log that was opening its store in the last round.
    opening: Option<ServiceRef>,
    /// A log that has restarted since it was locked. Only the next epoch can use it.
    restarted: Option<ServiceRef>,
    /// True if the workers on avoided nodes are probed too.
    includes_avoided: bool,
}

impl Probes {
    pub(super) const fn opening_log(&self) -> Option<&ServiceRef> {
        self.opening.as_ref()
    }

    pub(super) const fn restarted_log(&self) -> Option<&ServiceRef> {
        self.restarted.as_ref()
    }

    pub(super) const fn includes_avoided(&self) -> bool {
        self.includes_avoided
    }

    /// Extends all later rounds to the avoided nodes.
    pub(super) fn include_avoided(&mut self) {
        self.includes_avoided = true;
    }

    /// Records the tags of a log that was locked late, so that later rounds treat it as kept.
    pub(super) fn record_late_log(&mut self, process: Incarnation, tags: Vec<Tag>) {
        self.late_logs.insert(process, tags);
    }

    /// Skips a process in later rounds.
    pub(super) fn record_unresponsive(&mut self, process: Incarnation) {
        self.unresponsive.insert(process);
    }

    /// Makes the next round probe the skipped processes again.
    pub(super) fn retry_unresponsive(&mut self) {
        self.unresponsive.clear();
    }

    /// Runs one round of probes, and returns the workers that can take a seat. `made` lists new workers that the registry may
    /// not show yet.
    pub(super) async fn candidates(
        &mut self,
        ctx: &EpochContext,
        nodes: &Registry,
        locked: &Locked,
        wanted: Wanted,
        made: &BTreeMap<ServiceRef, Worker>,
    ) -> Vec<Candidate> {
        let mut running: BTreeMap<ServiceRef, Worker> = BTreeMap::new();
        for report in nodes.nodes() {
            for worker in report.workers.iter().filter(|worker| worker.state == WorkerState::Up) {
                running.insert(ServiceRef::new(worker.name, report.node.clone()), worker.clone());
            }
        }
        for report in nodes.expired() {
            for worker in orphaned_logs(nodes, locked, report) {
                running.insert(ServiceRef::new(worker.name, report.node.clone()), worker.clone());
            }
        }
        for (service, worker) in made {
            running.entry(service.clone()).or_insert_with(|| worker.clone());
        }
        if !self.includes_avoided {
            let avoided = ctx.health.avoided(nodes);
            running.retain(|service, worker| {
                is_locked(locked, worker) || !avoided.contains(&service.node)
            });
        }

        let damaged: BTreeSet<StoreId> =
            locked.damaged.iter().map(|(_, store, _)| *store).collect();
        let is_named = |store: StoreId| {
            locked
                .recorded
                .as_ref()
                .is_some_and(|recorded| recorded.config.layout.names_store(store))
        };
        let is_usable = |service: &ServiceRef, worker: &Worker| match service.kind() {
            ServiceKind::Log => worker.store.is_some_and(|store| !damaged.contains(&store)),
            ServiceKind::Storage => {
                wanted.storages > 0 && worker.store.is_some_and(|store| !is_named(store))
            }
            ServiceKind::Sequencer | ServiceKind::CommitProxy | ServiceKind::Resolver => true,
            ServiceKind::Coordinator
            | ServiceKind::Director
            | ServiceKind::Foreman
            | ServiceKind::Gateway => false,
        };
        let is_unresponsive = |worker: &Worker| {
            worker.pid.as_ref().is_some_and(|pid| self.unresponsive.contains(&pid.incarnation))
        };
        let requests = running
            .into_iter()
            .filter(|(service, worker)| is_usable(service, worker) && !is_unresponsive(worker))
            .map(|(service, worker)| untraced(probe(ctx, locked, service, worker)));
        let requests: Vec<_> = requests.collect();
        let results: Vec<Probed> = stream::iter(requests).buffered(PROBES).collect().await;

        let mut candidates = Vec::new();
        (self.opening, self.restarted) = (None, None);
        for result in results {
            match result {
                Probed::Here(mut candidate) => {
                    if let Some(tags) = self.late_logs.get(&candidate.pid.incarnation) {
                        candidate.holds.clone_from(tags);
                    }
                    candidates.push(*candidate);
                }
                Probed::Unresponsive(incarnation) => self.record_unresponsive(incarnation),
                Probed::Opening(log) => self.opening = Some(log),
                Probed::Restarted(log) => self.restarted = Some(log),
                Probed::Elsewhere => {}
            }
        }
        candidates
    }
}

/// Returns the logs in an expired report that are still running: they are locked, or have just responded.
pub(super) fn orphaned_logs<'a>(
    nodes: &Registry,
    locked: &Locked,
    report: &'a NodeReport,
) -> Vec<&'a Worker> {
    let responds = |worker: &Worker| {
        let service = ServiceRef::new(worker.name, report.node.clone());
        worker.store.is_some_and(|store| matches!(nodes.find(&service, store), WorkerStatus::Up(_)))
    };
    let logs = report.workers.iter().filter(|worker| worker.name.kind == ServiceKind::Log);
    logs.filter(|log| is_locked(locked, log) || responds(log)).collect()
}

fn is_locked(locked: &Locked, worker: &Worker) -> bool {
    locked.logs.iter().any(|log| Some(log.answer.store) == worker.store)
}

/// The result of probing one worker.
enum Probed {
    /// The worker can take a seat.
    Here(Box<Candidate>),
    /// The process did not respond in time, and may be frozen.
    Unresponsive(Incarnation),
    /// The log has not opened its store yet.
    Opening(ServiceRef),
    /// The log's process is not the one that was locked.
    Restarted(ServiceRef),
    /// The worker has exited, is not the reported one, or cannot serve this epoch.
    Elsewhere,
}

/// Probes a worker. A locked log is not called, because it has just responded to its lock.
async fn probe(ctx: &EpochContext, locked: &Locked, service: ServiceRef, worker: Worker) -> Probed {
    let Some(pid) = worker.pid else { return Probed::Elsewhere };
    let held = locked.logs.iter().find(|log| Some(log.answer.store) == worker.store);
    let (fresh, holds) = match held {
        // Only the process that took the lock counts, and not a successor on the same directory.
        Some(log) if log.pid.incarnation == pid.incarnation => (false, log.tags.clone()),
        Some(_) => return Probed::Restarted(service),
        None => {
            let is_suspect = ctx.accepted.appointment.suspects.contains(&service);
            let limit = if is_suspect { SUSPECT_PROBE_LIMIT } else { PROBE_LIMIT };
            let limit = ctx.lengthened(limit);
            let target = Target::from(&pid);
            let (peers, began) = (ctx.service.peers(), Instant::now());
            match peers.call(&target, &INFO, &Nothing {}, Some(ctx.epoch), limit).await {
                Ok(info) if info.pid.incarnation == pid.incarnation && info.service == service => {
                    // After a planned end, the last epoch's proxy is still busy, and exits at its next commit.
                    if ctx.accepted.appointment.planned
                        && service.kind() == ServiceKind::CommitProxy
                        && info.epoch != Epoch::ZERO
                    {
                        return Probed::Elsewhere;
                    }
                    if service.kind() == ServiceKind::Storage
                        && locked.recorded.is_some()
                        && !is_empty(ctx, &target, limit).await
                    {
                        return Probed::Elsewhere;
                    }
                    match says(ctx, &service, &target, limit).await {
                        Standby::Ready => {}
                        // It remains a candidate, in case there is no other.
                        Standby::Slow(ms) => {
                            let reason = slow_sync(&ctx.nodes(), &service.node, ms);
                            ctx.health.exclude_once(&service.node, reason);
                        }
                        Standby::Opening => return Probed::Opening(service),
                        Standby::Damaged => {
                            tracing::warn!(%service, "passed over, for it is damaged");
                            return Probed::Elsewhere;
                        }
                        Standby::Useless(why) => {
                            tracing::warn!(%service, why, "passed over");
                            return Probed::Elsewhere;
                        }
                    }
                    (info.epoch == Epoch::ZERO, Vec::new())
                }
                Ok(_) => return Probed::Elsewhere,
                Err(error) => {
                    tracing::info!(%service, %error, "passed over");
                    // The time may also have passed while connecting, which the error does not show.
                    if began.elapsed() >= limit {
                        return Probed::Unresponsive(pid.incarnation);
                    }
                    return Probed::Elsewhere;
                }
            }
        }
    };
    Probed::Here(Box::new(Candidate { service, pid, store: worker.store, fresh, holds }))
}

/// Returns true if a storage reports no data. Old data must not end up in a tag that starts again empty.
async fn is_empty(ctx: &EpochContext, target: &Target, limit: Duration) -> bool {
    let (peers, epoch) = (ctx.service.peers(), Some(ctx.epoch));
    let status = peers.call(target, &storage::STATUS, &Nothing {}, epoch, limit).await;
    status.is_ok_and(|status| status.tags.iter().all(|tag| tag.durable == Version::ZERO))
}
