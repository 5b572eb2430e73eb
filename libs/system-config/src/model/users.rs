//! Users: by which tokens they are known, and what they may do with which keys. Pure.
//!
//! A cluster that does not [check users](crate::SystemConfig::checks_users) lets everybody read and write all keys, unless it
//! has the parameter `require_credentials`. Otherwise a caller without a token has the grants of the user [`ANONYMOUS`].

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use plinth_types::{Key, ParseError};
use serde::{Deserialize, Serialize};

use crate::PasswordHash;

/// The user that stands for callers without a token. It has none.
pub const ANONYMOUS: &str = "anonymous";
/// The role that allows all users' keys, and changes of users and roles. It needs no entry among the roles.
pub const ROOT_ROLE: &str = "root";

/// A kind of limit, named like the user's field.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum LimitKind {
    /// The rate of requests.
    RequestsPerSecond,
    /// The rate of bytes in requests and responses.
    BytesPerSecond,
    /// The storage quota.
    StorageBytes,
    /// The number of open watches.
    Watches,
}

impl LimitKind {
    /// Every kind.
    pub const ALL: [LimitKind; 4] = [
        LimitKind::RequestsPerSecond,
        LimitKind::BytesPerSecond,
        LimitKind::StorageBytes,
        LimitKind::Watches,
    ];

    /// Returns the kind's name in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            LimitKind::RequestsPerSecond => "requests_per_second",
            LimitKind::BytesPerSecond => "bytes_per_second",
            LimitKind::StorageBytes => "storage_bytes",
            LimitKind::Watches => "watches",
        }
    }
}

/// An operation that a grant can allow.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Permission {
    /// Read keys, and check what they have.
    Read,
    /// Write and remove keys.
    Write,
    /// Be told of changes, with the values.
    Watch,
    /// Everything that the administrator may, with every key.
    Administer,
}

impl Permission {
    /// The word for it, as it stands in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Permission::Read => "read",
            Permission::Write => "write",
            Permission::Watch => "watch",
            Permission::Administer => "administer",
        }
    }
}

/// A permission of a user, for the keys with a prefix.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The operation that this grant allows.
    pub permission: Permission,
    /// The prefix of the keys that the grant covers. If omitted, it covers all users' keys. `administer` takes no prefix.
    #[serde(default, skip_serializing_if = "is_empty")]
    pub prefix: Key,
}

pub(super) fn is_empty(key: &Key) -> bool {
    key.as_bytes().is_empty()
}

/// The SHA-256 of a token, in text 64 hexadecimal digits. Tokens are random, so nobody finds one by its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenHash(pub [u8; 32]);

impl fmt::Display for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for TokenHash {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let expected = "a SHA-256 in 64 hexadecimal digits";
        let mut hash = [0; 32];
        hex::decode_to_slice(text, &mut hash)
            .map_err(|_| ParseError { text: text.to_owned(), expected })?;
        Ok(TokenHash(hash))
    }
}

impl TryFrom<String> for TokenHash {
    type Error = ParseError;
    fn try_from(text: String) -> Result<Self, ParseError> {
        text.parse()
    }
}

impl From<TokenHash> for String {
    fn from(hash: TokenHash) -> String {
        hash.to_string()
    }
}

impl utoipa::PartialSchema for TokenHash {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::Type::String)
            .pattern(Some("^[0-9a-f]{64}$"))
            .into()
    }
}
impl utoipa::ToSchema for TokenHash {}

/// A user, as stored in the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct User {
    /// The hashes of the user's valid tokens, newest last. There are two during a rotation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<TokenHash>,
    /// The user's grants.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub grants: BTreeSet<Grant>,
    /// The expiry time of the user's tokens, in Unix milliseconds. If omitted, they never expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_unix_ms: Option<u64>,
    /// The user's maximum requests per second at each gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// The storage quota for the user's writable prefixes, in bytes of keys and values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_bytes: Option<u64>,
    /// The user's maximum bytes of requests and responses per second at each gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// The user's maximum open watches at each gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watches: Option<u32>,
    /// The default limits that do not bind the user. Its own limits still do.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub exempt: BTreeSet<LimitKind>,
    /// A number that tells the user's leases and idempotency keys from those of a removed user with the same name. Omitted
    /// for a user with whom the cluster was founded, and for some users in older data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salt: Option<u32>,
    /// The user's roles, whose grants add to its own.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub roles: BTreeSet<String>,
    /// The hash of the user's password for etcd's API. Only services get it in responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<PasswordHash>,
    /// True if the user can never have a password, and logs in by certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_password: bool,
    /// True if the user was added through etcd's API or imported. It then does not switch authentication on, and its leases
    /// in that API have no owner.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_etcd: bool,
    /// A counter whose change ends all sessions that the user began with a password.
    #[serde(default, skip_serializing_if = "super::config::is_zero")]
    pub session_generation: u32,
}

impl User {
    /// Whether it may do what the administrator may.
    #[must_use]
    pub fn administers(&self) -> bool {
        self.grants.iter().any(|grant| grant.permission == Permission::Administer)
    }

    /// Returns true if the user may use all users' keys, and change users and roles through etcd's API.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.administers() || self.roles.contains(ROOT_ROLE)
    }

    pub(crate) const fn end_sessions(&mut self) {
        self.session_generation = self.session_generation.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_survives_its_text() {
        let hash = TokenHash([0xa5; 32]);
        assert_eq!(hash.to_string().parse(), Ok(hash));
        for wrong in
            ["", "a5", &"zz".repeat(32), &"a5".repeat(33), &"ä".repeat(32), &"+a".repeat(32)]
        {
            assert!(wrong.parse::<TokenHash>().is_err(), "{wrong}");
        }
    }
}
