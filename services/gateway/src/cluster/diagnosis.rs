//! Turns what the coordinators and the director report into findings, root cause first. No I/O.
//!
//! `/v1/status`, `plinth status`, the console, metrics and alerts all show these findings. A symptom is left out if an
//! earlier finding explains it: a node that is down also has missing copies, but only the node is reported.

use std::collections::BTreeSet;
use std::sync::Arc;

use plinth_api::config_change::ReportedNodes;
use plinth_api::coordinator::{self, ClusterHealth, Nodes};
use plinth_api::diagnosis::{Census, Finding};
use plinth_api::director;
use plinth_api::foreman::{NodeReport, RESTART_WINDOW};
use plinth_api::gateway::ClusterStatus;
use plinth_client::Topology;
use plinth_system_config::{NodeState, RecoveryPhase};
use plinth_types::{Epoch, NodeId, ServiceRef, StoreId, Tag};

use super::backups::{IMPORT_UNFENCED, IMPORT_UNFINISHED};
use super::credentials::open_gateways;
use super::lagging_logs::{BEHIND, LACKS_COMMITS};
use super::margin::Margin;
use super::node_figures::starvation;
use super::remedies::{Inventory, in_order};
use super::wording::{CRITICAL, INFO, RECOVER, WARNING, are, list};

/// A recovery is routine for this many milliseconds. After that, status reports what it is waiting for.
const ROUTINE_MS: u64 = 5_000;

const STOPPED: &str = "commits are not accepted";
/// Identifies the sentence about a team that lacks a copy.
const AVAILABLE: &str = " are available";
/// Identifies the sentence about copies or logs that share a zone.
const IN_ZONE: &str = " are in zone ";
/// Identifies the sentence about tags that have too few logs.
const FEW_LOGS: &str = "commits are on only ";

/// Everything that a gateway has found out about the cluster.
#[derive(Clone, Debug)]
pub(crate) struct Observation {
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
    pub(crate) surveyed: Vec<String>,
    /// The members' copies that the gateway has found unusable.
    pub(crate) missing_copies: BTreeSet<(Tag, StoreId)>,
    /// The reason why the state of the copies is unknown.
    pub(crate) unverified: Option<String>,
    /// The report of a coordinator that waits for a manual recovery.
    pub(crate) request_for_operator: Option<String>,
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
    /// True while the whole cluster is being restored, and therefore serves no data.
    pub(crate) is_restoring: bool,
    /// The nodes' reports and drains, for restarts, remedies and notices. None if they were not fetched.
    pub(crate) nodes: Option<Nodes>,
    /// The newest layout and configuration that the gateway has received.
    pub(crate) topology: Option<Arc<Topology>>,
}

/// How the director describes a shortcoming of a running epoch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shortcoming {
    Unavailable,
    Redundancy,
    Log,
    Disk,
    Damage,
    Node,
}

impl Shortcoming {
    /// Directors of all releases report these as sentences. Any other sentence is about a slow or partly connected node.
    pub(super) fn of(sentence: &str) -> Shortcoming {
        let has = |phrases: &[&str]| phrases.iter().any(|phrase| sentence.contains(phrase));
        if sentence.starts_with("shard ") {
            Shortcoming::Unavailable
        } else if has(&[" copies of tag ", " logs of tag ", FEW_LOGS]) {
            Shortcoming::Redundancy
        } else if has(&[LACKS_COMMITS]) {
            Shortcoming::Log
        } else if has(&[" MiB left"]) {
            Shortcoming::Disk
        } else if has(&[" cannot read part of ", " differs from "]) {
            Shortcoming::Damage
        } else {
            Shortcoming::Node
        }
    }
}

impl Observation {
    pub(crate) fn census(&self) -> Option<&Census> {
        self.health.as_ref()?.census.as_ref()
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
        self.backups.iter().any(|finding| finding.kind == IMPORT_UNFINISHED)
    }

    pub(super) fn lacks_copy(&self) -> bool {
        self.sentences().any(|it| it.contains(AVAILABLE))
    }

