//! Has foremen start the missing workers, and tracks which nodes can start more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use plinth_api::common::INFO;
use plinth_api::diagnosis::Blocker;
use plinth_api::foreman::{CREATE, CreateWorker, NodeReport, Worker, WorkerState};
use plinth_api::{CallError, Nothing, Target};
use plinth_system_config::NodeState;
use plinth_telemetry::untraced;
use plinth_types::{NodeId, ServiceKind, ServiceName, ServiceRef};
use tokio::time::{Instant, sleep};

use super::placement::{Candidate, Placement, Site};
use super::probes::orphaned_logs;
use crate::config::{MAKE_LIMIT, MAKE_PAUSE, PROBE_LIMIT, PROBES, RECRUIT_SILENCE, STUCK_PAUSE};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Fatal, is_superseded};
use crate::epoch::registry::Registry;
use crate::recovery::locking::Locked;

/// The results of this recruitment's requests to foremen.
#[derive(Default)]
pub(super) struct Foremen {
    /// The nodes that get a log beyond the wanted number.
    added_logs: BTreeSet<NodeId>,
    /// The workers that foremen have started. The registry may not show them yet.
    made: BTreeMap<ServiceRef, Worker>,
    /// The started workers that have neither passed nor failed a probe yet.
    untested: BTreeSet<ServiceRef>,
    /// The number of started workers that have failed their probe, by node.
    rejections: BTreeMap<NodeId, u32>,
    /// The nodes that have failed to provide a worker, each with the end of its pause and the reason.
    unable: BTreeMap<NodeId, (Instant, String)>,
}

impl Foremen {
    pub(super) const fn made(&self) -> &BTreeMap<ServiceRef, Worker> {
        &self.made
    }

    /// Asks for a further log on each of these nodes. Returns true if one of them had not been asked before.
    pub(super) fn add_logs(&mut self, nodes: BTreeSet<NodeId>) -> bool {
        let before = self.added_logs.len();
        self.added_logs.extend(nodes);
        self.added_logs.len() > before
    }

    /// Starts no worker on `node` for `duration`.
    pub(super) fn pause(&mut self, node: NodeId, duration: Duration, reason: String) {
        self.unable.insert(node, (Instant::now() + duration, reason));
    }

    /// Pauses the nodes whose new workers are not among a round's `candidates`, for longer each time. A node with a full disk
    /// or an unreachable port would otherwise be asked for one process after another.
    pub(super) fn review(&mut self, candidates: &[Candidate], is_log_opening: bool) {
        let is_tested = |it: &ServiceRef| !is_log_opening || it.kind() != ServiceKind::Log;
        let tested: Vec<ServiceRef> = self.untested.extract_if(.., is_tested).collect();

        for service in tested {
            if candidates.iter().any(|it| it.service == service) {
                continue;
            }
            let rejections = self.rejections.entry(service.node.clone()).or_default();
            let pause = MAKE_PAUSE.saturating_mul(2u32.saturating_pow(*rejections));
            *rejections += 1;

            let why = format!("{service} was started, but cannot be used");
            self.pause(service.node, pause.min(STUCK_PAUSE), why);
        }
    }

    /// Adds the foremen that have failed, and their reasons, to the description of what a placement lacks.
    pub(super) fn blocker(&self, mut lacking: String) -> Blocker {
        for (_, reason) in self.unable.values() {
            lacking += &format!("; {reason}");
        }
        Blocker::new(lacking).blaming(self.unable.keys())
    }

    /// Describes the nodes that may get seats: all that report or still have a running log, unless they have been removed.
    pub(super) fn sites(&self, ctx: &EpochContext, nodes: &Registry, locked: &Locked) -> Vec<Site> {
        let node_state = |node: &NodeId| {
            locked
                .recorded
                .as_ref()
                .map(|recorded| recorded.config.node_state(node))
                .unwrap_or_default()
        };
        let suspects: BTreeSet<&NodeId> =
            ctx.accepted.appointment.suspects.iter().map(|suspect| &suspect.node).collect();
        let (now, avoided) = (Instant::now(), ctx.health.avoided(nodes));
        let config_team = locked.recorded.iter().flat_map(|it| it.config.layout.config_team());
        let config_nodes: BTreeSet<&NodeId> = config_team.map(|it| &it.service.node).collect();

        let site = |report: &NodeReport| {
            let made = self.made.keys().filter(|made| made.node == report.node);
            // A storage that is down may have a damaged directory, so its name is not reused.
            let is_storage = |worker: &Worker| worker.name.kind == ServiceKind::Storage;
            let is_taken = |worker: &&Worker| {
                worker.state == WorkerState::Up || (locked.recorded.is_some() && is_storage(worker))
            };
            let up = report.workers.iter().filter(is_taken);
            let is_able = nodes.node(&report.node).is_some()
                && self.unable.get(&report.node).is_none_or(|(until, _)| *until <= now);
            Site {
                node: report.node.clone(),
                zone: report.zone.clone(),
                makes: report.kinds.iter().copied().filter(|_| is_able).collect(),
                taken: up.map(|worker| worker.name).chain(made.map(|made| made.name)).collect(),
                suspect: suspects.contains(&report.node),
                avoided: avoided.contains(&report.node),
                has_director: report.node == ctx.service.service().node,
                draining: node_state(&report.node) == NodeState::Draining,
                is_nearly_full: nodes.is_nearly_full(&report.node),
                has_config: config_nodes.contains(&report.node),
                // The epoch can do without this log, so a node gets only one attempt to start it.
                adds_log: self.added_logs.contains(&report.node)
                    && !self.unable.contains_key(&report.node),
            }
        };

        let silent = nodes.expired().filter(|it| !orphaned_logs(nodes, locked, it).is_empty());
        let reports = nodes.nodes().chain(silent);
        reports.filter(|report| node_state(&report.node) != NodeState::Removed).map(site).collect()
    }

