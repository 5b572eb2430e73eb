//! The forms of a lease's id. No I/O.
//!
//! A lease that was granted through etcd's API has this id:
//!
//! ```text
//! owner's tag, or zeros (6 bytes) | LEASE_MARKER (2 bytes) | etcd's id (8 bytes)
//! ```

use plinth_access::owner::Owner;
use plinth_api::leases::LeaseId;
use sha2::{Digest as _, Sha256};

const LEASE_MARKER: u16 = u16::from_be_bytes(*b"e3");

/// Returns a number that tells leases apart, but cannot be used to renew one.
pub fn lease_hash(id: LeaseId) -> u64 {
    let digest = Sha256::digest(id.0.to_be_bytes());
    digest.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Returns true if the lease was granted through etcd's API, or imported from etcd.
pub fn is_etcd_lease(id: LeaseId) -> bool {
    (id.0 >> 64) as u16 == LEASE_MARKER
}

/// Returns the id that etcd's clients see. A lease of the HTTP API appears as its hash, which cannot be used to renew it.
pub fn etcd_lease_id(id: LeaseId) -> i64 {
    if is_etcd_lease(id) { id.0 as i64 } else { lease_hash(id) as i64 }
}

/// Formats an id as etcd's clients do in the keys of locks. Go prints a negative id with a sign.
pub fn etcd_lease_text(id: i64) -> String {
    format!("{}{:x}", if id < 0 { "-" } else { "" }, id.unsigned_abs())
}

/// Returns the id under which an owner's lease is stored.
pub fn stored_lease_id(owner: Option<Owner<'_>>, id: i64) -> LeaseId {
    let unowned = LeaseId(u128::from(LEASE_MARKER) << 64 | u128::from(id as u64));
    owner.map_or(unowned, |owner| owner.claim(unowned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_keeps_its_etcd_id_under_every_owner() {
        assert_eq!(stored_lease_id(None, 7).to_string(), "00000000000065330000000000000007");
        for id in [1, -1, i64::MAX, i64::MIN] {
            let owned = stored_lease_id(Some(Owner::ADMINISTRATOR), id);
            assert!(Owner::ADMINISTRATOR.owns(owned));
            assert_eq!([owned, stored_lease_id(None, id)].map(etcd_lease_id), [id, id]);
        }
        assert_ne!(etcd_lease_id(LeaseId(7)), 7, "the id of another lease must stay secret");
    }
}
