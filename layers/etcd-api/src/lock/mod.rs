//! The Lock service.

pub(super) mod queue;

use bytes::Bytes;
use plinth_etcd::{
    DeleteRangeRequest, LockRequest, LockResponse, Request, Status, UnlockRequest, UnlockResponse,
};

use super::call::{Call, Effect};
use super::error::Error;
use super::kv::txn;
use queue::Queue;

pub(super) async fn lock(call: &Call, request: LockRequest) -> Result<LockResponse, Error> {
    let turn = Queue::new(call, &request.name).acquire(request.lease, Bytes::new()).await?;
    let turn = turn.ok_or(Status::LOCK_SESSION_EXPIRED)?;
    Ok(LockResponse { header: call.header(turn.revision), key: turn.key })
}

pub(super) async fn unlock(call: &Call, request: UnlockRequest) -> Result<UnlockResponse, Error> {
    let request = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let request = txn::with_only(Request::DeleteRange(request));
    let scoped = call.admit(Effect::Write).await?;
    let (response, _) = txn::run(&scoped, &call.server().turns, request).await?;
    Ok(UnlockResponse { header: call.complete(response.header) })
}
