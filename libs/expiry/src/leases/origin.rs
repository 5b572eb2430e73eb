//! Records where and when a lease was requested. No I/O.
//!
//! The origin has a row of its own, so that renewals neither read nor write it. It is removed with the lease's record.

use std::net::SocketAddr;

use plinth_api::leases::LeaseId;
use plinth_types::{Key, LEASE_KEYS, Value};

/// The client that requested a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseOrigin {
    /// The client's address, as the gateway saw it.
    pub address: SocketAddr,
    /// The time of the grant by the gateway's wall clock. Expiry does not depend on it.
    pub granted_unix_ms: u64,
}

impl LeaseOrigin {
    /// Returns the key of the row with a lease's origin.
    #[must_use]
    pub fn key(id: LeaseId) -> Key {
        Key::from([LEASE_KEYS, b"from/", &id.0.to_be_bytes()].concat())
    }

    /// Encodes the time, followed by the address as text.
    #[must_use]
    pub fn to_value(self) -> Value {
        let address = self.address.to_string();
        [&self.granted_unix_ms.to_be_bytes()[..], address.as_bytes()].concat().into()
    }

    pub(super) fn from_value(value: &Value) -> Option<LeaseOrigin> {
        let (time, address) = value.as_bytes().split_first_chunk()?;
        let address = std::str::from_utf8(address).ok()?.parse().ok()?;
        Some(LeaseOrigin { address, granted_unix_ms: u64::from_be_bytes(*time) })
    }
}
