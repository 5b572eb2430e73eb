//! The Watch service.

use plinth_etcd::{Code, Status, WatchRequest, WatchResponse};

use super::{Call, Error, Requests, Responses};

pub(super) async fn watch(
    _: Call,
    _: Requests<WatchRequest>,
) -> Result<Responses<WatchResponse>, Error> {
    Err(Status::new(Code::Unimplemented, "watch").into())
}
