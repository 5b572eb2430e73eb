//! Backpressure: relays the storages' progress to the commit proxies, which admit commits accordingly, and reports
//! whether the disks have room for more data.
//!
//! A proxy holds its response until it needs a newer report. An idle cluster is therefore polled once a second, and a
//! busy one as often as its windows require.

pub(crate) mod backlogs;
mod controller;
mod disks;
mod faults;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::commit_proxy::{
    Peer, RATE, Rate, RateAnswer, StorageProgress, StorageStage, Throttling,
};
use plinth_api::common::{DiskSpace, INFO};
use plinth_api::director::{RateStatus, ServiceDisk, StorageStanding};
use plinth_api::{Nothing, log, storage};
use plinth_system_config::StorageTeam;
use plinth_types::{ServiceRef, Tag, Version};
use tokio::time::{Instant, sleep_until};

use self::backlogs::{BacklogTrends, total_backlogs};
use self::controller::{Controller, Report, StorageLoad, Teams, Verdict};
use self::disks::{DiskLimits, SpareNode};
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::plan::Plan;
use crate::epoch::registry::WorkerStatus;

/// The time between two rounds unless a proxy asks for one.
const PERIOD: Duration = Duration::from_secs(1);
/// The period while a disk is nearly full.
const PERIOD_NEARLY_FULL: Duration = Duration::from_millis(200);
/// The bounds of the time between two rounds while a proxy asks for them. The proxies' windows allow for up to 300 ms.
const LEAST_PERIOD: Duration = Duration::from_millis(40);
const LARGE_CLUSTER_PERIOD: Duration = Duration::from_millis(250);
/// Within those bounds, the time for each storage. The rounds would otherwise saturate the director's node in a large cluster.
const PERIOD_PER_STORAGE: Duration = Duration::from_millis(5);
/// How long a round waits for the storages, unless rounds are further apart. A later response is used in the next round.
const ROUND_PATIENCE: Duration = Duration::from_millis(100);
/// How long a service may take to respond.
const CALL_LIMIT: Duration = Duration::from_secs(2);

/// The result of a call.
enum Response {
    Storage(ServiceRef, Report),
    /// The storage may be running, but did not respond in time.
    Silent(ServiceRef),
    Down(ServiceRef),
    Disk(ServiceRef, Option<DiskSpace>),
    /// A log's backlogs. They are empty if it did not respond.
    Log(ServiceRef, Vec<log::MemberBacklog>),
    Proxy(ServiceRef, Option<RateAnswer>),
}

struct Ratekeeper {
    ctx: EpochContext,
    started: Instant,
    controller: Controller,
    calls: FuturesUnordered<BoxFuture<'static, Response>>,
    /// The storages with a call in flight.
    asked: BTreeSet<ServiceRef>,
    /// The services whose free space is being asked for.
    asked_disks: BTreeSet<ServiceRef>,
    disks: BTreeMap<ServiceRef, DiskSpace>,
    disks_due: Instant,
    spare_node: SpareNode,
    /// The last report of each log, while any storage trails its team.
    backlogs: BTreeMap<ServiceRef, Vec<log::MemberBacklog>>,
    trends: BacklogTrends,
    room: DiskLimits,
    throttling: BTreeMap<ServiceRef, Throttling>,
    is_needed: bool,
    was_throttling: bool,
}

/// Runs the ratekeeper until the epoch ends.
pub(crate) fn start(ctx: &EpochContext, current: &CurrentPlan) {
    let ratekeeper = Ratekeeper {
        ctx: ctx.clone(),
        started: Instant::now(),
        controller: Controller::default(),
        calls: FuturesUnordered::new(),
        asked: BTreeSet::new(),
        asked_disks: BTreeSet::new(),
        disks: BTreeMap::new(),
        disks_due: Instant::now(),
        spare_node: SpareNode::default(),
        backlogs: BTreeMap::new(),
        trends: BacklogTrends::default(),
        room: DiskLimits::default(),
        throttling: BTreeMap::new(),
        is_needed: false,
        was_throttling: false,
    };
    drop(ctx.service.scope().spawn("rate", ratekeeper.run(current.clone())));
}