    /// Starts the workers that the placement lacks, concurrently. A node that fails to start one is paused.
    ///
    /// # Errors
    /// A foreman knows a later epoch.
    pub(super) async fn make(
        &mut self,
        ctx: &EpochContext,
        nodes: &Registry,
        placement: &Placement,
    ) -> Result<(), Fatal> {
        let requests = placement.to_make().filter_map(|service| {
            let foreman = Target::from(&nodes.node(&service.node)?.foreman);
            Some(async move { (service.clone(), create_worker(ctx, &foreman, service.name).await) })
        });
        let requests: Vec<_> = requests.collect();
        let results: Vec<_> = stream::iter(requests).buffered(PROBES).collect().await;

        let mut late = BTreeSet::new();
        for (service, result) in results {
            let failed = match result {
                Ok(worker)
                    if worker.pid.is_some()
                        && worker.store.is_some() == service.kind().is_durable() =>
                {
                    tracing::info!(%service, store = ?worker.store, "made");
                    self.untested.insert(service.clone());
                    self.made.insert(service, worker);
                    continue;
                }
                Ok(worker) => {
                    let last = worker.last_exit.map(|exit| format!(": {exit}")).unwrap_or_default();
                    format!("it did not come up{last}")
                }
                Err(error) if is_superseded(&error) => {
                    let by = format_args!("the foreman of {} knows a later epoch", service.node);
                    return Err(Fatal::superseded_says(&error, by));
                }
                Err(error) => {
                    let is_stopping = nodes.node(&service.node).is_some_and(|it| it.stopping);
                    if matches!(error, CallError::Transport(_)) && !is_stopping {
                        ctx.health.exclude(&service.node, "its foreman did not respond".to_owned());
                        late.extend(error.is_late().then(|| service.node.clone()));
                    }
                    error.to_string()
                }
            };
            tracing::warn!(%service, reason = failed, "could not be made");
            let why = format!("{service} could not be started: {failed}");
            self.pause(service.node, MAKE_PAUSE, why);
        }

        ctx.health.count_common_timeout(&late);
        Ok(())
    }
}

/// Has a foreman start a worker. That can be slow, so the foreman is probed before and during the request.
pub(super) async fn create_worker(
    ctx: &EpochContext,
    foreman: &Target,
    name: ServiceName,
) -> Result<Worker, CallError> {
    let (peers, epoch) = (ctx.service.peers(), Some(ctx.epoch));
    untraced(peers.call(foreman, &INFO, &Nothing {}, epoch, ctx.lengthened(PROBE_LIMIT))).await?;

    let wait_ms = u64::try_from(MAKE_LIMIT.as_millis()).unwrap_or(u64::MAX);
    let request = CreateWorker { name, epoch: ctx.epoch, wait_ms };
    let limit = MAKE_LIMIT + PROBE_LIMIT;
    let create = async { peers.call(foreman, &CREATE, &request, epoch, limit).await };
    let lost = async {
        loop {
            sleep(PROBE_LIMIT).await;
            if let Err(error) = peers
                .call(foreman, &INFO, &Nothing {}, epoch, ctx.lengthened(RECRUIT_SILENCE))
                .await
            {
                return error;
            }
        }
    };
    tokio::select! {
        biased;
        created = create => created,
        error = untraced(lost) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_whose_new_workers_are_useless_is_paused_for_longer_each_time() {
        let (mut foremen, node) = (Foremen::default(), "node-1".parse::<NodeId>().unwrap());
        let mut pauses = Vec::new();
        for number in 1..=7 {
            let log = ServiceRef::new(ServiceName::new(ServiceKind::Log, number), node.clone());
            foremen.unable.clear();
            foremen.untested.insert(log);

            // A log that is still opening its store has not failed.
            foremen.review(&[], true);
            assert!(foremen.unable.is_empty());

            foremen.review(&[], false);
            pauses.push((foremen.unable[&node].0 - Instant::now()).as_secs());
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
    }
}
