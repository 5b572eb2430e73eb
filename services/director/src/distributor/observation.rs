//! Asks the storages and logs for their state, and keeps a history of their reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::check::CheckStatus;
use plinth_api::commit_proxy::Peer;
use plinth_api::director::CopyProgress;
use plinth_api::foreman::WorkerState;
use plinth_api::shortcomings::Shortcoming;
use plinth_api::storage::{self, Status};
use plinth_api::{Nothing, log};
use plinth_system_config::Layout;
use plinth_types::{Incarnation, NodeId, Pid, ServiceKind, ServiceRef, StoreId, Tag, Version};
use tokio::time::Instant;

use super::activity::{Activity, probably_slow, silent_majorities};
use super::foremen::Foremen;
use super::meter::Meter;
use super::teams::log_repair::{LogTracker, LogTroubles};
use super::teams::{CopyTracker, MoveTracker, Sites, Sizes, View, faults};
use crate::config::{HEAVY_BACKLOG_BYTES, MAX_MERGED_BYTES, PROBE_LIMIT, STEADY_AFTER};
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::plan::Plan;
use crate::epoch::registry::{Registry, WorkerStatus};
use crate::ratekeeper::backlogs::{backlogs_by_tag, total_backlogs};

/// Storages that are probably only slow take this many times `storage_lost_ms` to count as lost. The wait is finite
/// because the remaining copy needs new replicas if they really are lost.
const SILENT_MAJORITY_FACTOR: u32 = 10;

/// Observes the storages and logs, and keeps what only a series of observations can show.
#[derive(Default)]
pub(super) struct Observer {
    /// The time at which each storage of the layout stopped responding or began to crash repeatedly.
    gone: BTreeMap<StoreId, Instant>,
    /// Each storage's latest process, and the time at which it first responded.
    lives: BTreeMap<StoreId, (Incarnation, Instant)>,
    /// The time since which each node has reported without a break.
    present: BTreeMap<NodeId, Instant>,
    pub(super) copies: CopyTracker,
    moves: MoveTracker,
    logs: LogTracker,
    /// [`View::retained`] as of earlier observations. The logs' reports of the current one are newer than the storages'
    /// statuses, and could make a newcomer look behind.
    retained: BTreeMap<(StoreId, Tag), Version>,
    activity: Activity,
    meter: Meter,
    last_look: Option<Instant>,
    /// The problems of the previous observation.
    problems: Vec<Shortcoming>,
}

/// The state of the storages and logs at one moment.
pub(super) struct Observation {
    pub(super) plan: Arc<Plan>,
    pub(super) nodes: Arc<Registry>,
    pub(super) storages: BTreeMap<StoreId, Peer>,
    sizes: Sizes,
    statuses: BTreeMap<StoreId, Status>,
    gone: BTreeMap<StoreId, Duration>,
    whole: BTreeMap<StoreId, Duration>,
    stalled: BTreeMap<StoreId, Duration>,
    blocked: BTreeMap<Tag, Duration>,
    outrun: BTreeSet<StoreId>,
    backlogs: BTreeMap<StoreId, u64>,
    batches: BTreeMap<StoreId, u64>,
    retained: BTreeMap<(StoreId, Tag), Version>,
    busy: BTreeSet<StoreId>,
    stuck: BTreeSet<(StoreId, Tag)>,
    check: CheckStatus,
    /// Bytes in the fullest log, if any log responded.
    held: Option<u64>,
    /// Empty if commits wait for all logs.
    pub(super) log_troubles: LogTroubles,
    pub(super) unable: BTreeSet<NodeId>,
    excluded: BTreeSet<NodeId>,
    unfit: BTreeSet<NodeId>,
    damaged: BTreeSet<Incarnation>,
}

impl Observation {
    pub(super) fn view(&self) -> View<'_> {
        View {
            recorded: &self.plan.recorded,
            team_changes: &self.plan.team_changes,
            sites: Sites {
                recorded: &self.plan.recorded,
                registry: &self.nodes,
                statuses: &self.statuses,
                unable: &self.unable,
                excluded: &self.excluded,
                unfit: &self.unfit,
                damaged: &self.damaged,
            },
            statuses: &self.statuses,
            gone: &self.gone,
            whole: &self.whole,
            stalled: &self.stalled,
            blocked: &self.blocked,
            outrun: &self.outrun,
            backlogs: &self.backlogs,
            batches: &self.batches,
            retained: &self.retained,
            busy: &self.busy,
            stuck: &self.stuck,
            check: &self.check,
            sizes: &self.sizes,
        }
    }

    /// Returns true if the logs hold little data. A new log must copy that data before the next epoch can begin, so an
    /// epoch is otherwise not ended for the sake of placement.
    pub(super) fn has_light_logs(&self) -> bool {
        self.held.is_some_and(|bytes| bytes < HEAVY_BACKLOG_BYTES)
    }

    /// Returns true if the layout has more logs than the parameter asks for, and a recovery would merge them. The margin
    /// keeps a little growth from cancelling that.
    pub(super) fn can_drop_logs(&self) -> bool {
        self.plan.layout().logs.len() > self.plan.parameters().logs as usize
            && self.held.is_some_and(|bytes| bytes < MAX_MERGED_BYTES / 2)
    }
}

