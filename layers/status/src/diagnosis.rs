//! Turns what the coordinators and the director report into findings, root cause first. No I/O.
//!
//! `/v1/status`, `plinth status`, the console, metrics and alerts all show these findings. A symptom is left out if an
//! earlier finding explains it: a node that is down also has missing copies, but only the node is reported. The rules
//! read only fields, so a sentence can be reworded without changing any alert.

use std::collections::BTreeSet;
use std::sync::Arc;

use plinth_api::check::DamageKind;
use plinth_api::config_change::ReportedNodes;
use plinth_api::coordinator::{self, Appointed, ClusterHealth, Nodes};
use plinth_api::diagnosis::{Blocker, Census, Finding, FindingKind, Severity};
use plinth_api::director;
use plinth_api::foreman::{NodeReport, RESTART_WINDOW};
use plinth_api::gateway::ClusterStatus;
use plinth_api::shortcomings::{LogLag, Shortcoming, sentences};
use plinth_api::space::ClusterSpace;
use plinth_client::Topology;
use plinth_system_config::{NodeState, RecoveryPhase};
use plinth_types::{Epoch, NodeId, ServiceRef, StoreId, Tag};

use super::margin::Margin;
use super::node_figures::starvation;
use super::open_gateways::open_gateways;
use super::remedies::{Inventory, in_order};
use super::space;
use super::user_usage::quota_finding;
use super::wording::{are, list};

/// A recovery is routine for this many milliseconds. After that, status reports what it is waiting for.
const ROUTINE_MS: u64 = 5_000;

const STOPPED: &str = "commits are not accepted";

/// Everything that a gateway has found out about the cluster.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The gateway's own node.
    pub(crate) node: NodeId,
    /// The newest epoch that the gateway has seen.
    pub(crate) epoch: Epoch,
    /// None if no coordinator responds.
    pub(crate) coordinator: Option<coordinator::Status>,
    pub(crate) health: Option<ClusterHealth>,
    /// None if no director is appointed, or if it does not respond.
    pub(crate) director: Option<director::Status>,
    /// The result of the gateway's own read; none if it was not worth trying.
    pub(crate) probe: Option<Result<(), String>>,
    /// The shortcomings of the copies that the gateway has found, and that the director does not report yet.
    pub(crate) surveyed: Vec<Shortcoming>,
    /// The members' copies that the gateway has found unusable.
    pub(crate) missing_copies: BTreeSet<(Tag, StoreId)>,
    /// The reason why the state of the copies is unknown.
    pub(crate) unverified: Option<String>,
    /// The report of a coordinator that waits for a manual recovery.
    pub(crate) request_for_operator: Option<Blocker>,
    /// True if the gateway has seen no ready epoch for longer than an election takes.
    pub(crate) is_outage_long: bool,
    /// True if no epoch has been ready for some time, and no coordinator can confirm a leader.
    pub(crate) is_leaderless: bool,
    /// Problems with identity providers.
    pub(crate) issuers: Vec<String>,
    /// Findings about the backup and the restore in progress.
    pub(crate) backups: Vec<Finding>,
    /// The finding about persistently slow requests.
    pub(crate) slow_requests: Option<Finding>,
    /// The number of users that have reached their storage quotas.
    pub(crate) full_users: u32,
    /// The storages' figures. Empty if they were not fetched.
    pub(crate) space: ClusterSpace,
    /// True while the whole cluster is being restored, and therefore serves no data.
    pub(crate) is_restoring: bool,
    /// The nodes' reports and drains, for restarts, remedies and notices. None if they were not fetched.
    pub(crate) nodes: Option<Nodes>,
    /// The newest layout and configuration that the gateway has received.
    pub(crate) topology: Option<Arc<Topology>>,
}

impl Observation {
    /// Adds the shortcomings whose kinds only a later release's director knows. Decoding has
    /// dropped their facts, and left their sentences.
    pub(super) fn add_unknown_shortcomings(&mut self) {
        let nodes = self.known_nodes().to_vec();
        let Some(director) = &mut self.director else { return };
        if director.shortcomings.len() >= director.degraded.len() {
            return;
        }

        let explained = sentences(&director.shortcomings);
        for sentence in director.degraded.iter().filter(|sentence| !explained.contains(sentence)) {
            director.shortcomings.push(Shortcoming::ImpairedNodes {
                nodes: named_nodes(sentence, &nodes),
                description: sentence.clone(),
            });
        }
    }

