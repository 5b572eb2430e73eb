//! The KV service. A revision is the version of a change of keys, and a header has that of the last one.
//!
//! | module | job | I/O |
//! |---|---|---|
//! | `validate` | refuses malformed requests, and lists the keys that a Txn may use | no |
//! | `compare` | evaluates a Txn's conditions | no |
//! | `lookahead` | finds the keys that one read can fetch together | no |
//! | `selection` | filters, sorts and limits the rows of a Range | no |
//! | `overlay` | shows a Txn's earlier writes to its later reads | no |
//! | `single_key` | turns a Txn on one key into an update that can join a group | no |
//! | `scan` | runs compares and selections over a range | yes |
//! | `range`, `txn`, `compaction` | authorize and run the requests | yes |
//! | `contention` | takes turns and reserves keys for a Txn that keeps conflicting | yes |
//! | `plan`, `results` | make one attempt at a Txn, and read its response; `steps` is what they share | yes |
//! | `range_cursor`, `range_sort`, `range_parts` | read the rows of a large response in parts | yes |
//! | `pieces`, `range_output` | send them | yes |

pub(super) mod compaction;
mod compare;
mod contention;
mod lookahead;
mod overlay;
mod pieces;
mod plan;
pub(super) mod range;
mod range_cursor;
pub(super) mod range_output;
mod range_parts;
mod range_sort;
mod results;
mod scan;
mod selection;
mod single_key;
mod steps;
pub(super) mod txn;
pub(super) mod validate;

use plinth_etcd::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, Encoding, PutRequest, PutResponse,
    Request, Response, TxnRequest, TxnResponse,
};

use super::call::{Call, Effect};
use super::error::Error;
use super::output::Output;
use results::Rows;
use steps::Delivery;
use validate::etcd_may_write;

pub(super) async fn put(call: &Call, request: PutRequest) -> Result<PutResponse, Error> {
    let mut scoped = call.admit(Effect::Write).await?;
    scoped.queue_write(call.pending_write(&request)).await?;
    let result = txn::put(&scoped, &call.server().turns, request).await;
    scoped.finish_write();

    let (response, memory) = result?;
    call.keep(memory);
    Ok(PutResponse { header: call.complete(response.header), ..response })
}

pub(super) async fn delete_range(
    call: &Call,
    encoding: Encoding,
    request: DeleteRangeRequest,
) -> Result<Output, Error> {
    let (response, rows) = execute(call, txn::with_only(Request::DeleteRange(request))).await?;
    let Some(Response::DeleteRange(mut response)) = txn::only_result(response) else {
        return Err(txn::mismatch());
    };

    response.header = call.complete(response.header);
    match rows {
        Rows::Included(memory) => {
            call.keep(memory);
            Output::single(call, encoding, response).await
        }
        Rows::Deferred(rows) => rows.send(call, encoding, Response::DeleteRange(response)),
    }
}

pub(super) async fn txn(
    call: &Call,
    encoding: Encoding,
    request: TxnRequest,
) -> Result<Output, Error> {
    validate::check_size(&request, call.server().config().txn_operations)?;
    let (mut response, rows) = execute(call, request).await?;

    response.header = call.complete(response.header);
    match rows {
        Rows::Included(memory) => {
            call.keep(memory);
            Output::single(call, encoding, response).await
        }
        Rows::Deferred(rows) => rows.send(call, encoding, Response::Txn(response)),
    }
}

async fn execute(call: &Call, request: TxnRequest) -> Result<(TxnResponse, Rows), Error> {
    let effect = if etcd_may_write(&request) { Effect::Write } else { Effect::Read };
    let mut scoped = call.admit(effect).await?;
    if effect == Effect::Write {
        scoped.queue_write(call.pending_write(&request)).await?;
    }

    let is_forced = call.context().runtime().fault("gateway.txn_in_pieces");
    let delivery = if is_forced { Delivery::InPieces } else { Delivery::Whole };
    let result = txn::execute(&scoped, &call.server().turns, &request, delivery).await;
    scoped.finish_write();
    result
}

pub(super) async fn compact(
    call: &Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Error> {
    let scoped = call.admit(Effect::Write).await?;
    let response = compaction::run(&scoped, request).await?;
    Ok(CompactionResponse { header: call.complete(response.header) })
}