impl Ratekeeper {
    async fn run(mut self, current: CurrentPlan) {
        loop {
            let began = Instant::now();
            let plan = Arc::clone(&current.borrow());
            let period = if self.room.is_close { PERIOD_NEARLY_FULL } else { PERIOD };
            let period = self.ctx.service.runtime().until_tick(period);

            // A storage that still owes an earlier response is not waited for again.
            let overdue = self.asked.clone();
            self.ask_storages(&plan);
            if began >= self.disks_due {
                self.disks_due = began + period;
                self.ask_disks(&plan);
                self.ask_logs(&plan);
            }

            let storages = u32::try_from(self.asked.len()).unwrap_or(u32::MAX);
            let shortest =
                (PERIOD_PER_STORAGE * storages).clamp(LEAST_PERIOD, LARGE_CLUSTER_PERIOD);
            let (shortest, patience) = (shortest.min(period), shortest.max(ROUND_PATIENCE));
            while !self.asked.is_subset(&overdue) && self.receive(began + patience).await {}

            let mut teams = self.teams(&plan);
            let backlogged = self.backlogged(&plan);
            faults::on_teams(&self.ctx, &mut teams);
            let verdict = self.controller.judge(self.started.elapsed(), &teams, &backlogged);
            self.judge_disks(&plan);
            self.show(&verdict);
            self.tell_proxies(&plan, verdict.progress(), period);
            while self.receive(began + if self.is_needed { shortest } else { period }).await {}
        }
    }

    /// Records the next response. Returns false if the deadline came first.
    async fn receive(&mut self, deadline: Instant) -> bool {
        let response = tokio::select! {
            biased;
            Some(response) = self.calls.next() => response,
            () = sleep_until(deadline) => return false,
        };
        match response {
            Response::Storage(service, report) => {
                self.asked.remove(&service);
                self.controller.report(self.started.elapsed(), service, report);
            }
            Response::Silent(service) => drop(self.asked.remove(&service)),
            Response::Down(service) => {
                self.asked.remove(&service);
                self.controller.down(&service);
            }
            Response::Disk(service, disk) => {
                self.asked_disks.remove(&service);
                self.disks.remove(&service);
                self.disks.extend(disk.map(|disk| (service, disk)));
            }
            Response::Log(service, backlogs) => drop(self.backlogs.insert(service, backlogs)),
            Response::Proxy(service, answer) => {
                self.is_needed |= answer.is_some_and(|answer| answer.needs_progress);
                self.throttling.remove(&service);
                self.throttling
                    .extend(answer.and_then(|answer| Some((service, answer.throttling?))));
            }
        }
        true
    }

    /// The members of the teams, each with its tags and, if it runs, its process.
    fn storages(&self, plan: &Plan) -> Vec<(ServiceRef, Vec<Tag>, Option<Peer>)> {
        let (nodes, directory) = (self.ctx.nodes(), self.ctx.live.directory());
        let storages = plan.members().into_iter().map(|(store, service)| {
            let pid = match nodes.find(&service, store) {
                WorkerStatus::Up(pid) => Some(pid),
                // Workers outlive their foreman.
                WorkerStatus::Unknown => directory.pid_of(&service),
                WorkerStatus::Coming | WorkerStatus::Lost(_) => None,
            };
            let peer = pid.map(|pid| Peer { service: service.clone(), pid: pid.clone() });
            (service, plan.tags_held_by(store).into_iter().collect(), peer)
        });
        storages.collect()
    }

    /// Returns the teams that commits wait for. A newcomer serves no reads, and a lost shard must not stop the others.
    fn teams(&self, plan: &Plan) -> Teams {
        let members = |team: &StorageTeam<ServiceRef>| {
            team.members.iter().map(|it| it.service.clone()).collect()
        };
        let mut teams: Teams =
            plan.recorded.current_teams().map(|it| (it.tag, members(it))).collect();
        if plan.recorded.shards.is_split() {
            let is_alive = |service| self.controller.is_alive(self.started.elapsed(), service);
            let lost: Vec<Tag> = teams
                .iter()
                .filter(|(_, it)| !it.iter().any(is_alive))
                .map(|(tag, _)| *tag)
                .collect();
            teams.retain(|tag, _| *tag == Tag::SYSTEM || !lost.contains(tag));
        }
        teams
    }

