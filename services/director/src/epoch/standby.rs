//! Workers that no layout names: whether the next epoch could use them.

use std::time::Duration;

use plinth_api::commit_proxy::Peer;
use plinth_api::common::INFO;
use plinth_api::log::{LOCK, LockAnswer, LockRequest, PROBE, ProbeAnswer, ProbeRequest};
use plinth_api::node_faults::is_gone;
use plinth_api::{CallError, ErrorCode, Nothing, Target, log};
use plinth_telemetry::untraced;
use plinth_types::{Pid, ServiceKind, ServiceRef};
use tokio::time::timeout;

use crate::config::{LOCK_LIMIT, PROBE_LIMIT};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;

/// With less room on its disk than this, in bytes, no epoch ends for a worker's sake.
const LEAST_ROOM: u64 = 64 << 20;

/// A log that takes this long to sync would end an epoch with the default `peer_timeout_ms`.
const SLOW_SYNC_MS: u64 = 1_000;

/// The size of a log's probe: many full packets, but little work.
const PROBE_BYTES: usize = 32 << 10;

/// The result of calling a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    Responds,
    /// The process no longer exists.
    Gone,
    /// The process is frozen, busy or cut off.
    Silent,
}

pub(crate) async fn contact(ctx: &EpochContext, pid: &Pid, limit: Duration) -> Contact {
    let (peers, target) = (ctx.service.peers(), Target::from(pid));
    let call = async { peers.call(&target, &INFO, &Nothing {}, None, 2 * limit).await };
    match timeout(limit, untraced(call)).await {
        Ok(Err(error)) if is_gone(&error) => Contact::Gone,
        Ok(_) => Contact::Responds,
        Err(_) => Contact::Silent,
    }
}

/// Has a log do what an epoch would ask of it: receive a large request, sync a record, and reach `peers`.
pub(crate) async fn probe_log(
    ctx: &EpochContext,
    log: &Peer,
    peers: Vec<Pid>,
) -> Result<ProbeAnswer, CallError> {
    let request = ProbeRequest { peers, padding: " ".repeat(PROBE_BYTES) };
    ctx.call(log, PROBE, &request, LOCK_LIMIT).await
}

/// How a worker stands by that no layout names: whether the next epoch would give it a seat, as far as that
/// depends on the worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standby {
    Ready,
    /// It is a log that reads its store, and may yet find that it can't.
    Opening,
    /// It is running, but is damaged or hangs. Another one can be made beside it.
    Damaged,
    /// It is a log whose last sync took this many milliseconds, too long for a commit.
    Slow(u64),
    /// It can't be used now, as one whose disk is full.
    Useless(&'static str),
}

/// Asks a worker that no layout names how it stands by, a log also for a lock.
pub(crate) async fn standby(ctx: &EpochContext, service: &ServiceRef, pid: &Pid) -> Standby {
    let (peers, target) = (ctx.service.peers(), Target::from(pid));
    let info = peers.call(&target, &INFO, &Nothing {}, Some(ctx.epoch), PROBE_LIMIT).await;
    if info.as_ref().is_err_and(CallError::is_late) && has_foreman(ctx, service).await {
        return Standby::Damaged;
    }
    let Some(info) = info.ok().filter(|info| info.pid.incarnation == pid.incarnation) else {
        return Standby::Useless("it does not answer");
    };
    // A log there may write a little again, and be full as soon as an epoch has begun for its sake.
    if info.disk.is_some_and(|disk| disk.free_bytes < LEAST_ROOM) {
        return Standby::Useless("its disk is nearly full");
    }
    let said = says(ctx, service, &target, PROBE_LIMIT).await;
    // The lock below syncs again, so an old measurement does not count against the log.
    let said = if matches!(said, Standby::Slow(_)) { Standby::Ready } else { said };
    if said != Standby::Ready || service.kind() != ServiceKind::Log {
        return said;
    }

    // The epoch is about to end for this log's sake, so it must show that commits would reach it.
    let log = Peer { service: service.clone(), pid: pid.clone() };
    if probe_log(ctx, &log, Vec::new()).await.is_err_and(|error| error.is_late()) {
        return Standby::Useless("it does not respond to a large request");
    }
    match lock(ctx, service, pid).await {
        Ok(Some(_)) => Standby::Ready,
        Ok(None) | Err(_) => Standby::Useless("it can't be locked"),
    }
}

/// Returns true if the foreman of a worker's node responds.
async fn has_foreman(ctx: &EpochContext, worker: &ServiceRef) -> bool {
    let nodes = ctx.nodes();
    let Some(report) = nodes.node(&worker.node) else { return false };
    contact(ctx, &report.foreman, PROBE_LIMIT).await == Contact::Responds
}

/// What a worker that is not locked says of itself.
pub(crate) async fn says(
    ctx: &EpochContext,
    service: &ServiceRef,
    target: &Target,
    limit: Duration,
) -> Standby {
    if service.kind() != ServiceKind::Log {
        return Standby::Ready;
    }
    let (peers, epoch) = (ctx.service.peers(), Some(ctx.epoch));
    match peers.call(target, &log::STATUS, &Nothing {}, epoch, limit).await {
        Ok(status) if status.disk_full => Standby::Useless("its disk is full"),
        Ok(status) if status.syncs.latest_ms() >= SLOW_SYNC_MS => {
            Standby::Slow(status.syncs.latest_ms())
        }
        Ok(_) => Standby::Ready,
        Err(error) => match error.code() {
            Some(ErrorCode::Damaged) => Standby::Damaged,
            Some(ErrorCode::NotReady) => Standby::Opening,
            _ => Standby::Useless("it does not report its status"),
        },
    }
}

/// Locks a log that is none of this epoch's yet. None where it can't be locked, for which its disk has to work.
pub(crate) async fn lock(
    ctx: &EpochContext,
    service: &ServiceRef,
    pid: &Pid,
) -> Result<Option<LockAnswer>, Fatal> {
    let request = LockRequest { epoch: ctx.epoch, director: ctx.service.pid().incarnation };
    let peer = Peer { service: service.clone(), pid: pid.clone() };
    match ctx.tell(&peer, "locking", LOCK, &request, LOCK_LIMIT).await {
        Ok(answer) => Ok(Some(answer)),
        Err(fatal) if fatal.superseded => Err(fatal),
        Err(_) => Ok(None),
    }
}
