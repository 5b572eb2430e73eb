//! The leases that a listing selects.

use plinth_api::leases::LeaseId;
use plinth_types::{Key, KeyRange};

/// `GET /v1/leases`.
pub enum LeaseQuery {
    /// Up to `limit` leases, from an id on.
    All {
        /// The lowest id to list.
        from: LeaseId,
        /// The maximum number of leases.
        limit: usize,
    },
    /// The leases of the first `limit` leased keys in a range.
    OfKeys {
        /// The keys whose leases are listed.
        range: KeyRange,
        /// The maximum size of the page.
        limit: usize,
    },
    /// The holder and the waiters of a lock.
    OfLock(Key),
}
