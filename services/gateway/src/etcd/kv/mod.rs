//! The KV service. A revision is a version.
//!
//! | module | job | I/O |
//! |---|---|---|
//! | `validate` | refuses malformed requests, and lists the keys that a Txn may use | no |
//! | `compare` | evaluates a Txn's conditions | no |
//! | `lookahead` | finds the keys that one read can fetch together | no |
//! | `selection` | filters, sorts and limits the rows of a Range | no |
//! | `overlay` | shows a Txn's earlier writes to its later reads | no |
//! | `scan` | runs compares and selections over a range | yes |
//! | `range`, `txn`, `compaction` | authorize and run the requests; `plan` is one attempt at a Txn | yes |
//! | `range_parts`, `range_output` | read and send a large Range in parts | yes |

pub(super) mod compaction;
mod compare;
mod lookahead;
mod overlay;
mod plan;
pub(super) mod range;
pub(super) mod range_output;
mod range_parts;
mod scan;
mod selection;
pub(super) mod txn;
mod validate;

use plinth_etcd::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, TxnRequest, TxnResponse,
};

use super::call::{Call, Effect};
use super::error::Error;
use validate::etcd_may_write;

pub(super) async fn put(call: &Call, request: PutRequest) -> Result<PutResponse, Error> {
    let scoped = call.admit(Effect::Write).await?;
    let (response, memory) = txn::put(&scoped, &call.server().turns, request).await?;
    call.keep(memory);
    Ok(PutResponse { header: call.complete(response.header), ..response })
}

pub(super) async fn delete_range(
    call: &Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Error> {
    let scoped = call.admit(Effect::Write).await?;
    let (response, memory) = txn::delete_range(&scoped, &call.server().turns, request).await?;
    call.keep(memory);
    Ok(DeleteRangeResponse { header: call.complete(response.header), ..response })
}

pub(super) async fn txn(call: &Call, request: TxnRequest) -> Result<TxnResponse, Error> {
    validate::check_size(&request, call.server().config().txn_operations)?;
    let effect = if etcd_may_write(&request) { Effect::Write } else { Effect::Read };
    let scoped = call.admit(effect).await?;
    let (response, memory) = txn::run(&scoped, &call.server().turns, request).await?;
    call.keep(memory);
    Ok(TxnResponse { header: call.complete(response.header), ..response })
}

pub(super) async fn compact(
    call: &Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Error> {
    let scoped = call.admit(Effect::Write).await?;
    let response = compaction::run(&scoped, request).await?;
    Ok(CompactionResponse { header: call.complete(response.header) })
}