impl Observer {
    /// Collects the status of every storage and log.
    pub(super) async fn observe(
        &mut self,
        ctx: &EpochContext,
        current: &CurrentPlan,
        foremen: &Foremen,
    ) -> Observation {
        let plan = Arc::clone(&current.borrow());
        let nodes = ctx.nodes();
        let storages = find_storages(ctx, &plan, &nodes);
        let mut statuses = probe_storages(ctx, &storages).await;
        let silent = storages.keys().filter(|store| !statuses.contains_key(store));
        ctx.silent_storages.send_replace(silent.copied().collect());
        let logs = probe_logs(ctx, &plan).await;
        let (named, now) = (plan.storages(), Instant::now());
        let mut log_troubles = self.logs.note(&plan.recruits.logs, &logs, &nodes, now);
        log_troubles.retain(|_, _| plan.layout().majority);
        let responding = plan.recruits.logs.iter().zip(&logs).filter(|(_, it)| it.is_some());
        let responding_logs: Vec<Peer> = responding.map(|(log, _)| log.peer.clone()).collect();
        let LogBacklogs { reports, by_tag, backlogs, retained, held } = log_backlogs(&plan, logs);

        // A storage that pops from the logs is alive, even if it is too busy to respond.
        let popping = self.activity.record(&reports, now);
        let alive =
            storages.iter().filter(|(it, _)| statuses.contains_key(it) || popping.contains(it));
        let alive: BTreeMap<StoreId, Incarnation> =
            alive.map(|(store, peer)| (*store, peer.pid.incarnation)).collect();

        // If most of a team is silent, the cause is more likely overload than the loss of them all.
        let is_silent = |store: &StoreId| !statuses.contains_key(store);
        let is_running = |store: &StoreId| {
            named.get(store).is_some_and(|it| matches!(nodes.find(it, *store), WorkerStatus::Up(_)))
        };
        let mut busy = silent_majorities(&plan.layout().storage_teams, is_silent);
        let is_cluster_silent = named.keys().filter(|it| is_silent(it)).count() > named.len() / 2;
        self.discount_silence(&probably_slow(&busy, is_running, is_cluster_silent), now);
        let max_backlog = plan.parameters().max_log_backlog_bytes;
        busy.extend(self.activity.progressing(&reports, max_backlog, now));

        // A retired storage is no candidate, even once it is empty.
        statuses.retain(|store, status| {
            !foremen.has_retired(*store) || named.contains_key(store) || !status.tags.is_empty()
        });
        let mut unable = foremen.unable(now);
        unable.extend(ctx.health.impaired());
        unable.extend(ctx.nodes().nodes().filter(|it| it.stopping).map(|it| it.node.clone()));

        let mut gone = self.note_gone(&named, &alive, now);
        self.excuse_returned(&mut gone, &named, &nodes, now);

        let mut observed = Observation {
            gone,
            retained: self.note_retained(&joining_tags(plan.layout()), retained),
            unfit: self.copies.unfit(now),
            damaged: foremen.damaged().clone(),
            check: ctx.check.current().unwrap_or_default(),
            sizes: self.meter.sizes(),
            whole: BTreeMap::new(),
            stalled: BTreeMap::new(),
            blocked: BTreeMap::new(),
            outrun: BTreeSet::new(),
            plan,
            nodes,
            storages,
            statuses,
            backlogs,
            batches: max_batches(&reports),
            busy,
            stuck: self.activity.stuck(&reports, now),
            held,
            log_troubles,
            unable,
            excluded: ctx.health.excluded(),
        };

        // These facts are derived from the others.
        observed.whole = self.copies.note_whole(&observed.view(), now);
        observed.stalled = self.copies.note_progress(&observed.view(), now);
        observed.blocked = self.moves.note(&observed.view(), now);
        observed.outrun = self.copies.note_backlogs(&observed.view(), &by_tag);
        self.meter.refresh(ctx, &observed.view(), &observed.storages, &responding_logs).await;
        observed.sizes = self.meter.sizes();
        observed
    }