    /// Returns true if the coordinator reports an obstacle to the recovery, and no finding would suggest a manual one.
    pub(super) fn is_stalled_without_advice(&self) -> bool {
        let problem = self.coordinator.as_ref().and_then(|it| it.problem.as_ref());
        !self.is_epoch_ready()
            && !self.has_lost_quorum()
            && self.recovering_ms().is_none_or(|ms| ms >= ROUTINE_MS)
            && problem.is_some_and(|it| !it.contains(RECOVER))
    }

    fn recovering_ms(&self) -> Option<u64> {
        self.census()?.recovering_ms
    }

    fn is_recovery_routine(&self) -> bool {
        // A coordinator that has just lost its leader knows of no recovery yet, so only the gateway can time the outage. Its
        // clock begins with the first request for the status, so it must not delay a call for the operator.
        let problem = self.coordinator.as_ref().and_then(|it| it.problem.as_ref());
        let may_be_election = self.census().is_some()
            && !self.is_outage_long
            && self.request_for_operator.is_none()
            && !problem.is_some_and(|it| it.contains(RECOVER));
        self.recovering_ms().map_or(may_be_election, |ms| ms < ROUTINE_MS)
    }

    /// Adds the faults that the coordinators cannot see, because the services still run or their last reports have not expired.
    pub(crate) fn amend(&self, health: &mut ClusterHealth) {
        let mut reasons = self.shortcomings(Shortcoming::Disk);
        reasons.extend(self.shortcomings(Shortcoming::Damage));
        if health.healthy {
            let phrases = [AVAILABLE, LACKS_COMMITS, FEW_LOGS];
            let lacks_copy = |it: &&str| phrases.iter().any(|phrase| it.contains(phrase));
            reasons.extend(self.sentences().filter(lacks_copy));
            reasons.extend(self.unverified.as_deref());
            reasons.extend((!self.serves()).then_some("the copies cannot be verified now"));
        }

        health.reasons.extend(reasons.into_iter().map(str::to_owned));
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
        let lagging = self.sentences().filter_map(|it| it.split_once(LACKS_COMMITS));
        let stuck: Vec<ServiceRef> = lagging
            .filter(|(_, reason)| *reason != BEHIND)
            .filter_map(|(log, _)| log.parse().ok())
            .collect();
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
        let is_degraded = self.sentences().next().is_some()
            || self.unverified.is_some()
            || self.lacks_coordinator()
            || findings.iter().any(|finding| finding.kind == IMPORT_UNFENCED);
        let health = if self.is_importing() {
            "unavailable"
        } else if self.serves() {
            if is_degraded || self.has_lost_quorum() { "degraded" } else { "ready" }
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
            problems: findings.iter().map(ToString::to_string).collect(),
            findings,
            notices,
            releases: Vec::new(),
            nodes: Vec::new(),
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
        findings
            .extend(self.nodes.iter().flat_map(|it| &it.nodes).flat_map(|it| self.restarts(it)));
        // A starved node can cause any of the following.
        findings.extend(self.nodes.iter().flat_map(|it| &it.nodes).filter_map(starvation));
        findings.extend(self.unavailable_shards());
        findings.extend(self.last_copies());
        findings.extend(self.config_majority());
        findings.extend(self.recovery());
        findings.extend(self.cut_off().filter(|_| !self.has_lost_quorum()));
        findings.extend(self.damage());
        findings.extend(self.disks());
        findings
            .extend(self.shortcomings(Shortcoming::Node).into_iter().map(|it| self.impairment(it)));
        findings.extend(self.lagging_logs(&blamed));
        // An outage, a lost shard and an overload each explain slow requests.
        let is_serving = self.is_epoch_ready()
            && self.cut_off().is_none()
            && self.unavailable_shards().is_none();
        findings
            .extend(self.overload().or_else(|| self.slow_requests.clone().filter(|_| is_serving)));
        findings.extend(self.redundancy().filter(|_| !is_explained || self.lacks_space()));
        findings.extend(self.unverified.iter().map(|reason| {
            self.finding("waiting", INFO, format!("the copies are not verified yet: {reason}"))
        }));
        if self.is_epoch_ready() {
            let stalled = self.director.iter().flat_map(|director| &director.stalled);
            let problem = self.coordinator.iter().flat_map(|status| &status.problem);
            let waiting = stalled.chain(problem).map(|it| self.finding("waiting", INFO, it));
            findings
                .extend(waiting.filter(|it| !it.nodes.iter().any(|node| blamed.contains(node))));
        }
        let certificates = self.coordinator.iter().flat_map(|status| &status.warnings);
        findings.extend(certificates.map(|it| self.finding("certificate", WARNING, it)));
        let repair =
            "repair the identity provider, or replace its keys with `plinth users issuer add`";
        let issuers = self.issuers.iter();
        findings.extend(issuers.map(|it| self.finding("issuer", WARNING, it).action(repair)));
        findings.extend(self.open_gateways());
        findings.extend(self.backups.iter().cloned());
        findings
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

    /// Creates a finding about the nodes that `cause` names.
    fn finding(&self, kind: &str, severity: &str, cause: impl Into<String>) -> Finding {
        let cause = cause.into();
        let is_separator = |c: char| c.is_whitespace() || "@,;:()'".contains(c);
        let is_named = |node: &&NodeId| cause.split(is_separator).any(|word| word == node.as_str());
        let known = self.census().into_iter().flat_map(|census| &census.nodes);
        let nodes = known.filter(is_named).cloned().collect();
        let (kind, severity) = (kind.to_owned(), severity.to_owned());
        Finding { kind, severity, nodes, cause, effect: None, action: None }
    }

    /// Returns the director's shortcomings. Only these make missing copies critical, since the survey is a single sample.
    fn confirmed(&self) -> impl Iterator<Item = &str> {
        self.director.iter().flat_map(|director| &director.degraded).map(String::as_str)
    }

    fn sentences(&self) -> impl Iterator<Item = &str> {
        self.confirmed().chain(self.surveyed.iter().map(String::as_str))
    }

    fn shortcomings(&self, wanted: Shortcoming) -> Vec<&str> {
        self.sentences().filter(|sentence| Shortcoming::of(sentence) == wanted).collect()
    }

    fn unreachable(&self) -> Option<Finding> {
        let node = &self.node;
        self.coordinator.is_none().then(|| {
            let cause = format!("{node} cannot reach any coordinator");
            let finding = self.finding("coordinators_unreachable", CRITICAL, cause);
            Finding { nodes: vec![node.clone()], ..finding }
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
        let action = match census.down.as_slice() {
            [] => "run `plinth nodes` for the last exit reason, and remove its cause".to_owned(),
            [node] if census.has_quorum() => format!("start {node}"),
            nodes => format!("start {}, or repair the network", list(nodes)),
        };
        if !census.has_quorum() {
            let Census { coordinators, coordinators_up, .. } = census;
            let commits =
                if self.serves() { "the next failure will stop commits" } else { STOPPED };
            let effect = format!(
                "{commits}, because the coordinators have no majority ({coordinators_up} of {coordinators})"
            );
            let action =
                format!("{action}; if the majority is lost for good, run `plinth recover`");
            return Some(self.finding("no_quorum", CRITICAL, cause).effect(effect).action(action));
        }
        let action = action + &self.replacement(&census.down).unwrap_or_default();
        let kind = if census.down.is_empty() { "service_down" } else { "node_down" };
        let effect = self.serves().then(|| self.remaining_safety(census));
        Some(Finding { effect, ..self.finding(kind, WARNING, cause).action(action) })
    }

    /// Reports the services of a node that keep restarting. They may be running at this moment.
    fn restarts(&self, NodeReport { node, workers, .. }: &NodeReport) -> Vec<Finding> {
        let minutes = RESTART_WINDOW.as_secs() / 60;
        let findings = workers.iter().filter_map(|worker| {
            let (count, service) = (worker.restarts?, ServiceRef::new(worker.name, node.clone()));
            let reason = worker.last_exit.as_deref().unwrap_or("unknown");
            let cause = format!(
                "{service} keeps restarting: {count} exits within {minutes} minutes (the last: {reason})"
            );
            // The reason may name other nodes.
            let finding = self.finding("service_restarting", WARNING, cause);
            let finding = Finding { nodes: vec![node.clone()], ..finding };
            Some(finding.action("read its log, and remove the cause"))
        });
        findings.collect()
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
        if self.lacks_coordinator() {
            effect += &format!(" with {coordinators_up} of {coordinators} coordinators");
        }
        if write_nodes < replication {
            let noun = if *write_nodes == 1 { "node" } else { "nodes" };
            effect +=
                &format!(", but each is stored on {write_nodes} {noun} instead of {replication}");
        }
        if self.health.as_ref().is_some_and(|it| it.may_lose_for_availability == Some(0))
            || self.margin().is_some_and(|margin| margin.availability == 0)
        {
            effect += ", and another node failure can stop them";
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
        let stalled = self.director.iter().flat_map(|director| &director.stalled);
        let obstacles = stalled.chain(&coordinator.problem).chain(&self.request_for_operator);
        let leaderless =
            self.is_leaderless.then_some("no majority of the coordinators confirms a leader");
        let obstacles =
            obstacles.map(String::as_str).chain(leaderless).collect::<Vec<_>>().join("; ");
        if self.is_leaderless || !self.is_recovery_routine() && !obstacles.is_empty() {
            let mut action = "start or repair what the recovery waits for".to_owned();
            if self.is_leaderless || obstacles.contains(RECOVER) {
                action += "; if that is impossible, run `plinth recover`";
            }
            let finding = self.finding("recovery_stalled", CRITICAL, obstacles);
            return Some(finding.effect(STOPPED).action(action));
        }

        let mut action = None;
        let cause = match &coordinator.director {
            Some(director) if coordinator.ready_epoch == coordinator.epoch => {
                if let Some(problem) = coordinator.problem.as_ref().filter(|_| !coordinator.ready) {
                    format!("the coordinators cannot confirm epoch {}: {problem}", director.epoch)
                } else if self.director.is_some() {
                    format!("epoch {} is about to accept commits", director.epoch)
                } else {
                    // The coordinators replace a dead director within seconds, but not one that only this node misses.
                    action = Some(format!("if this lasts, {}", self.cut_off_advice()));
                    format!("{} does not respond", director.service)
                }
            }
            Some(director) => format!("epoch {} is starting ({})", director.epoch, director.cause),
            None => "the coordinators are appointing a director".to_owned(),
        };
        let finding = self.finding("recovering", INFO, cause);
        Some(Finding { action, ..finding.effect("commits wait for the recovery") })
    }

    fn cut_off(&self) -> Option<Finding> {
        let error = self.probe.as_ref()?.as_ref().err()?;
        let node = &self.node;
        let cause = format!("the gateway on {node} cannot read from the cluster ({error})");
        let finding = self.finding("gateway_cut_off", CRITICAL, cause);
        Some(finding.effect("requests to this gateway fail").action(self.cut_off_advice()))
    }

    fn cut_off_advice(&self) -> String {
        format!("use another gateway, and check the network of {}", self.node)
    }

    fn unavailable_shards(&self) -> Option<Finding> {
        let shards = self.shortcomings(Shortcoming::Unavailable);
        (!shards.is_empty()).then(|| {
self.finding("shard_unavailable", CRITICAL, shards.join("; "))
.effect("these keys cannot be read, and a backup cannot advance; other shards are served")
.action("start one of these storages; if all are lost for good, run `plinth shards abandon SHARD`, and then the restore command that it prints")
})
    }

    /// Reports the shards that are down to one copy.
    fn last_copies(&self) -> Option<Finding> {
        // With `replication=1` the operator has accepted that risk, even if the service shard has more copies.
        if self.census().is_some_and(|census| census.replication == 1) {
            return None;
        }
        // Every log and storage keeps the configuration, so its team never has the last copy.
        let is_last = |it: &&str| {
            it.starts_with("1 of ") && it.contains(AVAILABLE) && !it.contains(" tag 0 ")
        };
        let shards: Vec<&str> = self.confirmed().filter(is_last).collect();
        let mut cause = format!("data is at risk: only {}", shards.first()?);
        if shards.len() > 1 {
            cause += &format!(", and {} shards in all have one copy left", shards.len());
        }
        let action = format!(
            "start the missing storages, or {}; `plinth shards` lists the copies",
            self.repair_advice()
                .unwrap_or("wait for the repair, which begins after storage_lost_ms")
        );
        let finding = self.finding("data_at_risk", CRITICAL, cause);
        Some(finding.effect("one more failure can lose these keys").action(action))
    }

    /// Reports a config team that has lost its majority while the epoch continues. Only a recovery would stall on that.
    fn config_majority(&self) -> Option<Finding> {
        let sentence = self.confirmed().find(|it| it.contains(" copies of tag 0 are available"))?;
        let present: usize = sentence.split(' ').next()?.parse().ok()?;
        let absent = sentence.matches(" is not)").count();
        (absent >= present && !self.has_lost_quorum()).then(|| {
            let cause = format!("the config team has no majority: {sentence}");
            self.finding("config_team_unavailable", CRITICAL, cause)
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
        let lacking = self.shortcomings(Shortcoming::Redundancy);
        lacking.iter().any(|sentence| sentence.contains(" of free space "))
    }

    fn damage(&self) -> Option<Finding> {
        let damaged = self.shortcomings(Shortcoming::Damage);

        // A rebuild would destroy the only trace of commits that a recovery has lost, so that waits for the operator.
        if damaged.iter().any(|sentence| sentence.contains(RECOVER)) {
            let finding = self.finding("replica_damaged", CRITICAL, damaged.join("; "));
            let effect = "the cluster continues without those commits, and without that storage";
            return Some(finding.effect(effect).action("run `plinth recover`, and read its plan"));
        }

        // With several shards these may be of different teams, but the precaution does no harm.
        let may_be_all = self.census().is_some_and(|it| damaged.len() >= it.replication as usize)
            || damaged.iter().any(|it| it.ends_with("with no majority"));
        let action = if may_be_all {
            "every copy may be damaged: first take a backup, or stop the nodes and copy their data directories; then check the hardware and run `plinth check`; if no copy passes, restore from a backup"
        } else {
            "check the node's hardware, then run `plinth check`; if no other copy is left, copy the data directories, and then restore from a backup"
        };
        (!damaged.is_empty()).then(|| {
            self.finding("replica_damaged", CRITICAL, damaged.join("; "))
                .effect("the replica is rebuilt if a verified copy exists")
                .action(action)
        })
    }

    fn disks(&self) -> Option<Finding> {
        let full = self.shortcomings(Shortcoming::Disk);
        // The director tolerates one full node unless it has the only copy.
        let tolerated = usize::from(self.census().is_none_or(|census| census.replication > 1));
        let (severity, effect) = match full.len() {
            0 => return None,
            nodes if nodes > tolerated => (CRITICAL, "commits that add data are refused"),
            _ => (WARNING, "commits that add data will be refused if a second disk fills up"),
        };
        let finding = self.finding("disk_full", severity, full.join("; "));
        Some(finding.effect(effect).action("delete keys or add disk space"))
    }

    /// Reports a slow or partly connected node. The terms of its probation move from the director's sentence to the effect.
    fn impairment(&self, sentence: &str) -> Finding {
        let finding = match parse_exclusion(sentence) {
            Some((node, probation, reason)) => {
                let cause = format!("{node} is left out of commits because {reason}");
                self.finding("node_impaired", WARNING, cause).effect(format!(
                    "other nodes do its work until it is healthy again, and has stayed so for {probation}"
                ))
            }
            None => self.finding("node_impaired", WARNING, sentence),
        };
        finding.action("check the node's disk, CPU and network")
    }

    /// Reports the logs that commits continue without, except on the `blamed` nodes.
    fn lagging_logs(&self, blamed: &[NodeId]) -> Vec<Finding> {
        // The director and the survey may give different reasons for the same log.
        let mut seen = BTreeSet::new();
        let findings = self.shortcomings(Shortcoming::Log).into_iter().filter_map(|sentence| {
            let (log, reason) = sentence.split_once(LACKS_COMMITS)?;
            let node = log.parse::<ServiceRef>().ok()?.node;
            if blamed.contains(&node) || !seen.insert(log) {
                return None;
            }

            let action = if reason == BEHIND {
                format!("if this lasts, check the disk, CPU and network of {node}")
            } else {
                format!("wait for the log to be restarted or replaced; if this lasts, check the disk and network of {node}, or add a node")
            };
            let finding = Finding { nodes: vec![node], ..self.finding("log_behind", WARNING, sentence) };
            let effect = "commits continue on the other logs, but survive fewer failures";
            Some(finding.effect(effect).action(action))
        });
        findings.collect()
    }

    fn overload(&self) -> Option<Finding> {
        let rate = self.director.as_ref()?.rate.as_ref()?;
        let (limit, reason) = (rate.per_second?, rate.reason.as_ref()?);
        let finding = self.finding("overloaded", WARNING, reason);
        let effect = format!("commits are limited to {limit} per second");
        Some(finding.effect(effect).action("reduce the load, or use faster hardware"))
    }

    fn redundancy(&self) -> Option<Finding> {
        let lacking = self.shortcomings(Shortcoming::Redundancy);
        let action = match self.repair_advice() {
            Some(advice) => advice,
            None if lacking.iter().any(|sentence| sentence.contains(" is not)")) => {
                "check the storage that is named; if it is lost, start a node in another zone"
            }
            None if lacking.iter().any(|sentence| sentence.contains(FEW_LOGS)) => {
                "wait for a log to be added, once a node without one has stayed healthy for a while; if there is no such node, add one"
            }
            None => "if this persists, start a node in another zone",
        };

        // A zone is often named after its node, which is not at fault for having taken over a copy.
        let (crowded, missing): (Vec<&str>, Vec<&str>) =
            lacking.iter().copied().partition(|sentence| sentence.contains(IN_ZONE));
        let blaming = self.finding("under_replicated", WARNING, missing.join(", "));

        // Many tags share the same logs, so their sentences become one.
        let crowded: BTreeSet<String> = crowded.into_iter().filter_map(describe_crowding).collect();
        let causes: Vec<String> = missing.into_iter().map(name_tags).chain(crowded).collect();
        (!causes.is_empty()).then(|| {
            Finding { cause: causes.join(", "), ..blaming }
                .effect("the data survives fewer failures than configured")
                .action(action)
        })
    }
}

/// Returns the node, the length of its probation and the reason, if the director's sentence says that commits avoid a node.
fn parse_exclusion(sentence: &str) -> Option<(&str, &str, &str)> {
    let rest = sentence.strip_prefix("commits avoid ")?;
    let (node, rest) = rest.split_once(" until it has passed its tests for ")?;
    let (probation, reason) = rest.split_once(", because ")?;
    Some((node, probation, reason))
}

/// Rewrites a sentence such as `2 logs of tag 1 are in zone a` without its tag.
fn describe_crowding(sentence: &str) -> Option<String> {
    let (subject, zone) = sentence.split_once(IN_ZONE)?;
    let (counted, _) = subject.split_once(" of tag ")?;
    Some(format!("{counted} of the same data are in one zone ({zone})"))
}

/// Replaces the tag in a sentence about copies by the name that `plinth shards` and the console have for its data.
fn name_tags(sentence: &str) -> String {
    sentence.replace(" of tag 0 ", " of the configuration ").replace(" of tag ", " of shard ")
}

trait Advice {
    fn effect(self, effect: impl Into<String>) -> Self;
    fn action(self, action: impl Into<String>) -> Self;
}

impl Advice for Finding {
    fn effect(self, effect: impl Into<String>) -> Finding {
        Finding { effect: Some(effect.into()), ..self }
    }

    fn action(self, action: impl Into<String>) -> Finding {
        Finding { action: Some(action.into()), ..self }
    }
}

fn is_ready_phase(phase: &str) -> bool {
    phase.parse().is_ok_and(RecoveryPhase::is_ready)
}

#[cfg(test)]
mod tests;
