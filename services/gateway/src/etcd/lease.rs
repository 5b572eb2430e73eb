//! The Lease service.

use plinth_etcd::{
    Code, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Status,
};

use super::{Call, Error, Requests, Responses};

pub(super) async fn grant(_: &Call, _: LeaseGrantRequest) -> Result<LeaseGrantResponse, Error> {
    Err(Status::new(Code::Unimplemented, "grant").into())
}

pub(super) async fn revoke(_: &Call, _: LeaseRevokeRequest) -> Result<LeaseRevokeResponse, Error> {
    Err(Status::new(Code::Unimplemented, "revoke").into())
}

pub(super) async fn time_to_live(
    _: &Call,
    _: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Error> {
    Err(Status::new(Code::Unimplemented, "time_to_live").into())
}

pub(super) async fn leases(_: &Call, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Error> {
    Err(Status::new(Code::Unimplemented, "leases").into())
}

pub(super) async fn keep_alive(
    _: Call,
    _: Requests<LeaseKeepAliveRequest>,
) -> Result<Responses<LeaseKeepAliveResponse>, Error> {
    Err(Status::new(Code::Unimplemented, "keep_alive").into())
}
