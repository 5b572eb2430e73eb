//! Txn, and Put and DeleteRange as Txns of one operation.
//!
//! A request takes effect at most once, because an attempt is repeated only after the client library has proved that
//! it did not commit. From the commit on, every error is reported as an unknown outcome.

use plinth_api::ErrorCode;
use plinth_client::{KeyReservation, Transaction};
use plinth_etcd::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, Request, RequestOp, Response,
    Status, TxnRequest, TxnResponse,
};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange};
use tokio::time::{Instant, timeout_at};

use super::lookahead::compared_ranges;
use super::plan::{Plan, Stage};
use super::validate::Footprint;
use crate::core::engine::Scoped;
use crate::core::memory::Reservation;
use crate::etcd::error::Error;
use crate::etcd::turns::Turns;

pub(crate) async fn put(
    scoped: &Scoped<'_>,
    turns: &Turns,
    request: PutRequest,
) -> Result<(PutResponse, Reservation), Error> {
    match run_alone(scoped, turns, Request::Put(request)).await? {
        (Some(Response::Put(response)), memory) => Ok((response, memory)),
        _ => Err(mismatch()),
    }
}

pub(crate) async fn delete_range(
    scoped: &Scoped<'_>,
    turns: &Turns,
    request: DeleteRangeRequest,
) -> Result<(DeleteRangeResponse, Reservation), Error> {
    match run_alone(scoped, turns, Request::DeleteRange(request)).await? {
        (Some(Response::DeleteRange(response)), memory) => Ok((response, memory)),
        _ => Err(mismatch()),
    }
}

async fn run_alone(
    scoped: &Scoped<'_>,
    turns: &Turns,
    request: Request,
) -> Result<(Option<Response>, Reservation), Error> {
    let txn =
        TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() };
    let (mut response, memory) = run(scoped, turns, txn).await?;
    Ok((response.responses.pop().and_then(|operation| operation.response), memory))
}

pub(crate) async fn run(
    scoped: &Scoped<'_>,
    turns: &Turns,
    request: TxnRequest,
) -> Result<(TxnResponse, Reservation), Error> {
    let footprint = Footprint::of(&request)?;
    for (permission, range) in footprint.accesses.iter().filter(|(_, range)| !range.is_empty()) {
        match permission {
            Permission::Read => scoped.authorize_read(range)?,
            _ => scoped.principal().may(*permission, range)?,
        }
    }
    let plan = decide(scoped, turns, &request, &footprint).await?;
    let has_committed = plan.writes();
    plan.respond()
        .await
        .map_err(|error| if has_committed { unknown_outcome(&error) } else { error })
}

/// Returns a plan that has committed, or that writes nothing and has read at the latest version.
async fn decide<'a, 'r>(
    scoped: &'a Scoped<'a>,
    turns: &Turns,
    request: &'r TxnRequest,
    footprint: &Footprint,
) -> Result<Plan<'a, 'r>, Error> {
    let database = scoped.database();
    let deadline = Instant::now() + scoped.deadline();
    let left = || deadline.saturating_duration_since(Instant::now());
    if let Some(others) = turns.ahead_of(footprint.written_keys()) {
        Box::pin(timeout_at(deadline, others)).await.map_err(|_| Status::TIMEOUT)?;
    }

    let mut cached =
        footprint.suits_cached_version().then(|| database.begin_cached(left())).flatten();
    let mut stage = if cached.is_some() { Stage::Cached } else { Stage::Latest };
    // `has_lost` is false if the last attempt failed before its commit, for which other writers are not to blame.
    let (mut turn, mut has_lost) = (None, false);
    let mut may_repeat = true;
    loop {
        let transaction = cached.take().unwrap_or_else(|| database.begin(left()));
        let reservation = if stage == Stage::Contended && has_lost {
            Box::pin(reserve(scoped, &transaction, request, footprint)).await?
        } else {
            None
        };

        let mut result = Plan::new(scoped, transaction.clone(), request, stage).await;
        has_lost = false;
        // The commit has time of its own, since one that is cut short has an unknown outcome.
        if result.as_ref().is_ok_and(Plan::writes)
            && let Err(error) = transaction.commit_within(scoped.deadline()).await
        {
            (result, has_lost) = (Err(error.into()), true);
        }
        drop(reservation);

        match &result {
            // Only a commit proves that reads at a cached version were current.
            Ok(plan) if stage == Stage::Cached && !plan.writes() => {}
            Err(error) if stage == Stage::Cached && error.cause().is_none() => {}
            Err(error) if is_conflict(error) && !left().is_zero() => {}
            _ => return result,
        }

        // One conflict at the latest version is normal: a lost compare-and-swap then fails its compare.
        let is_too_old = result.is_err_and(|error| error.has_cause(ErrorCode::TransactionTooOld));
        stage = match stage {
            Stage::Cached => Stage::Latest,
            // A recovery fails all Txns in flight. They are not contended, and must not all queue for reservations.
            Stage::Latest if is_too_old && std::mem::take(&mut may_repeat) => Stage::Latest,
            Stage::Latest => Stage::Exact,
            Stage::Exact | Stage::Contended => Stage::Contended,
        };
        if stage == Stage::Contended && turn.is_none() {
            scoped.context().runtime().mark("gateway.etcd_contended");
            let keys =
                footprint.guards.iter().filter(|key| may_delay(scoped, &KeyRange::single(key)));
            let keys: Vec<&Key> = keys.collect();
            let taken = Box::pin(timeout_at(deadline, turns.take(keys))).await;
            turn = Some(taken.map_err(|_| Status::TIMEOUT)?);

            // The turn suffices if all writers use this gateway, and a reservation would halve their rate.
            has_lost = false;
        }
    }
}

/// Keeps the writers at other gateways and of other APIs from making the next attempt conflict.
async fn reserve(
    scoped: &Scoped<'_>,
    transaction: &Transaction,
    request: &TxnRequest,
    footprint: &Footprint,
) -> Result<Option<KeyReservation>, Error> {
    if footprint.guards.is_empty() || scoped.context().runtime().fault("gateway.etcd_never_reserve")
    {
        return Ok(None);
    }

    // The written keys are included because an owner's commit does not wait for the reservations of others.
    let written = footprint.accesses.iter().filter(|(it, _)| *it == Permission::Write);
    let mut ranges = compared_ranges(request);
    ranges.retain(|range| may_delay(scoped, range));
    ranges.extend(written.map(|(_, range)| range.clone()));
    Ok(Some(transaction.reserve(scoped.context().scope(), ranges).await?))
}

/// A caller must not be able to delay the writers of keys that it may only read.
fn may_delay(scoped: &Scoped<'_>, range: &KeyRange) -> bool {
    scoped.principal().may(Permission::Write, range).is_ok()
}

/// Returns true if an attempt did not commit, and another may.
fn is_conflict(error: &Error) -> bool {
    error.has_cause(ErrorCode::Conflict) || error.has_cause(ErrorCode::TransactionTooOld)
}

/// Clients take any other error to mean that nothing was written.
fn unknown_outcome(error: &Error) -> Error {
    let why = error.cause().map_or(&*error.status().message, |cause| &cause.0.detail);
    let detail = format!("the transaction was committed, but its results could not be read: {why}");
    Failure::new(ErrorCode::CommitUnknownResult, detail).into()
}

fn mismatch() -> Error {
    Failure::new(ErrorCode::Internal, "the response does not match the operation").into()
}