    fn ask_storages(&mut self, plan: &Plan) {
        for (service, tags, peer) in self.storages(plan) {
            match peer {
                None => self.controller.down(&service),
                Some(peer) if self.asked.insert(service) => {
                    self.calls.push(ask_storage(self.ctx.clone(), peer, tags).boxed());
                }
                Some(_) => {}
            }
        }
    }

    fn ask_disks(&mut self, plan: &Plan) {
        let storages = self.storages(plan).into_iter().filter_map(|(.., peer)| peer);
        let peers: Vec<Peer> =
            storages.chain(plan.recruits.logs.iter().map(|log| log.peer.clone())).collect();
        self.disks.retain(|service, _| peers.iter().any(|peer| peer.service == *service));
        for peer in peers.into_iter().filter(|peer| self.asked_disks.insert(peer.service.clone())) {
            let ctx = self.ctx.clone();
            self.calls.push(Box::pin(async move {
                let info = ctx.call(&peer, INFO, &Nothing {}, CALL_LIMIT).await;
                Response::Disk(peer.service, info.ok().and_then(|info| info.disk))
            }));
        }
    }

    /// Asks the logs for the storages' backlogs, unless every storage keeps up.
    fn ask_logs(&mut self, plan: &Plan) {
        if self.controller.trailing(self.started.elapsed()).is_empty() {
            self.backlogs.clear();
            return;
        }
        for recruit in &plan.recruits.logs {
            let (ctx, peer) = (self.ctx.clone(), recruit.peer.clone());
            self.calls.push(Box::pin(async move {
                let status = ctx.call(&peer, log::STATUS, &Nothing {}, CALL_LIMIT).await;
                Response::Log(peer.service, status.map(|it| it.backlogs).unwrap_or_default())
            }));
        }
    }

    /// Returns the members for which the logs keep too much. Tags that a member is still copying do not count.
    fn backlogged(&mut self, plan: &Plan) -> BTreeSet<ServiceRef> {
        let is_member = |report: &&log::MemberBacklog| {
            plan.layout().team(report.tag).iter().any(|member| member.store == report.store)
        };
        let totals = total_backlogs(self.backlogs.values().flatten().filter(is_member));

        let trailing = self.controller.trailing(self.started.elapsed());
        let members = plan.members().into_iter().filter(|(_, service)| trailing.contains(service));
        let backlogs: BTreeMap<ServiceRef, u64> =
            members.filter_map(|(store, service)| Some((service, *totals.get(&store)?))).collect();
        self.trends.update(backlogs, plan.parameters().max_log_backlog_bytes)
    }

    fn judge_disks(&mut self, plan: &Plan) {
        let reported = self.disks.keys().map(|service| &service.node).collect();
        let awaited = self.asked_disks.iter().map(|service| &service.node).collect();
        let has_spare_node = self.spare_node.update(self.started.elapsed(), &reported, &awaited);

        // A cluster with three copies does not commit to one disk, so neither of its last two nodes may fill up.
        let replication = plan.parameters().replication;
        let needs_each = replication > 2 && !has_spare_node;
        let copies = if needs_each { 1 } else { replication };

        let mut next = self.room.next(&self.disks, copies);
        if plan.recorded.shards.is_split() {
            next.refuse_only_for_one_team(plan.layout(), copies);
        }
        match (&next.refusal, &self.room.refusal) {
            (Some(why), None) => tracing::error!(why, "commits that add data are refused"),
            (None, Some(_)) => tracing::info!("there is room for data again"),
            _ => {}
        }
        self.room = next;
        self.ctx.progress.show_disks(self.room.short.clone());
    }

    fn tell_proxies(&mut self, plan: &Plan, progress: Option<StorageProgress>, wait: Duration) {
        self.is_needed = false;
        let rate = Rate {
            epoch: self.ctx.epoch,
            director: self.ctx.service.pid().incarnation,
            no_room: self.room.refusal.clone(),
            progress,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
        };
        for proxy in plan.recruits.commit_proxies.iter().cloned() {
            let (ctx, rate) = (self.ctx.clone(), rate.clone());
            self.calls.push(Box::pin(async move {
                // A proxy that does not respond ends the epoch through its monitor.
                let answer = ctx.call(&proxy, RATE, &rate, wait + CALL_LIMIT).await;
                Response::Proxy(proxy.service, answer.ok())
            }));
        }
    }

