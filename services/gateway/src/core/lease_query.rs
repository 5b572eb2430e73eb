//! The leases that a listing selects.

use plinth_api::leases::LeaseId;
use plinth_types::{Key, KeyRange};

/// `GET /v1/leases`.
pub(crate) enum LeaseQuery {
    /// Up to `limit` leases, from an id on.
    All { from: LeaseId, limit: usize },
    /// The leases of the first `limit` leased keys in a range.
    OfKeys { range: KeyRange, limit: usize },
    /// The holder and the waiters of a lock.
    OfLock(Key),
}
