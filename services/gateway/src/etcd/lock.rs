//! The Lock service.

use plinth_etcd::{Code, LockRequest, LockResponse, Status, UnlockRequest, UnlockResponse};

use super::{Call, Error};

pub(super) async fn lock(_: &Call, _: LockRequest) -> Result<LockResponse, Error> {
    Err(Status::new(Code::Unimplemented, "lock").into())
}

pub(super) async fn unlock(_: &Call, _: UnlockRequest) -> Result<UnlockResponse, Error> {
    Err(Status::new(Code::Unimplemented, "unlock").into())
}
