//! Spreads the copies of each team, and the logs, over the zones.
//!
//! Two of them share a zone if another zone was down when they were placed. A copy then moves within the epoch, but a log
//! can move only in a recovery. The epoch ends once a log stands by in the unused zone: a recovery prefers that log
//! ([`crate::recovery::recruiting`]), and a foreman that cannot create one then costs no epoch.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use plinth_api::foreman::NodeReport;
use plinth_types::{NodeId, ServiceKind, ServiceRef};
use tokio::time::Instant;

use super::change::Relocation;
use super::placement::{Need, on_same_node, spreads_better, zones_of};
use super::sites::{Sites, free_name};
use super::view::{Team, View};
use crate::config::SPREAD_AFTER;

/// Returns the copy that replaces a member on a team's most crowded node or in its most crowded zone, if another is better.
pub(super) fn copy_to_move<'t>(view: &View<'_>, team: &'t Team) -> Option<Need<'t>> {
    let zones = zones_of(view, team);
    let count = |node: &NodeId| zones.get(&view.sites.zone(node)).copied().unwrap_or(0);
    if zones.len() == team.members.len() {
        return None;
    }

    // Of two storages on one node, the one with fewer tags leaves, so that it is empty in the end.
    let member = team.members.iter().max_by_key(|member| {
        let shares_node = on_same_node(team, member).next().is_some();
        let tags = if shares_node { view.teams_of(member.store).count() } else { 0 };
        (shares_node, count(&member.service.node), Reverse(tags))
    })?;
    if !view.hosts().any(|node| spreads_better(view, team, member.store, node)) {
        return None;
    }

    let why = format!("{} shares its zone with another copy", member.service);
    Some(Need { team, replaces: Some(member), is_for_spread: true, why })
}

/// Decides when the epoch ends so that its logs are spread better.
#[derive(Default)]
pub(crate) struct LogSpread {
    /// When a better place for a log first became available.
    since: Option<Instant>,
}

impl LogSpread {
    /// Returns the next step, once a better place has been available for [`SPREAD_AFTER`].
    pub(crate) fn next(&mut self, sites: &Sites<'_>, now: Instant) -> Option<Relocation> {
        let relocation = better_log(sites);
        self.has_lasted(relocation.is_some(), now).then_some(relocation?)
    }

    /// Returns true once better logs have been possible for [`SPREAD_AFTER`] without a break.
    pub(crate) fn has_lasted(&mut self, is_possible: bool, now: Instant) -> bool {
        self.since = is_possible.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now - since >= SPREAD_AFTER)
    }

    /// Restarts the wait.
    pub(crate) fn postpone(&mut self) {
        self.since = None;
    }
}

/// Returns a log with which the next epoch's logs would be spread better. A running one is preferred to a new one.
pub(super) fn better_log(sites: &Sites<'_>) -> Option<Relocation> {
    let config = &sites.recorded.config;
    let logs = || config.layout.logs.iter().map(|log| &log.service);
    let zones = sites.count_by_zone(logs().map(|log| &log.node));
    let count = |node: &NodeId| zones.get(&sites.zone(node)).copied().unwrap_or(0);

    let better = sites.usable().filter(|report| {
        let moved = config.parameters.log_to_move(logs(), &report.node, |node| sites.zone(node));
        report.settled && moved.is_some()
    });
    let candidates = better.filter_map(|report| Some((&report.node, log_on(sites, report)?)));
    let best = candidates.min_by_key(|(node, log)| {
        let is_new = matches!(log, Relocation::Make(_));
        (count(node), sites.registry.is_nearly_full(node), is_new, *node)
    });
    best.map(|(_, log)| log)
}

/// Returns an unused log on a node, or else the name of a new one.
pub(super) fn log_on(sites: &Sites<'_>, report: &NodeReport) -> Option<Relocation> {
    if sites.unable.contains(&report.node) || sites.excluded.contains(&report.node) {
        return None;
    }
    let layout = &sites.recorded.config.layout;
    let named: BTreeSet<ServiceRef> = layout.logs.iter().map(|log| log.service.clone()).collect();

    for log in report.workers.iter().filter(|worker| worker.name.kind == ServiceKind::Log) {
        let service = ServiceRef::new(log.name, report.node.clone());
        let is_free =
            !named.contains(&service) && log.store.is_some_and(|it| !layout.names_store(it));
        if is_free && let Some(pid) = sites.usable_process(log) {
            return Some(Relocation::Ready(vec![(service, pid)]));
        }
    }

    if !report.kinds.contains(&ServiceKind::Log) {
        return None;
    }
    free_name(report, ServiceKind::Log, &named).map(Relocation::Make)
}
