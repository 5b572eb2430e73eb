//! Owners of leases, idempotency keys and interactive transactions.
//!
//! A lease's id begins with a hash of its owner's name. The stored rows therefore keep the format that older gateways
//! renew and expire, and each owner's rows are contiguous, so that storages can measure them. An id that begins with
//! no current owner's hash, such as one from an earlier release, has no owner.

use plinth_api::leases::LeaseId;
use plinth_client::{IdempotencyId, Lease};
use plinth_types::KeyRange;
use sha2::{Digest as _, Sha256};

/// Bytes of a lease id that identify the owner. The other ten keep the owner's leases apart.
const TAG_BYTES: usize = 6;

/// The name of a user, or [`Owner::ADMINISTRATOR`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner<'a>(pub(crate) &'a str);

impl Owner<'_> {
    /// The holder of the administrator's token. No user can have this name.
    pub(crate) const ADMINISTRATOR: Owner<'static> = Owner("*");

    fn tag(self) -> [u8; TAG_BYTES] {
        Sha256::digest(self.0).first_chunk().copied().unwrap_or_default()
    }

    /// Turns a random or derived id into one that belongs to this owner.
    pub(crate) fn claim(self, id: LeaseId) -> LeaseId {
        let mut bytes = id.0.to_be_bytes();
        bytes[..TAG_BYTES].copy_from_slice(&self.tag());
        LeaseId(u128::from_be_bytes(bytes))
    }

    pub(crate) fn owns(self, id: LeaseId) -> bool {
        self.claim(id) == id
    }

    /// Returns the ranges of system keys that hold the owner's leases.
    pub(super) fn lease_rows(self) -> Vec<KeyRange> {
        Lease::rows_of(&self.tag()).into()
    }

    /// Returns the range of system keys that holds the owner's idempotency keys.
    pub(super) fn idempotency_rows(self) -> KeyRange {
        IdempotencyId::rows_of(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_tag_is_the_start_of_the_names_sha_256() {
        let id = Owner("abc").claim(LeaseId(u128::MAX));
        assert_eq!(id.to_string(), "ba7816bf8f01ffffffffffffffffffff");
        assert!(Owner("abc").owns(id) && !Owner("abd").owns(id));
    }
}