    fn show(&mut self, verdict: &Verdict) {
        let cause = self.throttling.values().next().and_then(|it| cause(verdict, it.stage));
        match &cause {
            Some((_, why)) if !self.was_throttling => {
                tracing::warn!(why, "commits are being slowed down")
            }
            None if self.was_throttling => tracing::info!("commits are no longer slowed down"),
            _ => {}
        }
        self.was_throttling = cause.is_some();
        let standing = |(service, load): (&ServiceRef, &StorageLoad)| StorageStanding {
            service: service.clone(),
            lag_ms: u64::try_from(load.lag.as_millis()).unwrap_or(u64::MAX),
            queue_bytes: load.queue_bytes,
            heeded: load.is_heeded,
        };
        let fullest = self.disks.iter().min_by_key(|(_, disk)| disk.free_bytes);
        let fullest_disk = fullest.map(|(service, disk)| ServiceDisk {
            service: service.clone(),
            free_bytes: disk.free_bytes,
            total_bytes: disk.total_bytes,
        });
        let per_second = self.throttling.values().map(|it| it.per_second).sum();
        self.ctx.progress.rate(RateStatus {
            per_second: cause.is_some().then_some(per_second),
            limited_by: cause.as_ref().map(|(service, _)| service.clone()),
            reason: cause.map(|(_, why)| why),
            storages: verdict
                .loads
                .iter()
                .filter(|(_, load)| !load.is_silent)
                .map(standing)
                .collect(),
            fullest_disk,
        });
    }
}

async fn ask_storage(ctx: EpochContext, peer: Peer, held: Vec<Tag>) -> Response {
    let status = match ctx.call(&peer, storage::STATUS, &Nothing {}, CALL_LIMIT).await {
        Ok(status) if status.epoch == ctx.epoch => status,
        Err(error) if error.is_late() => return Response::Silent(peer.service),
        Ok(_) | Err(_) => return Response::Down(peer.service),
    };
    let is_followed = |tag: &Tag| held.contains(tag) && !status.released.contains(tag);
    let tags = || status.tags.iter().filter(|tag| is_followed(&tag.tag));
    let report = Report {
        tags: tags().map(|tag| (tag.tag, progress(tag))).collect(),
        committed: tags().map(|tag| tag.known_committed).max().unwrap_or_default(),
        queue_bytes: status.queue_bytes,
        is_full: status.is_full,
    };
    Response::Storage(peer.service, report)
}

/// An idle tag has applied every commit, although it has not heard of the latest versions.
fn progress(tag: &storage::TagStatus) -> StorageProgress {
    let applied = if tag.is_idle { Version(u64::MAX) } else { tag.version };
    let durable = tag.durable.max(tag.flushed);
    StorageProgress { applied, durable: if durable >= tag.version { applied } else { durable } }
}

/// Returns the storage that commits wait for at a stage, and a sentence about it.
fn cause(verdict: &Verdict, stage: StorageStage) -> Option<(ServiceRef, String)> {
    if let Some(service) = &verdict.overdue {
        let why = format!("{service} is far behind the others, and the logs keep too much for it");
        return Some((service.clone(), why));
    }

    let (limit, doing) = match stage {
        StorageStage::Apply => (&verdict.applied, "apply commits"),
        StorageStage::Flush => (&verdict.durable, "write commits to disk"),
    };
    let (_, service) = limit.as_ref()?;
    let why = match verdict.loads.get(service) {
        None => format!("{service} is down, and no other storage has its data"),
        Some(load) if load.is_silent => format!("{service} is not responding"),
        Some(load) if load.lag.as_millis() < 100 => format!("{service} cannot {doing} any faster"),
        Some(load) => format!(
            "{service} cannot {doing} any faster, and is {:.1} s behind",
            load.lag.as_secs_f64()
        ),
    };
    Some((service.clone(), why))
}
