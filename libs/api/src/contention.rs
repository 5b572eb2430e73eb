//! Lets transactions on a hot key commit: removal conflicts and reservations (ADR 32).
//!
//! Both use keys that exist only in conflict ranges and never hold a row.

use plinth_types::{Key, KeyRange};
use serde::{Deserialize, Serialize};

use crate::{Endpoint, Nothing};

const REMOVALS: &[u8] = b"\xff/removals/";
const RESERVATIONS: &[u8] = b"\xff/reservations/";

/// The maximum number of ranges in a reservation.
pub const RESERVED_RANGES: usize = 1_024;

/// Returns the keys whose removals are tracked: those of users, and the records of leases.
#[must_use]
pub fn tracked_keys() -> [KeyRange; 2] {
    let (from, to) = (Key::from_static(b"\xff/leases/id/"), Key::from_static(b"\xff/leases/id0"));
    [KeyRange::user_keys(), KeyRange::new(from, to)]
}

/// Returns the conflict range that a commit writes if it may remove any of these [tracked](tracked_keys) keys.
#[must_use]
pub fn removal_range(keys: &KeyRange) -> KeyRange {
    debug_assert!(keys.to.is_some(), "tracked keys have an upper bound");
    let prefixed = |key: &Key| Key::from([REMOVALS, key.as_bytes()].concat());
    KeyRange { from: prefixed(&keys.from), to: keys.to.as_ref().map(prefixed) }
}

/// Returns the key that a commit reads to show that it owns a reservation.
#[must_use]
pub fn reservation_key(id: u64) -> Key {
    Key::from([RESERVATIONS, &id.to_be_bytes()].concat())
}

/// The inverse of [`reservation_key`].
#[must_use]
pub fn reservation_id(key: &Key) -> Option<u64> {
    key.as_bytes().strip_prefix(RESERVATIONS)?.try_into().ok().map(u64::from_be_bytes)
}

/// Asks a commit proxy to delay other commits that write some keys.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReserveRequest {
    /// A random number that names the reservation.
    pub id: u64,
    /// The keys that the owner reads, in at most 1,024 ranges. Their writers are delayed.
    pub ranges: Vec<KeyRange>,
    /// The keys that the owner may write, in at most 1,024 ranges. It waits for earlier reservations of these.
    #[serde(default)]
    pub writes: Vec<KeyRange>,
    /// True if the owner may not write all of `ranges`. Such reservations exist for at most a fifth of the time.
    #[serde(default)]
    pub is_paced: bool,
}

/// Ends a reservation.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReleaseRequest {
    /// The number that names the reservation.
    pub id: u64,
}

/// `POST /v1/reservations`, at a commit proxy.
pub const RESERVE: Endpoint<ReserveRequest, Nothing> = Endpoint::post("/v1/reservations");
/// `POST /v1/releases`, at a commit proxy.
pub const RELEASE: Endpoint<ReleaseRequest, Nothing> = Endpoint::post("/v1/releases");
