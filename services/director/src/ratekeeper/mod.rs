//! Backpressure: how many transactions may begin, and whether they may add data. Storages and logs tell how
//! they stand, the controller judges, and the commit proxies apply it. Status shows what limits.

mod controller;
mod disks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::commit_proxy::{RATE, Rate};
use plinth_api::common::{DiskSpace, INFO};
use plinth_api::director::{RateStatus, ServiceDisk, StorageStanding};
use plinth_api::{Nothing, commit_proxy::Peer, log, storage};
use plinth_types::ServiceRef;
use tokio::time::{Instant, sleep};

use self::controller::{Controller, LogSeen, Look, StorageSeen, Verdict};
use self::disks::DiskLimits;
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::plan::Plan;
use crate::epoch::registry::WorkerStatus;

/// Between two looks while everybody keeps up.
const CALM: Duration = Duration::from_secs(1);
/// The same while somebody lags.
const BUSY: Duration = Duration::from_millis(200);
/// How long a service may take to report its status. A slower one is ignored.
const LOOK_LIMIT: Duration = Duration::from_millis(500);

/// Governs the rate until the epoch ends.
pub(crate) fn start(ctx: &EpochContext, current: &CurrentPlan) {
    let governing = govern(ctx.clone(), current.clone());
    drop(ctx.service.scope().spawn("rate", governing));
}

async fn govern(ctx: EpochContext, current: CurrentPlan) {
    let started = Instant::now();
    let mut controller = Controller::default();
    let mut told: Option<u64> = None;
    let mut room = DiskLimits::default();
    loop {
        sleep(if controller.is_calm() && !room.is_close { CALM } else { BUSY }).await;
        // A storage that is still joining a team serves no reads, and does not limit the rate.
        let plan = Arc::clone(&current.borrow());
        let (storages, logs, disks, begun) = tokio::join!(
            look_at_storages(&ctx, &plan),
            look_at_logs(&ctx, &plan),
            look_at_disks(&ctx, &plan),
            tell(&ctx, &plan, told, &room)
        );
        let at = started.elapsed();
        let verdict = controller.look(&Look { at, begun, storages, logs });
        show(&ctx, &verdict, &disks);
        let next = room.next(&disks, plan.parameters().replication);
        let has_changed = next.refusal.is_some() != room.refusal.is_some();
        room = next;
        ctx.progress.show_disks(room.short.clone());
        if has_changed {
            match &room.refusal {
                Some(why) => tracing::error!(why, "commits that add data are refused"),
                None => tracing::info!("there is room for data again"),
            }
            tell(&ctx, &plan, told, &room).await;
        }
        if verdict.per_second != told {
            match (&verdict.by, told) {
                (Some((_, why)), None) => {
                    tracing::warn!(
                        per_second = verdict.per_second,
                        why,
                        "transactions are limited"
                    );
                }
                (None, Some(_)) => tracing::info!("transactions are limited no more"),
                (_, _) => {}
            }
            told = verdict.per_second;
            tell(&ctx, &plan, told, &room).await;
        }
    }
}

async fn look_at_disks(ctx: &EpochContext, plan: &Plan) -> BTreeMap<ServiceRef, DiskSpace> {
    let nodes = ctx.nodes();
    let storages = plan.members().into_iter().filter_map(|(store, service)| {
        match nodes.find(&service, store) {
            WorkerStatus::Up(pid) => Some(Peer { service: service.clone(), pid: pid.clone() }),
            _ => None,
        }
    });
    let peers = storages.chain(plan.recruits.logs.iter().map(|log| log.peer.clone()));
    let looks = peers.map(async |peer| {
        let info = ctx.call(&peer, INFO, &Nothing {}, LOOK_LIMIT).await.ok()?;
        Some((peer.service, info.disk?))
    });
    join_all(looks).await.into_iter().flatten().collect()
}

async fn look_at_storages(ctx: &EpochContext, plan: &Plan) -> BTreeMap<ServiceRef, StorageSeen> {
    let nodes = ctx.nodes();
    let looks = plan.members().into_iter().map(async |(store, service)| {
        let WorkerStatus::Up(pid) = nodes.find(&service, store) else { return None };
        let peer = Peer { service: service.clone(), pid: pid.clone() };
        let status = ctx.call(&peer, storage::STATUS, &Nothing {}, LOOK_LIMIT).await.ok()?;
        let held = plan.tags_held_by(store);
        let tags = status.tags.iter().filter(|tag| held.contains(&tag.tag));
        let durable = tags.map(|tag| (tag.tag, tag.durable)).collect();
        let seen =
            StorageSeen { durable, queue_bytes: status.queue_bytes, is_full: status.is_full };
        (status.epoch == ctx.epoch).then_some((service, seen))
    });
    join_all(looks).await.into_iter().flatten().collect()
}

async fn look_at_logs(ctx: &EpochContext, plan: &Plan) -> BTreeMap<ServiceRef, LogSeen> {
    let looks = plan.recruits.logs.iter().map(async |log| {
        let status = ctx.call(&log.peer, log::STATUS, &Nothing {}, LOOK_LIMIT).await.ok()?;
        let seen = LogSeen {
            committed: status.known_committed,
            queue_bytes: status.queue_bytes,
            queue_limit_bytes: status.queue_limit_bytes,
        };
        Some((log.peer.service.clone(), seen))
    });
    join_all(looks).await.into_iter().flatten().collect()
}

/// Tells the proxies the rate, each its part, and whether there is room. Answers how many transactions have begun at all of
/// them, if all of them answer.
async fn tell(
    ctx: &EpochContext,
    plan: &Plan,
    per_second: Option<u64>,
    room: &DiskLimits,
) -> Option<u64> {
    let proxies = &plan.recruits.commit_proxies;
    let part = per_second.map(|rate| rate.div_ceil(proxies.len().max(1) as u64));
    let director = ctx.service.pid().incarnation;
    let no_room = room.refusal.clone();
    let rate = Rate { epoch: ctx.epoch, director, per_second: part, no_room };
    let told = proxies.iter().map(|proxy| ctx.call(proxy, RATE, &rate, LOOK_LIMIT));
    // One that does not answer ends the epoch soon, and not because of this.
    let begun = join_all(told).await.into_iter().map(|answer| Some(answer.ok()?.begun));
    begun.sum()
}

fn show(ctx: &EpochContext, verdict: &Verdict, disks: &BTreeMap<ServiceRef, DiskSpace>) {
    let load = |(service, load): (&ServiceRef, &controller::StorageLoad)| StorageStanding {
        service: service.clone(),
        lag_ms: u64::try_from(load.lag.as_millis()).unwrap_or(u64::MAX),
        queue_bytes: load.queue_bytes,
        heeded: load.counts,
    };
    let fullest = disks.iter().min_by_key(|(_, disk)| disk.free_bytes);
    let fullest_disk = fullest.map(|(service, disk)| ServiceDisk {
        service: service.clone(),
        free_bytes: disk.free_bytes,
        total_bytes: disk.total_bytes,
    });
    let by = verdict.by.clone();
    ctx.progress.rate(RateStatus {
        per_second: verdict.per_second,
        limited_by: by.as_ref().map(|(service, _)| service.clone()),
        reason: by.map(|(_, why)| why),
        storages: verdict.loads.iter().map(load).collect(),
        fullest_disk,
    });
}