    pub(crate) fn census(&self) -> Option<&Census> {
        self.health.as_ref()?.census.as_ref()
    }

    /// Returns the nodes that report or should report.
    fn known_nodes(&self) -> &[NodeId] {
        self.census().map_or(&[], |census| &census.nodes)
    }

    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.census().is_some_and(|census| !census.has_quorum())
    }

    /// Returns true if a cluster that has run before could lack a leader, although no other finding would say so.
    pub(super) fn may_be_leaderless(&self) -> bool {
        self.coordinator.is_some() && !self.has_lost_quorum() && self.newest_epoch() > Epoch::ZERO
    }

    /// A coordinator that is still starting reports epoch 0, and one that lags reports an old epoch.
    fn newest_epoch(&self) -> Epoch {
        self.coordinator.as_ref().map_or(self.epoch, |status| status.epoch.max(self.epoch))
    }

    /// Returns true if a voting coordinator is down. The director does not report that.
    fn lacks_coordinator(&self) -> bool {
        let Some(Census { down, stopped, .. }) = self.census() else { return false };
        let is_down = |it: &ServiceRef| down.contains(&it.node) || stopped.contains(it);
        self.coordinator.iter().flat_map(|status| &status.members).any(is_down)
    }

    fn inventory(&self) -> Option<Inventory<'_>> {
        let config = self.topology.as_ref().map(|it| &it.live.recorded.config);
        Some(Inventory {
            nodes: self.nodes.as_ref()?,
            members: &self.coordinator.as_ref()?.members,
            recorded: config.map(|it| it.coordinators.as_slice()).unwrap_or_default(),
        })
    }

    /// Returns true if the director has opened the commit proxies.
    pub(crate) fn is_open(&self) -> bool {
        self.director.as_ref().is_some_and(|director| is_ready_phase(&director.phase))
    }

    /// Returns true if the director and the coordinators agree that the epoch is ready.
    pub(crate) fn is_epoch_ready(&self) -> bool {
        self.is_open() && self.coordinator.as_ref().is_some_and(|status| status.ready)
    }

    /// Returns true if the gateway has just shown that it can serve.
    pub(crate) fn serves(&self) -> bool {
        self.probe == Some(Ok(()))
    }

    /// Returns true if the cluster refuses requests for data because an import has not finished.
    pub(super) fn is_importing(&self) -> bool {
        self.backups.iter().any(|finding| finding.is(FindingKind::ImportUnfinished))
    }

    pub(super) fn has_full_disk(&self) -> bool {
        self.shortcomings().any(is_full_disk)
    }

    pub(super) fn lacks_copy(&self) -> bool {
        self.shortcomings().any(|found| matches!(found, Shortcoming::MissingCopies { .. }))
    }

    /// Returns true if the coordinator reports an obstacle to the recovery, and no finding would suggest a manual one.
    pub(super) fn is_stalled_without_advice(&self) -> bool {
        !self.is_epoch_ready()
            && !self.has_lost_quorum()
            && self.recovering_ms().is_none_or(|ms| ms >= ROUTINE_MS)
            && self.coordinator_blocker().is_some_and(|blocker| !blocker.suggests_recovery)
    }

    fn coordinator_blocker(&self) -> Option<&Blocker> {
        self.coordinator.as_ref()?.blocker.as_ref()
    }

    /// Returns the reasons for waiting that the director and the coordinators give.
    fn blockers(&self) -> impl Iterator<Item = &Blocker> {
        let director = self.director.iter().flat_map(|director| &director.blocker);
        director.chain(self.coordinator_blocker()).chain(&self.request_for_operator)
    }

    fn recovering_ms(&self) -> Option<u64> {
        self.census()?.recovering_ms
    }

    fn is_recovery_routine(&self) -> bool {
        // A coordinator that has just lost its leader knows of no recovery yet, so only the gateway can time the outage. Its
        // clock begins with the first request for the status, so it must not delay a call for the operator.
        let may_be_election = self.census().is_some()
            && !self.is_outage_long
            && self.request_for_operator.is_none()
            && !self.coordinator_blocker().is_some_and(|blocker| blocker.suggests_recovery);
        self.recovering_ms().map_or(may_be_election, |ms| ms < ROUTINE_MS)
    }

    /// Adds the faults that the coordinators cannot see, because the services still run or their last reports have not expired.
    pub fn amend(&self, health: &mut ClusterHealth) {
        let reasons = &mut health.reasons;
        reasons.extend(self.select(is_full_disk).iter().map(ToString::to_string));
        reasons.extend(self.select(is_damage).iter().map(ToString::to_string));
        if health.healthy {
            let lacking = self.select(|found| {
                use Shortcoming::{FewLogs, LaggingLog, MissingCopies};
                matches!(found, MissingCopies { .. } | LaggingLog { .. } | FewLogs { .. })
            });
            reasons.extend(lacking.iter().map(ToString::to_string));
            reasons.extend(self.unverified.clone());
            if !self.serves() {
                reasons.push("the copies cannot be verified now".to_owned());
            }
        }
        health.healthy &= health.reasons.is_empty();

        if let Some(Margin { data, availability }) = self.margin() {
            health.may_lose_for_data = health.may_lose_for_data.min(data);
            health.may_lose_for_availability =
                health.may_lose_for_availability.min(Some(availability));
        }
    }

    /// Returns how many more nodes may fail, if some copies or logs have stopped working.
    fn margin(&self) -> Option<Margin> {
        let recorded = &self.topology.as_ref()?.live.recorded;
        let mut stuck = Vec::new();
        for found in self.shortcomings() {
            if let Shortcoming::LaggingLog { service, reason } = found
                && *reason != LogLag::Behind
            {
                stuck.push(service.clone());
            }
        }
        if stuck.is_empty() && self.missing_copies.is_empty() {
            return None;
        }
        Some(Margin::of(recorded, &self.missing_copies, &stuck))
    }

    /// Returns true if a shard of data lacks a copy, and every running node has one already.
    fn lacks_node(&self) -> bool {
        let (Some(topology), Some(census)) = (&self.topology, self.census()) else { return false };
        let recorded = &topology.live.recorded;
        let in_use = census.nodes.iter().filter(|it| recorded.config.node_state(it).is_in_use());
        let running: Vec<&NodeId> = in_use.filter(|node| !census.down.contains(node)).collect();

        recorded.current_teams().filter(|team| team.tag != Tag::SYSTEM).any(|team| {
            let has_copy = |node: &&NodeId| team.members.iter().any(|it| it.service.node == **node);
            let wanted = recorded.shards.copies(team.tag, &recorded.config.parameters) as usize;
            running.len() < wanted && running.iter().all(has_copy)
        })
    }

    /// Returns the status without the releases, the nodes' figures and the notice about the format level.
    pub(crate) fn into_status(self) -> ClusterStatus {
        let findings = self.findings();
        let ready = self.is_epoch_ready() && self.serves() && !self.is_importing();
        let notices = self.notices();
        // A later release's director may have shortcomings of which only the sentences are known here.
        let is_degraded = self.shortcomings().next().is_some()
            || self.director.iter().any(|director| !director.degraded.is_empty())
            || self.unverified.is_some()
            || self.lacks_coordinator()
            || findings.iter().any(|finding| finding.is(FindingKind::ImportUnfenced));
        let health = if self.is_importing() {
            "unavailable"
        } else if self.serves() {
            let lacks_leader = self.has_lost_quorum() || self.is_leaderless;
            if is_degraded || lacks_leader { "degraded" } else { "ready" }
        } else if self.coordinator.is_none()
            || self.has_lost_quorum()
            || self.is_epoch_ready() && !self.is_restoring
        {
            "unavailable"
        } else {
            "recovering"
        };
        ClusterStatus {
            health: health.to_owned(),
            epoch: self.newest_epoch(),
            phase: self.phase().to_owned(),
            ready,
            standby: None,
            etcd: None,
            problems: findings.iter().map(ToString::to_string).collect(),
            findings,
            notices,
            releases: Vec::new(),
            nodes: Vec::new(),
            space: self.space,
            coordinator: self.coordinator,
            director: self.director,
        }
    }

    fn phase(&self) -> &str {
        match (&self.director, &self.coordinator) {
            (Some(director), _) => &director.phase,
            // Without a majority, a coordinator still has the last phase of a director that is gone.
            (None, Some(coordinator)) if !is_ready_phase(&coordinator.phase) => &coordinator.phase,
            _ => "unknown",
        }
    }

    fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        findings.extend(self.unreachable());
        findings.extend(self.missing());
        let is_explained = !findings.is_empty();
        let blamed: Vec<NodeId> = findings.iter().flat_map(|it| &it.nodes).cloned().collect();
        findings.extend(self.reports().flat_map(restarts));
        // A starved node can cause any of the following.
        findings.extend(self.reports().filter_map(starvation));
        findings.extend(self.unavailable_shards());
        findings.extend(self.last_copies());
        findings.extend(self.config_majority());
        findings.extend(self.recovery());
        findings.extend(self.cut_off().filter(|_| !self.has_lost_quorum()));
        findings.extend(self.damage());
        findings.extend(self.disks());
        findings.extend(self.shortcomings().filter_map(impairment));
        findings.extend(self.logs_behind(&blamed));
        // An outage, a lost shard and an overload each explain slow requests.
        let is_serving = self.is_epoch_ready()
            && self.cut_off().is_none()
            && self.unavailable_shards().is_none();
        findings
            .extend(self.overload().or_else(|| self.slow_requests.clone().filter(|_| is_serving)));
        findings.extend(self.redundancy().filter(|_| !is_explained || self.lacks_space()));
        findings.extend(self.waits(&blamed));
        findings.extend(self.certificates());
        findings.extend(self.issuers.iter().map(|problem| {
            Finding::new(FindingKind::Issuer, problem).action(
                "repair the identity provider, or replace its keys with `plinth users issuer add`",
            )
        }));
        findings.extend(self.open_gateways());
        findings.extend(self.backups.iter().cloned());
        findings.extend(quota_finding(self.full_users));
        findings
    }

    /// Reports the problems of the nodes' certificates. If their reports are late, the coordinator's warnings have the same
    /// sentences, but not the nodes.
    fn certificates(&self) -> Vec<Finding> {
        if self.nodes.is_some() {
            return self.reports().flat_map(certificate_problems).collect();
        }
        let warnings = self.coordinator.iter().flat_map(|status| &status.warnings);
        warnings.map(|warning| Finding::new(FindingKind::Certificate, warning)).collect()
    }

    fn open_gateways(&self) -> Option<Finding> {
        open_gateways(&self.topology.as_ref()?.live.recorded.config, &self.nodes.as_ref()?.nodes)
    }

    /// Returns no notices during an outage, when their commands would fail.
    fn notices(&self) -> Vec<Finding> {
        match (self.inventory(), self.census()) {
            (Some(inventory), Some(census)) if self.is_epoch_ready() && census.has_quorum() => {
                let single_copy = inventory.single_copy(census.replication);
                single_copy.into_iter().chain(inventory.notices(&census.down)).collect()
            }
            _ => Vec::new(),
        }
    }

    fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.iter().flat_map(|listed| &listed.nodes)
    }

    /// Returns the director's shortcomings. Only these make missing copies critical, since the survey is a single sample.
    pub(super) fn confirmed(&self) -> &[Shortcoming] {
        self.director.as_ref().map_or(&[], |director| &director.shortcomings)
    }

    fn shortcomings(&self) -> impl Iterator<Item = &Shortcoming> {
        self.confirmed().iter().chain(&self.surveyed)
    }

    fn select(&self, is_wanted: fn(&Shortcoming) -> bool) -> Vec<&Shortcoming> {
        self.shortcomings().filter(|found| is_wanted(found)).collect()
    }

    fn unreachable(&self) -> Option<Finding> {
        let node = &self.node;
        self.coordinator.is_none().then(|| {
            let cause = format!("{node} cannot reach any coordinator");
            Finding::new(FindingKind::CoordinatorsUnreachable, cause)
                .blaming([node])
                .effect("the state of the cluster is unknown")
                .action("ask another gateway, then start the coordinators or repair the network")
        })
    }

    /// Reports nodes and services that are not running.
    fn missing(&self) -> Option<Finding> {
        let census = self.census()?;
        let mut causes = Vec::new();
        if !census.down.is_empty() {
            causes.push(format!("{} down or unreachable", are(&census.down)));
        }
        if !census.stopped.is_empty() {
            causes.push(format!("{} not running", are(&census.stopped)));
        }
        let cause = (!causes.is_empty()).then(|| causes.join(", and "))?;
        let nodes = census.down.iter().chain(census.stopped.iter().map(|service| &service.node));
        let action = match census.down.as_slice() {
            [] => "run `plinth nodes` for the last exit reason, and remove its cause".to_owned(),
            [node] if census.has_quorum() => format!("start {node}"),
            nodes => format!("start {}, or repair the network", list(nodes)),
        };
        if !census.has_quorum() {
            let Census { coordinators, coordinators_up, .. } = census;
            let commits = self.effect_on_commits();
            let effect = format!(
                "{commits}, because the coordinators have no majority ({coordinators_up} of {coordinators})"
            );
            let action =
                format!("{action}; if the majority is lost for good, run `plinth recover`");
            let finding = Finding::new(FindingKind::NoQuorum, cause).blaming(nodes);
            return Some(finding.effect(effect).action(action));
        }
        let action = action + &self.replacement(&census.down).unwrap_or_default();
        let kind =
            if census.down.is_empty() { FindingKind::ServiceDown } else { FindingKind::NodeDown };
        let effect = self.serves().then(|| self.remaining_safety(census));
        Some(Finding { effect, ..Finding::new(kind, cause).blaming(nodes).action(action) })
    }

    /// Describes the effect of coordinators that cannot act. An open epoch continues without them.
    fn effect_on_commits(&self) -> &'static str {
        if self.serves() { "the next failure will stop commits" } else { STOPPED }
    }

    /// Returns the clause that says how to replace one of the nodes that are down.
    fn replacement(&self, down: &[NodeId]) -> Option<String> {
        // The coordinators change only in a ready epoch. Until then, the finding about the recovery has the advice.
        let inventory = self.inventory().filter(|_| self.is_epoch_ready())?;
        // Apply the director's own rule, so that status recommends a drain only if it would be accepted.
        let drain_refusal = |node: &NodeId| {
            let supply = ReportedNodes::from_iter(&inventory.nodes.nodes).supply;
            let recorded = &self.topology.as_ref()?.live.recorded;
            recorded.ordered(node, NodeState::Draining, None, &supply).err()
        };
        let (node, steps) = inventory.replace_one(down, drain_refusal)?;
        let shortcut = if inventory.can_rejoin_empty(node) {
            "start a node with the same name, `--join` and an empty disk; to use another name, "
        } else {
            ""
        };
        (!steps.is_empty())
            .then(|| format!("; if {node} is lost for good, {shortcut}{}", in_order(&steps)))
    }

    fn remaining_safety(&self, census: &Census) -> String {
        let Census { write_nodes, replication, coordinators, coordinators_up, .. } = census;
        let mut effect = "commits continue".to_owned();
        if write_nodes < replication {
            let noun = if *write_nodes == 1 { "node" } else { "nodes" };
            effect += &format!(", but are stored on {write_nodes} {noun} instead of {replication}");
        }
        if self.lacks_coordinator() {
            effect += &format!("; {coordinators_up} of {coordinators} coordinators are running");
        }
        if self.health.as_ref().is_some_and(|it| it.may_lose_for_availability == Some(0))
            || self.margin().is_some_and(|margin| margin.availability == 0)
        {
            effect += "; another node failure can stop commits";
        }
        if self.lacks_node() {
            effect += "; the missing copies wait, because every running node has one already";
        }
        effect
    }

    fn recovery(&self) -> Option<Finding> {
        let coordinator = self.coordinator.as_ref()?;
        if self.is_epoch_ready() || self.has_lost_quorum() {
            return None;
        }

        let leaderless = Blocker::new("no majority of the coordinators confirms a leader");
        let leaderless = self.is_leaderless.then_some(leaderless.suggesting_recovery());
        let blockers: Vec<&Blocker> = self.blockers().chain(&leaderless).collect();
        if self.is_leaderless || !self.is_recovery_routine() && !blockers.is_empty() {
            return Some(stalled_recovery(&blockers).effect(self.effect_on_commits()));
        }

        let recovering = |cause: String| {
            Finding::new(FindingKind::Recovering, cause).effect("commits wait for the recovery")
        };
        let Some(Appointed { epoch, service, cause, .. }) = &coordinator.director else {
            return Some(recovering("the coordinators are appointing a director".to_owned()));
        };
        Some(if coordinator.ready_epoch != coordinator.epoch {
            recovering(format!("epoch {epoch} is starting ({cause})"))
                .blaming(coordinator.suspects.iter().flatten())
        } else if let Some(blocker) = &coordinator.blocker
            && !coordinator.ready
        {
            let problem = &blocker.description;
            recovering(format!("the coordinators cannot confirm epoch {epoch}: {problem}"))
                .blaming(&blocker.nodes)
        } else if self.director.is_some() {
            recovering(format!("epoch {epoch} is about to accept commits"))
        } else {
            // The coordinators replace a dead director within seconds, but not one that only this node misses.
            recovering(format!("{service} does not respond"))
                .blaming([&service.node])
                .action(format!("if this lasts, {}", self.cut_off_advice()))
        })
    }

    /// Reports the steps that wait while commits are accepted, except those that wait for the `blamed` nodes.
    fn waits(&self, blamed: &[NodeId]) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Some(reason) = &self.unverified {
            let cause = format!("the copies are not verified yet: {reason}");
            findings.push(Finding::new(FindingKind::Waiting, cause));
        }
        for Blocker { description, nodes, .. } in self.blockers() {
            if self.is_epoch_ready() && !nodes.iter().any(|node| blamed.contains(node)) {
                findings.push(Finding::new(FindingKind::Waiting, description).blaming(nodes));
            }
        }
        findings
    }

    fn cut_off(&self) -> Option<Finding> {
        let error = self.probe.as_ref()?.as_ref().err()?;
        let node = &self.node;
        let cause = format!("the gateway on {node} cannot read from the cluster ({error})");
        let finding = Finding::new(FindingKind::GatewayCutOff, cause).blaming([node]);
        Some(finding.effect("requests to this gateway fail").action(self.cut_off_advice()))
    }

    fn cut_off_advice(&self) -> String {
        format!("use another gateway, and check the network of {}", self.node)
    }

    fn unavailable_shards(&self) -> Option<Finding> {
        let shards = self.select(|found| matches!(found, Shortcoming::ShardUnavailable { .. }));
        let effect =
            "these keys cannot be read, and a backup cannot advance; other shards are served";
        let action = "start one of these storages; if all are lost for good, run `plinth shards abandon SHARD`, and then the restore command that it prints";
        Some(summarize(FindingKind::ShardUnavailable, &shards)?.effect(effect).action(action))
    }

    /// Reports the shards that are down to one copy.
    fn last_copies(&self) -> Option<Finding> {
        // With `replication=1` the operator has accepted that risk, even if the service shard has more copies.
        if self.census().is_some_and(|census| census.replication == 1) {
            return None;
        }
        // Every log and storage keeps the configuration, so its team never has the last copy.
        let is_last = |found: &&Shortcoming| matches!(found, Shortcoming::MissingCopies { present: 1, tag, .. } if *tag != Tag::SYSTEM);
        let shards: Vec<&Shortcoming> = self.confirmed().iter().filter(is_last).collect();
        let first = shards.first()?;
        let mut cause = format!("data is at risk: only {first}");
        if shards.len() > 1 {
            cause += &format!(", and {} shards in all have one copy left", shards.len());
        }
        let action = format!(
            "start the missing storages, or {}; `plinth shards` lists the copies",
            self.repair_advice()
                .unwrap_or("wait for the repair, which begins after storage_lost_ms")
        );
        let finding = Finding::new(FindingKind::DataAtRisk, cause).blaming(first.nodes());
        Some(finding.effect("one more failure can lose these keys").action(action))
    }

    /// Reports a config team that has lost its majority while the epoch continues. Only a recovery would stall on that.
    fn config_majority(&self) -> Option<Finding> {
        let lost = self.confirmed().iter().find(|found| match found {
            Shortcoming::MissingCopies { tag: Tag::SYSTEM, present, absent, .. } => {
                absent.len() >= *present
            }
            _ => false,
        })?;
        (!self.has_lost_quorum()).then(|| {
            let cause = format!("the config team has no majority: {lost}");
            Finding::new(FindingKind::ConfigTeamUnavailable, cause)
                .blaming(lost.nodes())
                .effect("no copy can be rebuilt, and the next recovery will stop commits")
                .action("start the missing storages; if they are lost for good, end the epoch with `POST /v1/recoveries`, then run `plinth recover`")
        })
    }

    /// Returns the advice for missing copies if a repair is in progress or cannot begin.
    fn repair_advice(&self) -> Option<&'static str> {
        if self.director.as_ref().is_some_and(|it| !it.copies.is_empty()) {
            Some("wait for the copy that is in progress")
        } else if self.lacks_space() {
            Some("add a node or disk space, or delete keys")
        } else if self.lacks_node() {
            Some("add a node, because each copy needs its own")
        } else {
            None
        }
    }

    /// Returns true if a new copy waits for free space.
    fn lacks_space(&self) -> bool {
        self.shortcomings().any(|found| matches!(found, Shortcoming::NoSpaceForCopy { .. }))
    }

    fn damage(&self) -> Option<Finding> {
        let damaged = self.select(is_damage);
        let finding = summarize(FindingKind::ReplicaDamaged, &damaged)?;

        // A rebuild would destroy the only trace of commits that a recovery has lost, so that waits for the operator.
        if damaged.iter().any(|found| matches!(found, Shortcoming::LostCommits { .. })) {
            let effect = "the cluster continues without those commits, and without that storage";
            return Some(finding.effect(effect).action("run `plinth recover`, and read its plan"));
        }

        // With several shards these may be of different teams, but the precaution does no harm.
        let may_be_all = self.census().is_some_and(|it| damaged.len() >= it.replication as usize)
            || damaged.iter().any(|found| {
                matches!(found, Shortcoming::Damaged { damage: DamageKind::NoMajority, .. })
            });
        let action = if may_be_all {
            "every copy may be damaged: first run `plinth export --skip-damaged`, or stop the nodes and copy their data directories; then check the hardware and run `plinth check`; delete the keys that it names before you write them again; if no copy passes, restore from a backup"
        } else {
            "check the node's hardware, then run `plinth check`; if no other copy is left, copy the data directories, and then restore from a backup"
        };
        Some(finding.effect("the replica is rebuilt if a verified copy exists").action(action))
    }

    fn disks(&self) -> Option<Finding> {
        let full = self.select(is_full_disk);
        let finding = summarize(FindingKind::DiskFull, &full)?;
        let finding = finding.action(space::remedy(&self.space, &full));

        // The director tolerates one full node unless it has the only copy.
        let tolerated = usize::from(self.census().is_none_or(|census| census.replication > 1));
        Some(if full.len() > tolerated {
            finding.severity(Severity::Critical).effect("commits that add data are refused")
        } else {
            finding.effect("commits that add data will be refused if a second disk fills up")
        })
    }

    /// Reports the logs that commits continue without, except on the `blamed` nodes.
    fn logs_behind(&self, blamed: &[NodeId]) -> Vec<Finding> {
        // The director and the survey may give different reasons for the same log.
        let mut seen = BTreeSet::new();
        let mut findings = Vec::new();
        for found in self.shortcomings() {
            let Shortcoming::LaggingLog { service, reason } = found else { continue };
            let node = &service.node;
            if blamed.contains(node) || !seen.insert(service) {
                continue;
            }

            let action = if *reason == LogLag::Behind {
                format!("if this lasts, check the disk, CPU and network of {node}")
            } else {
                format!(
                    "wait for the log to be restarted or replaced; if this lasts, check the disk and network of {node}, or add a node"
                )
            };
            let effect = "commits continue on the other logs, but survive fewer failures";
            let finding = Finding::new(FindingKind::LogBehind, found.to_string()).blaming([node]);
            findings.push(finding.effect(effect).action(action));
        }
        findings
    }

    fn overload(&self) -> Option<Finding> {
        let rate = self.director.as_ref()?.rate.as_ref()?;
        let finding = Finding::new(FindingKind::Overloaded, rate.reason.as_ref()?)
            .blaming(rate.limited_by.iter().map(|service| &service.node))
            .effect(format!("commits are limited to {} per second", rate.per_second?));
        Some(finding.action("reduce the load, or use faster hardware"))
    }

    fn redundancy(&self) -> Option<Finding> {
        use Shortcoming::{CrowdedCopies, CrowdedLogs, FewLogs, MissingCopies};
        use Shortcoming::{NoNodeForCopy, NoSpaceForCopy};

        // Many tags share the same logs, so the sentences about zones leave the tag out, and become one.
        let mut missing = Vec::new();
        let mut crowded = BTreeSet::new();
        for found in self.shortcomings() {
            let (count, noun, zone) = match found {
                CrowdedCopies { count, zone, .. } => (count, "copies", zone),
                CrowdedLogs { count, zone, .. } => (count, "logs", zone),
                MissingCopies { .. }
                | NoSpaceForCopy { .. }
                | NoNodeForCopy { .. }
                | FewLogs { .. } => {
                    missing.push(found);
                    continue;
                }
                _ => continue,
            };
            crowded.insert(format!("{count} {noun} of the same data are in one zone ({zone})"));
        }
        let causes: Vec<String> =
            missing.iter().map(|found| found.describe(name_data)).chain(crowded).collect();
        if causes.is_empty() {
            return None;
        }

        let nodes: Vec<&NodeId> = missing.iter().flat_map(|found| found.nodes()).collect();
        let action = match self.repair_advice() {
            Some(advice) => advice,
            None if !nodes.is_empty() => {
                "check the storage that is named; if it is lost, start a node in another zone"
            }
            None if missing.iter().any(|found| matches!(found, FewLogs { .. })) => {
                "wait for a log to be added, once a node without one has stayed healthy for a while; if there is no such node, add one"
            }
            None => "if this persists, start a node in another zone",
        };
        let finding = Finding::new(FindingKind::UnderReplicated, causes.join(", ")).blaming(nodes);
        Some(finding.effect("the data survives fewer failures than configured").action(action))
    }
}

