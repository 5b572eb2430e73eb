//! Lists the keys of a range that have a lease: `GET /v1/keys?leases=true`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::leases::{LeaseId, Ttl};
use plinth_api::{ErrorCode, Retry};
use plinth_client::{ClientError, Database, RangeOptions, Transaction};
use plinth_service::Failure;
use plinth_types::{Key, LEASED_KEYS, Version};
use serde::Serialize;

use crate::core::engine::Scoped;
use crate::core::lease_ids::lease_hash;
use crate::core::memory::Reservation;
use crate::errors::failed;
use crate::http::request::{ANSWER_BYTES, Cursor, Listing, max_bytes};

/// A page of the keys that have a lease.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct LeasePage {
    /// The keys, in the requested order.
    leases: Vec<LeasedKey>,
    /// Pass this as `cursor`, with `leases=true`, to read the next page at the same version. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
    /// The read version of all pages. It remains readable for 5 s.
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
    scoped.admit_read(&listing.range)?;
    let reservation = scoped.begin_read(max_bytes(listing.rows)).await?;
    let transaction = scoped.database().begin(reservation.time_left());
    // Only the lease rows of the authorized range are read.
    transaction.read_system_keys();
    if let Some(version) = listing.version {
        transaction.set_read_version(version);
    }
    let page = read_page(scoped.database(), &transaction, &listing, &reservation).await.map_err(
        |error| match failed(error) {
            Failure(problem)
                if listing.version.is_some() && problem.code == ErrorCode::TransactionTooOld =>
            {
                Failure::from(problem.but_retry(Retry::BeginAgain))
            }
            failure => failure,
        },
    )?;
    Ok((page, reservation))
}

async fn read_page(
    database: &Database,
    transaction: &Transaction,
    listing: &Listing,
    reservation: &Reservation,
) -> Result<LeasePage, ClientError> {
    let version = transaction.read_version().await?;
    let Some(rows) = listing.range.rows(Key::lease_row) else {
        return Ok(LeasePage { leases: Vec::new(), cursor: None, version });
    };
    let Listing { rows: limit, reverse, .. } = *listing;
    let options =
        RangeOptions { limit, limit_bytes: ANSWER_BYTES, reverse, ..RangeOptions::default() };
    let rows = transaction.get_range(&rows, options).await?;
    let user_key = |row: &Key| Key(row.0.slice(LEASED_KEYS.len()..));
    let attached = rows.items.iter().filter_map(|row| {
        let id = u128::from_be_bytes(row.value.as_bytes().try_into().ok()?);
        Some((user_key(&row.key), LeaseId(id)))
    });
    let attached: Vec<(Key, LeaseId)> = attached.collect();

    let ids = attached.iter().map(|(_, id)| *id).collect();
    let ttls = read_ttls(database, ids, version, reservation.time_left()).await?;
    let leases = attached.into_iter().map(|(key, id)| LeasedKey {
        key,
        ttl: ttls.get(&id).copied().unwrap_or(Ttl::SHORTEST),
        lease_hash: format!("{:016x}", lease_hash(id)),
    });
    let last = rows.items.last().filter(|_| rows.more);
    let rest = last.map(|row| listing.after(&user_key(&row.key)));
    let cursor = rest.map(|rest| Cursor { version, rest, reverse }.to_text());
    Ok(LeasePage { leases: leases.collect(), cursor, version })
}

/// Returns the TTLs of the leases that can still be used.
async fn read_ttls(
    database: &Database,
    ids: BTreeSet<LeaseId>,
    version: Version,
    within: Duration,
) -> Result<BTreeMap<LeaseId, Ttl>, ClientError> {
    let ids = Vec::from_iter(ids);
    let leases = database.leases_at(&ids, version, within).await?;
    Ok(ids.into_iter().zip(leases).filter_map(|(id, lease)| Some((id, lease?.ttl))).collect())
}
