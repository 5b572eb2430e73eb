//! Lists the keys of a range that have a lease: `GET /v1/keys?leases=true`.

use plinth_api::leases::Ttl;
use plinth_api::{ErrorCode, Retry};
use plinth_data::RowOptions;
use plinth_data::engine::Scoped;
use plinth_data::lease_ids::lease_hash;
use plinth_data::memory::Reservation;
use plinth_data::view::{LeasedPage, Moment};
use plinth_service::Failure;
use plinth_types::{Key, Version};
use serde::Serialize;

use crate::request::{ANSWER_BYTES, Cursor, Listing, max_bytes};

/// A page of the keys that have a lease.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct LeasePage {
    /// The keys, in the requested order.
    leases: Vec<LeasedKey>,
    /// Pass this as `cursor`, with `leases=true`, to read the next page at the same version. Absent on the last page. An
    /// earlier page may be short or empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
    /// The read version of all pages. It remains readable for as long as the history has it, and at least for 5 s.
    pub(crate) version: Version,
}

/// A key and its lease.
#[derive(Debug, Serialize, utoipa::ToSchema)]
struct LeasedKey {
    /// A key that has a lease.
    key: Key,
    /// The lease's full time to live, not the time that remains. `1s` if the lease has ended and the key is about to be
    /// removed.
    ttl: Ttl,
    /// Equal for keys that share a lease. This is not the lease's id, which would let a reader renew it.
    lease_hash: String,
}

/// Reads a page at its cursor's version, or else at the latest version.
pub(crate) async fn list_leases(
    scoped: &Scoped<'_>,
    listing: Listing,
) -> Result<(LeasePage, Reservation), Failure> {
    let view =
        scoped.view(&listing.range, Moment { at: listing.version, ..Moment::LATEST }).await?;
    let reservation = scoped.begin_read(max_bytes(listing.rows)).await?;

    let Listing { rows: limit, reverse, .. } = listing;
    let options = RowOptions { limit, limit_bytes: ANSWER_BYTES, reverse, ..RowOptions::default() };
    let LeasedPage { keys, ttls, rest, version } =
        match view.leased_keys(options, &reservation).await {
            Err(Failure(problem))
                if listing.version.is_some() && problem.code == ErrorCode::TransactionTooOld =>
            {
                return Err(Failure::from(problem.but_retry(Retry::BeginAgain)));
            }
            page => page?,
        };

    let leases = keys.into_iter().map(|(key, id)| LeasedKey {
        key,
        ttl: ttls.get(&id).copied().unwrap_or(Ttl::SHORTEST),
        lease_hash: format!("{:016x}", lease_hash(id)),
    });
    let cursor = rest.map(|rest| Cursor { version, rest, reverse }.to_text());
    Ok((LeasePage { leases: leases.collect(), cursor, version }, reservation))
}
