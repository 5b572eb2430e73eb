//! The Lease service.

mod renewal;
pub(super) mod requests;

use plinth_etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};

use super::call::{Call, Effect};
use super::error::Error;
pub(super) use renewal::keep_alive;

pub(super) async fn grant(
    call: &Call,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Error> {
    let scoped = call.admit(Effect::Write).await?;
    let response = requests::grant(&scoped, request, call.peer().address).await?;
    Ok(LeaseGrantResponse { header: call.complete(response.header), ..response })
}

pub(super) async fn revoke(
    call: &Call,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Error> {
    let scoped = call.admit(Effect::Write).await?;
    let response = requests::revoke(&scoped, request).await?;
    Ok(LeaseRevokeResponse { header: call.complete(response.header) })
}

pub(super) async fn time_to_live(
    call: &Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Error> {
    let scoped = call.admit(Effect::Read).await?;
    let (response, memory) = requests::time_to_live(&scoped, request).await?;
    call.keep(memory);
    Ok(LeaseTimeToLiveResponse { header: call.complete(response.header), ..response })
}

pub(super) async fn leases(
    call: &Call,
    _: LeaseLeasesRequest,
) -> Result<LeaseLeasesResponse, Error> {
    let scoped = call.admit(Effect::Read).await?;
    let (response, memory) = requests::leases(&scoped).await?;
    call.keep(memory);
    Ok(LeaseLeasesResponse { header: call.complete(response.header), ..response })
}
