//! Verifies the tokens (JWT) of identity providers and maps them to users. No I/O and no clock.
//!
//! [`KeySet`] parses the public keys that an operator or a JWKS URL supplies. [`KeyRing`] holds the keys of all issuers
//! and authenticates tokens with them. The gateway downloads key sets and passes them to the ring.

mod key;
mod key_ring;
mod key_set;
mod signatures;
mod token;

pub use key::{KeyError, PublicKey};
pub use key_ring::{IssuerKeys, KeyRing};
pub use key_set::{KeySet, RefusedKey};
pub use token::{Naming, TokenError, TokenUser, is_jwt};
