//! The KV service.

use plinth_etcd::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};

use super::{Call, Effect, Error};
use crate::execute::etcd_may_write;

/// Adds the cluster's and the member's identity to a header that has only its revision.
pub(super) fn complete(call: &Call, header: Option<ResponseHeader>) -> Option<ResponseHeader> {
    call.header(header.unwrap_or_default().revision)
}

pub(super) async fn range(call: &Call, request: RangeRequest) -> Result<RangeResponse, Error> {
    let (response, memory) = call.admit(Effect::Read).await?.etcd_range(request).await?;
    call.keep(memory);
    Ok(RangeResponse { header: complete(call, response.header), ..response })
}

pub(super) async fn put(call: &Call, request: PutRequest) -> Result<PutResponse, Error> {
    let (response, memory) = call.admit(Effect::Write).await?.etcd_put(request).await?;
    call.keep(memory);
    Ok(PutResponse { header: complete(call, response.header), ..response })
}

pub(super) async fn delete_range(
    call: &Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Error> {
    let (response, memory) = call.admit(Effect::Write).await?.etcd_delete_range(request).await?;
    call.keep(memory);
    Ok(DeleteRangeResponse { header: complete(call, response.header), ..response })
}

pub(super) async fn txn(call: &Call, request: TxnRequest) -> Result<TxnResponse, Error> {
    let effect = if etcd_may_write(&request) { Effect::Write } else { Effect::Read };
    let (response, memory) = call.admit(effect).await?.etcd_txn(request).await?;
    call.keep(memory);
    Ok(TxnResponse { header: complete(call, response.header), ..response })
}

pub(super) async fn compact(
    call: &Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Error> {
    let response = call.admit(Effect::Write).await?.etcd_compact(request).await?;
    Ok(CompactionResponse { header: complete(call, response.header) })
}
