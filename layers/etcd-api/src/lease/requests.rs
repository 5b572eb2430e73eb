//! Translates the requests of the Lease service for `plinth_data::numbered_leases`.

use std::net::SocketAddr;

use plinth_api::ErrorCode;
use plinth_api::leases::Ttl;
use plinth_data::engine::Scoped;
use plinth_data::memory::Reservation;
use plinth_data::numbered_leases::{self, LeaseReport};
use plinth_etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Status,
};
use plinth_service::Failure;

use crate::convert::header;
use crate::error::Error;

/// Shorter TTLs are raised to this, as etcd does with its default settings.
const LEAST_TTL: i64 = 2;

pub(crate) async fn grant(
    scoped: &Scoped<'_>,
    request: LeaseGrantRequest,
    client: SocketAddr,
) -> Result<LeaseGrantResponse, Error> {
    let seconds = request.ttl.max(LEAST_TTL);
    let ttl = Ttl::new(seconds.unsigned_abs()).ok_or(Status::LEASE_TTL_TOO_LARGE)?;
    let chosen = (request.id != 0).then_some(request.id);

    let granted = numbered_leases::grant(scoped, chosen, ttl, client).await?;
    let (id, revision) = granted.ok_or(Status::LEASE_EXISTS)?;
    Ok(LeaseGrantResponse { header: header(revision), id, ttl: seconds, error: String::new() })
}

pub(crate) async fn revoke(
    scoped: &Scoped<'_>,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Error> {
    if !numbered_leases::revoke(scoped, request.id).await? {
        return Err(Status::LEASE_NOT_FOUND.into());
    }
    let latest = scoped.latest_change().await;
    let latest =
        latest.map_err(|late| Failure::new(ErrorCode::CommitUnknownResult, late.0.detail))?;
    Ok(LeaseRevokeResponse { header: header(latest.last_change) })
}

/// A lease that has ended has a TTL of −1.
pub(crate) async fn time_to_live(
    scoped: &Scoped<'_>,
    request: LeaseTimeToLiveRequest,
) -> Result<(LeaseTimeToLiveResponse, Reservation), Error> {
    let (LeaseReport { revision, times, keys }, memory) =
        numbered_leases::report(scoped, request.id, request.keys).await?;
    let (granted_ttl, ttl) = match times {
        Some((ttl, left)) => (ttl.seconds().cast_signed(), left.as_secs().cast_signed()),
        None => (0, -1),
    };

    let keys = keys.into_iter().map(|key| key.0).collect();
    let header = header(revision);
    Ok((LeaseTimeToLiveResponse { header, id: request.id, ttl, granted_ttl, keys }, memory))
}

pub(crate) async fn leases(
    scoped: &Scoped<'_>,
) -> Result<(LeaseLeasesResponse, Reservation), Error> {
    let (ids, revision, memory) = numbered_leases::list(scoped).await?;
    let leases = ids.into_iter().map(|id| LeaseStatus { id }).collect();
    Ok((LeaseLeasesResponse { header: header(revision), leases }, memory))
}
