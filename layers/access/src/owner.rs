//! Owners of leases, idempotency keys and interactive transactions.
//!
//! An owner's *identity* is its name and its salt, so a new user owns nothing of a removed one with the same name.
//!
//! A lease's id begins with a hash of that identity. The stored rows therefore need no field for the
//! owner, and each owner's rows are contiguous, so that storages can measure them. An id that begins with
//! no current owner's hash, such as one from an earlier release, has no owner.

use std::borrow::Cow;
use std::collections::BTreeMap;

use plinth_api::leases::LeaseId;
use plinth_client::{IdempotencyId, Lease};
use plinth_system_config::User;
use plinth_types::{KeyRange, UserName};
use sha2::{Digest as _, Sha256};

/// Bytes of a lease id that identify the owner. The other ten keep the owner's leases apart.
const TAG_BYTES: usize = 6;

/// A user, or [`Owner::ADMINISTRATOR`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner<'a> {
    /// The user's name, or one that no user can have.
    pub name: &'a str,
    salt: Option<u32>,
}

impl<'a> Owner<'a> {
    /// The holder of the administrator's token. No user can have this name.
    pub const ADMINISTRATOR: Owner<'static> = Owner { name: "*", salt: None };

    pub(crate) fn of(name: &'a UserName, user: &User) -> Owner<'a> {
        Owner { name: name.as_str(), salt: user.salt }
    }

    /// Returns the owner that each of these users is.
    pub fn of_users(users: &'a BTreeMap<UserName, User>) -> impl Iterator<Item = Owner<'a>> {
        users.iter().map(|(name, user)| Owner::of(name, user))
    }

    /// Returns the owner's identity in its stored form. No name contains `#`.
    pub fn identity(self) -> Cow<'a, str> {
        match self.salt {
            Some(salt) => Cow::Owned(format!("{}#{salt:08x}", self.name)),
            None => Cow::Borrowed(self.name),
        }
    }

    fn tag(self) -> [u8; TAG_BYTES] {
        Sha256::digest(self.identity().as_bytes()).first_chunk().copied().unwrap_or_default()
    }

    /// Turns a random or derived id into one that belongs to this owner.
    pub fn claim(self, id: LeaseId) -> LeaseId {
        let mut bytes = id.0.to_be_bytes();
        bytes[..TAG_BYTES].copy_from_slice(&self.tag());
        LeaseId(u128::from_be_bytes(bytes))
    }

    /// Returns true if the id is one of this owner's leases.
    pub fn owns(self, id: LeaseId) -> bool {
        self.claim(id) == id
    }

    /// Returns the ranges of system keys that hold the owner's leases.
    pub(super) fn lease_rows(self) -> Vec<KeyRange> {
        Lease::rows_of(&self.tag()).into()
    }

    /// Returns the range of system keys that holds the owner's idempotency keys.
    pub(super) fn idempotency_rows(self) -> KeyRange {
        IdempotencyId::rows_of(&self.identity())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_tag_is_the_start_of_the_identitys_sha_256() {
        let owner = |name, salt| Owner { name, salt };
        let id = owner("abc", None).claim(LeaseId(u128::MAX));
        assert_eq!(id.to_string(), "ba7816bf8f01ffffffffffffffffffff");
        assert!(owner("abc", None).owns(id) && !owner("abd", None).owns(id));

        let salted = owner("abc", Some(7));
        assert_eq!(salted.identity(), "abc#00000007");
        assert_eq!(salted.claim(id).to_string(), "7c77d8d8d3cfffffffffffffffffffff");
    }
}
