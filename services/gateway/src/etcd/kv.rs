//! The KV service.

use plinth_etcd::{
    Code, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    PutRequest, PutResponse, RangeRequest, RangeResponse, Status, TxnRequest, TxnResponse,
};

use super::{Call, Error};

pub(super) async fn range(_: &Call, _: RangeRequest) -> Result<RangeResponse, Error> {
    Err(Status::new(Code::Unimplemented, "range").into())
}

pub(super) async fn put(_: &Call, _: PutRequest) -> Result<PutResponse, Error> {
    Err(Status::new(Code::Unimplemented, "put").into())
}

pub(super) async fn delete_range(
    _: &Call,
    _: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Error> {
    Err(Status::new(Code::Unimplemented, "delete_range").into())
}

pub(super) async fn txn(_: &Call, _: TxnRequest) -> Result<TxnResponse, Error> {
    Err(Status::new(Code::Unimplemented, "txn").into())
}

pub(super) async fn compact(_: &Call, _: CompactionRequest) -> Result<CompactionResponse, Error> {
    Err(Status::new(Code::Unimplemented, "compact").into())
}