    /// Records what the logs retain for newcomers, and returns what was known before. An entry stays valid until the
    /// newcomer leaves, and the distributor looks at the storages between any two changes of a team.
    fn note_retained(
        &mut self,
        joining: &BTreeSet<(StoreId, Tag)>,
        reported: BTreeMap<(StoreId, Tag), Version>,
    ) -> BTreeMap<(StoreId, Tag), Version> {
        self.retained.retain(|copy, _| joining.contains(copy));
        let known = self.retained.clone();
        self.retained.extend(reported);
        known
    }

    /// Discounts most of the time since the previous look from the silence of these storages.
    fn discount_silence(&mut self, stores: &BTreeSet<StoreId>, now: Instant) {
        let elapsed = now - self.last_look.replace(now).unwrap_or(now);
        for (_, since) in self.gone.iter_mut().filter(|(store, _)| stores.contains(store)) {
            *since += elapsed - elapsed / SILENT_MAJORITY_FACTOR;
        }
    }

    /// Returns how long each silent storage has been gone. A storage that exits soon after each start counts as gone since
    /// its first exit.
    fn note_gone(
        &mut self,
        named: &BTreeMap<StoreId, ServiceRef>,
        answering: &BTreeMap<StoreId, Incarnation>,
        now: Instant,
    ) -> BTreeMap<StoreId, Duration> {
        self.gone.retain(|store, _| named.contains_key(store));
        self.lives.retain(|store, _| named.contains_key(store));
        for store in named.keys() {
            let Some(process) = answering.get(store) else {
                self.gone.entry(*store).or_insert(now);
                continue;
            };
            let life = self.lives.entry(*store).or_insert((*process, now));
            if life.0 != *process {
                *life = (*process, now);
                self.gone.entry(*store).or_insert(now);
            }
            if now - life.1 >= STEADY_AFTER {
                self.gone.remove(store);
            }
        }
        let silent = self.gone.iter().filter(|(store, _)| !answering.contains_key(store));
        silent.map(|(store, since)| (*store, now - *since)).collect()
    }

    /// Counts a storage's silence only from the return of its node. It needs time to open its store after a reboot, and would
    /// otherwise be replaced there at once.
    fn excuse_returned(
        &mut self,
        gone: &mut BTreeMap<StoreId, Duration>,
        named: &BTreeMap<StoreId, ServiceRef>,
        nodes: &Registry,
        now: Instant,
    ) {
        self.present.retain(|node, _| nodes.node(node).is_some());
        for report in nodes.nodes() {
            self.present.entry(report.node.clone()).or_insert(now);
        }

        for (store, silence) in gone {
            if let Some(since) = named.get(store).and_then(|it| self.present.get(&it.node)) {
                *silence = (*silence).min(now - *since);
            }
        }
    }

    /// Returns the problems that the previous observation had too, so that one slow response is not reported.
    pub(super) fn lasting(&mut self, problems: Vec<Shortcoming>) -> Vec<Shortcoming> {
        let lasting = problems.iter().filter(|it| self.problems.contains(it)).cloned().collect();
        self.problems = problems;
        lasting
    }
}

