//! Moves everything off the nodes that are being drained.
//!
//! Copies move first, within the epoch, because a recovery would interrupt them. The other services can move only in a
//! recovery. The epoch ends once a replacement for each of them stands by on another node: a recovery prefers such workers
//! ([`crate::recovery::recruiting`]), and a foreman that cannot create one then costs no epoch.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::foreman::{NodeReport, WorkerState};
use plinth_types::{NodeId, Pid, ServiceKind, ServiceRef};
use tokio::time::Instant;

use super::change::Relocation;
use super::placement::Need;
use super::sites::{Sites, free_name};
use super::view::{Team, View};
use crate::config::SPREAD_AFTER;

/// Returns the copy that replaces a team's draining member.
pub(super) fn copy_to_move<'t>(view: &View<'_>, team: &'t Team) -> Option<Need<'t>> {
    let member = team.members.iter().find(|it| !view.sites.is_usable(&it.service.node))?;
    let why = format!("{} is being drained", member.service.node);
    Some(Need { team, replaces: Some(member), is_for_spread: false, why })
}

/// Decides when the epoch ends so that its services leave the draining nodes.
#[derive(Default)]
pub(crate) struct Drain {
    /// When the services first could have moved.
    since: Option<Instant>,
}

impl Drain {
    /// Returns the next step. Replacements are created at once, but the epoch ends only after [`SPREAD_AFTER`], so that
    /// attempts are spaced out if the next epoch is on a draining node again.
    pub(crate) fn next(
        &mut self,
        view: &View<'_>,
        director: &ServiceRef,
        now: Instant,
    ) -> Option<Relocation> {
        let Some(relocation) = relocation(view, director) else {
            self.postpone();
            return None;
        };
        let is_due = now - *self.since.get_or_insert(now) >= SPREAD_AFTER;
        (is_due || matches!(relocation, Relocation::Make(_))).then_some(relocation)
    }

    /// Restarts the wait.
    pub(crate) fn postpone(&mut self) {
        self.since = None;
    }
}

/// Returns the next step for the epoch's services on draining nodes. Returns `None` if there are none, if copies must move
/// first, or if no other node can take them.
pub(super) fn relocation(view: &View<'_>, director: &ServiceRef) -> Option<Relocation> {
    let sites = &view.sites;
    let has_draining_member = view.members().values().any(|it| !sites.is_usable(&it.node));
    if has_draining_member || !view.joining().is_empty() {
        return None;
    }

    let mut displaced: BTreeMap<ServiceKind, usize> = BTreeMap::new();
    for (kind, service) in view.recorded.config.layout.services() {
        let is_in_epoch = !matches!(kind, ServiceKind::Storage | ServiceKind::Director);
        if is_in_epoch && !sites.is_usable(&service.node) {
            *displaced.entry(kind).or_default() += 1;
        }
    }
    if displaced.contains_key(&ServiceKind::Log) && !has_nodes_for_logs(sites) {
        return None;
    }

    let mut replacements = Vec::new();
    for (kind, count) in displaced {
        let available = standbys(sites, kind);
        if available.len() < count {
            return new_worker(sites, kind).map(Relocation::Make);
        }
        replacements.extend(available.into_iter().take(count));
    }

    // Without another director, the next one would be on a draining node again.
    if !sites.is_usable(&director.node) {
        replacements.extend(standbys(sites, ServiceKind::Director).into_iter().next());
    }
    (!replacements.is_empty()).then_some(Relocation::Ready(replacements))
}

/// Returns the unused workers of a kind on usable nodes, those in the least crowded zones first. Workers on excluded nodes do
/// not count: a recovery would prefer the draining node to them, and the epoch would end again and again.
fn standbys(sites: &Sites<'_>, kind: ServiceKind) -> Vec<(ServiceRef, Pid)> {
    let (layout, named) = (&sites.recorded.config.layout, in_layout(sites, kind));
    let mut found = Vec::new();
    for report in sites.usable().filter(|report| !sites.excluded.contains(&report.node)) {
        for worker in &report.workers {
            let service = ServiceRef::new(worker.name, report.node.clone());
            let is_free = worker.name.kind == kind
                && !named.contains(&service)
                && (worker.store.is_some() || !kind.is_durable())
                && worker.store.is_none_or(|store| !layout.names_store(store));
            if is_free && let Some(pid) = sites.usable_process(worker) {
                found.push((service, pid));
            }
        }
    }

    let crowd = crowd(sites, kind);
    found.sort_by_key(|(service, _)| (crowd.get(&service.node).copied(), service.clone()));
    found
}

/// Returns the name of a new worker in the least crowded zone. If no foreman there can create it now, waiting is better
/// than crowding another zone.
fn new_worker(sites: &Sites<'_>, kind: ServiceKind) -> Option<ServiceRef> {
    let crowd = crowd(sites, kind);
    let capable = || sites.usable().filter(|report| report.kinds.contains(&kind));
    let least = capable().map(|report| crowd.get(&report.node)).min()?;

    let candidates = capable().filter(|report| {
        let is_able =
            !sites.unable.contains(&report.node) && !sites.excluded.contains(&report.node);
        report.settled && is_able && crowd.get(&report.node) == least
    });
    let workers =
        |report: &NodeReport| report.workers.iter().filter(|it| it.name.kind == kind).count();
    let best = candidates.min_by_key(|report| (workers(report), &report.node))?;
    free_name(best, kind, &in_layout(sites, kind))
}

/// Returns true if each copy of a tag can have a usable node for its log. Otherwise a recovery keeps the draining logs.
fn has_nodes_for_logs(sites: &Sites<'_>) -> bool {
    let can_have_log = |report: &&NodeReport| {
        let mut logs = report.workers.iter().filter(|it| it.name.kind == ServiceKind::Log);
        report.kinds.contains(&ServiceKind::Log)
            || logs.any(|log| log.state == WorkerState::Up && log.store.is_some())
    };
    let copies = sites.recorded.config.parameters.replication;
    sites.usable().filter(can_have_log).count() >= usize::try_from(copies).unwrap_or(usize::MAX)
}

fn in_layout(sites: &Sites<'_>, kind: ServiceKind) -> BTreeSet<ServiceRef> {
    let named = sites.recorded.config.layout.services();
    named.filter(|(of, _)| *of == kind).map(|(_, service)| service.clone()).collect()
}

/// Returns, for each usable node, the number of the layout's services of a kind that will stay in its zone.
fn crowd(sites: &Sites<'_>, kind: ServiceKind) -> BTreeMap<NodeId, usize> {
    let named = in_layout(sites, kind);
    let staying = named.iter().map(|service| &service.node).filter(|node| sites.is_usable(node));
    let zones = sites.count_by_zone(staying);
    let count = |report: &NodeReport| zones.get(&report.zone).copied().unwrap_or(0);
    sites.usable().map(|report| (report.node.clone(), count(report))).collect()
}