const fn is_full_disk(found: &Shortcoming) -> bool {
    matches!(found, Shortcoming::FullDisk { .. })
}

const fn is_damage(found: &Shortcoming) -> bool {
    matches!(found, Shortcoming::Damaged { .. } | Shortcoming::LostCommits { .. })
}

/// Returns one finding for several shortcomings, or `None` if there are none.
fn summarize(kind: FindingKind, shortcomings: &[&Shortcoming]) -> Option<Finding> {
    let causes: Vec<String> = shortcomings.iter().map(ToString::to_string).collect();
    let nodes = shortcomings.iter().flat_map(|found| found.nodes());
    (!causes.is_empty()).then(|| Finding::new(kind, causes.join("; ")).blaming(nodes))
}

/// Returns the name that `plinth shards` and the console have for a tag's data.
fn name_data(tag: Tag) -> String {
    if tag == Tag::SYSTEM { "the configuration".to_owned() } else { format!("shard {tag}") }
}

/// Returns the nodes that a sentence names, alone or in a service's name. A number alone is more
/// likely a count or an epoch.
fn named_nodes(sentence: &str, nodes: &[NodeId]) -> Vec<NodeId> {
    let words = sentence.split(|c: char| c.is_whitespace() || ",;:()'".contains(c));
    let names = words.filter(|word| word.parse::<u64>().is_err());
    let names: BTreeSet<&str> = names.filter_map(|word| word.rsplit('@').next()).collect();
    nodes.iter().filter(|node| names.contains(node.as_str())).cloned().collect()
}

