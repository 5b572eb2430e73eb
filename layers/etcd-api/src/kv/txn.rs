//! Txn, and Put and DeleteRange as Txns of one operation.
//!
//! A request takes effect at most once, because an attempt is repeated only after the client library has proved that
//! it did not commit. From the commit on, every error is reported as an unknown outcome.

use bytes::Bytes;
use plinth_access::activity::{Access, Subject};
use plinth_api::{ErrorCode, Outcome};
use plinth_data::engine::Scoped;
use plinth_data::lease_ids::stored_lease_id;
use plinth_data::leases::authorize_attachments;
use plinth_data::memory::Reservation;
use plinth_data::view::View;
use plinth_data::{KeyUpdate, Updated, timeline};
use plinth_etcd::{PutRequest, PutResponse, Request, RequestOp, Response, TxnRequest, TxnResponse};
use plinth_service::Failure;
use plinth_types::Key;
use prost::Message as _;
use tokio::time::Instant;

use super::contention::{Contender, Stage, wait_for_turns};
use super::lookahead::requests;
use super::plan::Plan;
use super::results::Rows;
use super::single_key;
use super::steps::Delivery;
use super::validate::Footprint;
use crate::convert::etcd_key_range;
use crate::error::Error;
use crate::turns::Turns;

pub(crate) async fn put(
    scoped: &Scoped<'_>,
    turns: &Turns,
    request: PutRequest,
) -> Result<(PutResponse, Reservation), Error> {
    let (response, memory) = run(scoped, turns, with_only(Request::Put(request))).await?;
    match only_result(response) {
        Some(Response::Put(response)) => Ok((response, memory)),
        _ => Err(mismatch()),
    }
}

/// Returns a Txn of one operation.
pub(crate) fn with_only(request: Request) -> TxnRequest {
    TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() }
}

pub(super) fn only_result(mut response: TxnResponse) -> Option<Response> {
    response.responses.pop()?.response
}

/// Runs a Txn that returns at most one row, so that its response fits in memory.
pub(crate) async fn run(
    scoped: &Scoped<'_>,
    turns: &Turns,
    request: TxnRequest,
) -> Result<(TxnResponse, Reservation), Error> {
    match execute(scoped, turns, &request, Delivery::Whole).await? {
        (response, Rows::Included(memory)) => Ok((response, memory)),
        (_, Rows::Deferred(_)) => Err(mismatch()),
    }
}

/// Runs any Txn. A large response is delivered in pieces, whatever `delivery` is.
pub(super) async fn execute(
    scoped: &Scoped<'_>,
    turns: &Turns,
    request: &TxnRequest,
    delivery: Delivery,
) -> Result<(TxnResponse, Rows), Error> {
    let footprint = Footprint::of(request)?;

    // As in etcd, both branches are authorized before either is taken.
    let view = scoped.view_of_accesses(&footprint.accesses)?;
    if scoped.principal().shares_leases() && !footprint.leases.is_empty() {
        let leases = Vec::from_iter(footprint.leases.iter().map(|id| stored_lease_id(None, *id)));
        Box::pin(authorize_attachments(scoped, &leases)).await?;
    }

    // The first branch counts as attempted, like a conditional write of the HTTP API.
    count(scoped, &request.success);
    let deadline = Instant::now() + scoped.deadline();

    let mut _in_flight = None;
    if delivery == Delivery::Whole
        && let Some(update) = shareable_update(scoped, request, &footprint)
    {
        let key = update.key.clone();
        let lease = update.lease;
        wait_for_turns(turns, &footprint, deadline).await?;
        match scoped.update(update, deadline).await? {
            Updated::Alone(in_flight) => _in_flight = in_flight,
            Updated::Done { row, version } => {
                let response = single_key::respond(request, &key, lease, row, version);
                if !response.succeeded {
                    timeline::note_contention(&key);
                    count(scoped, &request.failure);
                }
                let memory = scoped.reserve_indivisible(response.encoded_len()).await;
                let memory = memory.map_err(|failure| Error::from(failure).after_commit(true))?;
                return Ok((response, Rows::Included(memory)));
            }
        }
    }

    let plan = decide(&view, turns, request, &footprint, delivery, deadline).await?;
    let has_committed = plan.writes();
    let (response, rows) =
        plan.respond().await.map_err(|error| error.after_commit(has_committed))?;

    if !response.succeeded {
        count(scoped, &request.failure);
    }
    Ok((response, rows))
}