/// Returns the status of each storage that responds.
async fn probe_storages(
    ctx: &EpochContext,
    storages: &BTreeMap<StoreId, Peer>,
) -> BTreeMap<StoreId, Status> {
    let asked = storages.iter().map(|(&store, peer)| async move {
        let status = ctx.call(peer, storage::STATUS, &Nothing {}, PROBE_LIMIT).await;
        let mut status = status.ok().filter(|status| status.store == store)?;
        faults::on_status(ctx.service.runtime(), &mut status);
        Some((store, status))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Returns the process of every storage that may be running, in the layout or not.
fn find_storages(ctx: &EpochContext, plan: &Plan, nodes: &Registry) -> BTreeMap<StoreId, Peer> {
    let up = storages_up(nodes).into_iter();
    let mut storages: BTreeMap<StoreId, Peer> =
        up.map(|(service, store, pid)| (store, Peer { service, pid })).collect();
    // Workers outlive their foreman, so keep those of silent nodes.
    let directory = ctx.live.directory();
    for (store, service) in plan.storages() {
        if let Some(pid) = directory.pid_of(&service) {
            storages.entry(store).or_insert_with(|| Peer { service, pid: pid.clone() });
        }
    }
    storages
}

fn joining_tags(layout: &Layout<ServiceRef>) -> BTreeSet<(StoreId, Tag)> {
    let teams = layout.storage_teams.iter();
    teams.flat_map(|team| team.joining.iter().map(|newcomer| (newcomer.store, team.tag))).collect()
}

/// The data that the logs keep for storages.
struct LogBacklogs {
    reports: Vec<log::MemberBacklog>,
    /// The backlog of each copy in bytes, including those that members are still taking.
    by_tag: BTreeMap<(StoreId, Tag), u64>,
    /// Each storage's backlog over all its tags, in bytes.
    backlogs: BTreeMap<StoreId, u64>,
    /// See [`View::retained`].
    retained: BTreeMap<(StoreId, Tag), Version>,
    /// Bytes in the fullest log.
    held: Option<u64>,
}

/// Returns the status of each log that responds, in the order of the layout.
async fn probe_logs(ctx: &EpochContext, plan: &Plan) -> Vec<Option<log::Status>> {
    let asked = plan.recruits.logs.iter().map(|log| async move {
        if ctx.failed_logs.contains(&log.peer.service) {
            return None;
        }
        ctx.call(&log.peer, log::STATUS, &Nothing {}, PROBE_LIMIT).await.ok()
    });
    join_all(asked).await
}

fn log_backlogs(plan: &Plan, statuses: Vec<Option<log::Status>>) -> LogBacklogs {
    let statuses: Vec<log::Status> = statuses.into_iter().flatten().collect();
    let held = statuses.iter().map(|status| log::bytes_of(&status.tags)).max();
    let mut reports: Vec<_> = statuses.into_iter().flat_map(|status| status.backlogs).collect();
    let retained = retained_for_newcomers(plan.layout(), &reports);
    let by_tag = backlogs_by_tag(&reports);

    // A member is not behind in a shard that it is copying, or that it has left without a log knowing that yet.
    let members = plan.members();
    reports.retain(|report| {
        let mut team = plan.layout().team(report.tag).iter();
        !members.contains_key(&report.store) || team.any(|member| member.store == report.store)
    });
    LogBacklogs { backlogs: total_backlogs(&reports), reports, by_tag, retained, held }
}

/// Returns the most batches that any log keeps for each storage. Its tags share batches, so their numbers are not added.
fn max_batches(reports: &[log::MemberBacklog]) -> BTreeMap<StoreId, u64> {
    let mut batches: BTreeMap<StoreId, u64> = BTreeMap::new();
    for report in reports {
        let largest = batches.entry(report.store).or_default();
        *largest = report.batches.max(*largest);
    }
    batches
}

/// Returns the version after which the logs keep each newcomer's tag for it. A newcomer is left out unless every log of
/// the tag has reported it: a silent log may have dropped more, and may be the one that survives the next recovery.
fn retained_for_newcomers(
    layout: &Layout<ServiceRef>,
    reports: &[log::MemberBacklog],
) -> BTreeMap<(StoreId, Tag), Version> {
    let retained = |(store, tag): (StoreId, Tag)| {
        let own = reports.iter().filter(|it| it.store == store && it.tag == tag);
        let logs = layout.logs.iter().filter(|log| log.tags.contains(&tag));
        let popped = own.clone().map(|it| it.popped).max()?;
        (own.count() >= logs.count()).then_some(((store, tag), popped))
    };
    joining_tags(layout).into_iter().filter_map(retained).collect()
}

fn storages_up(nodes: &Registry) -> Vec<(ServiceRef, StoreId, Pid)> {
    let mut storages = Vec::new();
    for report in nodes.nodes() {
        let workers = report.workers.iter().filter(|worker| {
            worker.name.kind == ServiceKind::Storage && worker.state == WorkerState::Up
        });
        for worker in workers {
            if let (Some(store), Some(pid)) = (worker.store, worker.pid.clone()) {
                storages.push((ServiceRef::new(worker.name, report.node.clone()), store, pid));
            }
        }
    }
    storages
}

/// Returns the progress of each copy.
pub(super) fn copies(observed: &Observation) -> Vec<CopyProgress> {
    let mut copies = Vec::new();
    let (named, view) = (observed.plan.storages(), observed.view());
    for team in &observed.plan.layout().storage_teams {
        for newcomer in &team.joining {
            let tag = view.status(newcomer.store, team.tag);
            let copying = tag.and_then(|tag| tag.copying).unwrap_or_default();
            let state = match tag.map(|tag| tag.copying) {
                None => "waiting",
                Some(None) => "whole",
                Some(Some(copying)) if copying.catching_up => "catching_up",
                Some(Some(_)) => "copying",
            };
            copies.push(CopyProgress {
                tag: team.tag,
                service: newcomer.service.clone(),
                store: newcomer.store,
                replaces: newcomer.replaces.and_then(|store| named.get(&store).cloned()),
                keys: copying.keys,
                bytes: copying.bytes,
                backlog_bytes: observed.backlogs.get(&newcomer.store).copied().unwrap_or(0),
                state: state.to_owned(),
            });
        }
    }
    copies
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::service;

    #[test]
    fn silence_counts_for_a_tenth_while_most_of_the_team_is_silent() {
        let teams = crate::samples::recorded().config.layout.storage_teams;
        let named = BTreeMap::from([(StoreId(13), service("storage-1@node-3"))]);
        let (mut history, start) = (Observer::default(), Instant::now());
        let mut gone = |second, silent: &[u128]| {
            let now = start + Duration::from_secs(second);
            history.discount_silence(
                &silent_majorities(&teams, |store| silent.contains(&store.0)),
                now,
            );
            history.note_gone(&named, &BTreeMap::new(), now)[&StoreId(13)].as_secs()
        };
        assert_eq!([gone(0, &[12, 13]), gone(100, &[12, 13]), gone(105, &[13])], [0, 10, 15]);
    }

    #[test]
    fn a_storage_gets_time_to_start_when_its_node_returns() {
        let named = BTreeMap::from([(StoreId(13), service("storage-1@node-3"))]);
        let (mut observer, start) = (Observer::default(), Instant::now());
        let mut gone = |second, is_present: bool| {
            let now = start + Duration::from_secs(second);
            let report = is_present.then(|| crate::samples::node("node-3", "c", &[]));
            let nodes = Registry::new(Vec::from_iter(report));
            let mut gone = observer.note_gone(&named, &BTreeMap::new(), now);
            observer.excuse_returned(&mut gone, &named, &nodes, now);
            gone[&StoreId(13)].as_secs()
        };

        assert_eq!([gone(0, true), gone(90, false), gone(91, true), gone(95, true)], [0, 90, 0, 4]);
        assert_eq!(gone(99, false), 99, "a node that comes and goes excuses nothing");
    }

    #[test]
    fn a_newcomer_is_confirmed_by_every_log_and_only_while_it_joins() {
        let mut layout = crate::samples::recorded().config.layout;
        let (store, tag, service) = (StoreId(14), Tag(1), service("storage-1@node-4"));
        let newcomer = plinth_system_config::JoiningMember { store, service, replaces: None };
        layout.storage_teams[1].joining.push(newcomer);
        let reports = [5, 7, 6].map(|it| log::MemberBacklog {
            tag,
            store,
            popped: Version(it),
            bytes: 0,
            batches: 0,
        });
        assert!(retained_for_newcomers(&layout, &reports[..2]).is_empty());
        let retained = retained_for_newcomers(&layout, &reports);
        assert_eq!(retained, [((store, tag), Version(7))].into());

        let (mut history, joining) = (Observer::default(), joining_tags(&layout));
        assert!(history.note_retained(&joining, retained.clone()).is_empty());
        assert_eq!(history.note_retained(&joining, BTreeMap::new()), retained);
        // The copy is cancelled and begun again.
        assert!(history.note_retained(&BTreeSet::new(), BTreeMap::new()).is_empty());
        assert!(history.note_retained(&joining, retained).is_empty());
    }

    /// Such a storage nearly always responds, but is unusable.
    #[test]
    fn a_storage_that_ends_again_and_again_has_been_gone_since_it_ended_first() {
        let (store, mut history, began) = (StoreId(1), Observer::default(), Instant::now());
        let named = BTreeMap::from([(store, service("storage-1@node-1"))]);
        let mut gone = |second: u64, process: Option<u64>| {
            let answering = process.map(|process| (store, Incarnation(process)));
            let now = began + Duration::from_secs(second);
            let gone = history.note_gone(&named, &answering.into_iter().collect(), now);
            gone.get(&store).map(Duration::as_secs)
        };
        assert_eq!(gone(0, Some(1)), None);
        // One that was only slow is not on its way out.
        assert_eq!((gone(20, None), gone(21, Some(1)), gone(25, None)), (Some(0), None, Some(0)));
        assert_eq!((gone(26, Some(1)), gone(30, None)), (None, Some(0)));
        // It has ended, and ends again.
        for second in 31..60 {
            assert_eq!(gone(second, Some(second)), None);
        }
        assert_eq!(gone(60, None), Some(30));
        // It has come back for good.
        assert_eq!(
            (gone(61, Some(100)), gone(71, Some(100)), gone(72, None)),
            (None, None, Some(0))
        );
    }
}