fn stalled_recovery(blockers: &[&Blocker]) -> Finding {
    let mut action = "start or repair what the recovery waits for".to_owned();
    if blockers.iter().any(|blocker| blocker.suggests_recovery) {
        action += "; if that is impossible, run `plinth recover`";
    }
    let causes: Vec<&str> = blockers.iter().map(|blocker| blocker.description.as_str()).collect();
    Finding::new(FindingKind::RecoveryStalled, causes.join("; "))
        .blaming(blockers.iter().flat_map(|blocker| &blocker.nodes))
        .action(action)
}

/// Reports a slow or partly connected node.
fn impairment(found: &Shortcoming) -> Option<Finding> {
    let finding = match found {
        Shortcoming::AvoidedNode { node, probation_seconds, reason } => {
            let cause = format!("{node} is left out of commits because {reason}");
            Finding::new(FindingKind::NodeImpaired, cause).effect(format!(
                "other nodes do its work until it is healthy again, and has stayed so for {probation_seconds} s"
            ))
        }
        Shortcoming::ImpairedNodes { description, .. } => {
            Finding::new(FindingKind::NodeImpaired, description)
        }
        _ => return None,
    };
    Some(finding.blaming(found.nodes()).action("check the node's disk, CPU and network"))
}

/// Reports the services of a node that keep restarting. They may be running at this moment.
fn restarts(NodeReport { node, workers, .. }: &NodeReport) -> impl Iterator<Item = Finding> {
    let minutes = RESTART_WINDOW.as_secs() / 60;
    workers.iter().filter_map(move |worker| {
        let count = worker.restarts?;
        let service = ServiceRef::new(worker.name, node.clone());
        let reason = worker.last_exit.as_deref().unwrap_or("unknown");
        let cause = format!(
            "{service} keeps restarting: {count} exits within {minutes} minutes (the last: {reason})"
        );
        let finding = Finding::new(FindingKind::ServiceRestarting, cause).blaming([node]);
        Some(finding.action("read its log, and remove the cause"))
    })
}

fn certificate_problems(report: &NodeReport) -> impl Iterator<Item = Finding> {
    let node = &report.node;
    let problems = report.certificate.iter().flat_map(|certificate| &certificate.problems);
    problems.map(move |problem| {
        Finding::new(FindingKind::Certificate, format!("{node}: {problem}")).blaming([node])
    })
}

fn is_ready_phase(phase: &str) -> bool {
    phase.parse().is_ok_and(RecoveryPhase::is_ready)
}

#[cfg(test)]
mod tests;