/// Returns the update for a Txn that may join a group. One whose lease is not stored under the
/// caller's own id runs alone, once its round has found that out.
fn shareable_update(
    scoped: &Scoped<'_>,
    request: &TxnRequest,
    footprint: &Footprint,
) -> Option<KeyUpdate> {
    if footprint.leases.len() > 1 {
        return None;
    }
    let owner = scoped.principal().etcd_lease_owner();
    single_key::update_of(request, footprint.leases.first().map(|id| stored_lease_id(owner, *id)))
}

/// Counts the operations of a branch for `/v1/top`.
fn count(scoped: &Scoped<'_>, branch: &[RequestOp]) {
    let subject = |key: &Bytes, end: &[u8]| match end {
        [] => Subject { key: Key(key.clone()), is_range: false },
        _ => Subject::range(&etcd_key_range(key, end)),
    };
    scoped.count(requests(branch).filter_map(|request| match request {
        Request::Range(it) => Some((Access::Read, subject(&it.key, &it.range_end))),
        Request::Put(it) => Some((Access::Write, subject(&it.key, &[]))),
        Request::DeleteRange(it) => Some((Access::Write, subject(&it.key, &it.range_end))),
        Request::Txn(nested) => {
            count(scoped, &nested.success);
            None
        }
    }));
}

/// Returns a plan that has committed, or that writes nothing and has read at the latest version.
async fn decide<'a, 'r>(
    view: &'a View<'a>,
    turns: &Turns,
    request: &'r TxnRequest,
    footprint: &Footprint,
    mut delivery: Delivery,
    mut deadline: Instant,
) -> Result<Plan<'a, 'r>, Error> {
    let scoped = view.scoped();
    let mut contender = Contender::new(scoped, turns, footprint);
    contender.wait_for_others(deadline).await?;

    loop {
        let transaction = contender.begin(scoped, deadline);
        let reservation = contender.reserve(&transaction, request).await?;

        let (stage, mut has_lost) = (contender.stage(reservation.as_ref()), false);
        let needs_event = contender.needs_event();
        let mut result =
            Plan::new(view, transaction.clone(), request, stage, needs_event, delivery).await;

        if result.as_ref().is_ok_and(Plan::writes)
            && let Err(error) = transaction.commit().await
        {
            (result, has_lost) = (Err(error.into()), true);
        }
        drop(reservation);

        match &result {
            // Finding this out may have taken most of the time.
            Err(error)
                if delivery == Delivery::Whole && !has_lost && error.is_response_too_large() =>
            {
                (delivery, deadline) = (Delivery::InPieces, Instant::now() + scoped.deadline());
                continue;
            }
            // Only a commit proves that reads at a cached version were current.
            Ok(plan) if stage == Stage::Cached && !plan.writes() => {}
            Err(error) if stage == Stage::Cached && may_depend_on_reads(error) => {}
            Err(error) if is_conflict(error) && Instant::now() < deadline => {}
            _ => {
                contender.finish(result.as_ref().is_ok_and(Plan::writes));
                return result;
            }
        }

        let is_too_old = result.is_err_and(|error| error.has_cause(ErrorCode::TransactionTooOld));
        contender.escalate(has_lost, is_too_old, deadline).await?;
    }
}

/// Returns true if an attempt was refused for what it found or was about to write, as by a quota. A later version may select
/// another branch.
fn may_depend_on_reads(error: &Error) -> bool {
    match error.cause() {
        Some(Failure(problem)) => {
            !problem.retryable && problem.code.outcome() == Outcome::NotCommitted
        }
        None => true,
    }
}

/// Returns true if an attempt did not commit, and another may.
fn is_conflict(error: &Error) -> bool {
    error.has_cause(ErrorCode::Conflict) || error.has_cause(ErrorCode::TransactionTooOld)
}

pub(super) fn mismatch() -> Error {
    Failure::new(ErrorCode::Internal, "the response does not match the operation").into()
}
