//! Users: by which tokens they are known, and what they may do with which keys. Pure.
//!
//! A cluster without users lets everybody read and write all keys, unless it has the parameter `require_credentials`. Once
//! there is a user, a caller without a token may do what the user [`ANONYMOUS`] may, and nothing where there is none.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use plinth_types::{Key, KeyRange, ParseError, UserName};
use serde::{Deserialize, Serialize};

/// The user that stands for callers without a token. It has none.
pub const ANONYMOUS: &str = "anonymous";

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

fn is_empty(key: &Key) -> bool {
    key.as_bytes().is_empty()
}

/// The SHA-256 of a token, in text 64 hexadecimal digits. Tokens are random, so nobody finds one by its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenHash(pub [u8; 32]);

impl fmt::Display for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for TokenHash {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let digit = |at: usize| {
            text.get(2 * at..2 * at + 2).and_then(|two| u8::from_str_radix(two, 16).ok())
        };
        let mut hash = [0; 32];
        for (at, byte) in hash.iter_mut().enumerate() {
            let expected = "a SHA-256 in 64 hexadecimal digits";
            let found = digit(at).filter(|_| text.len() == 64);
            *byte = found.ok_or_else(|| ParseError { text: text.to_owned(), expected })?;
        }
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
    /// A number that tells the user's leases and idempotency keys from those of a removed user with the same name. Omitted
    /// for a user with whom the cluster was founded, or who was added below format level 18.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salt: Option<u32>,
}

impl User {
    /// Whether it may do what the administrator may.
    #[must_use]
    pub fn administers(&self) -> bool {
        self.grants.iter().any(|grant| grant.permission == Permission::Administer)
    }

    /// Whether it may do this with all of these keys. They must have one grant's prefix.
    #[must_use]
    pub fn may(&self, permission: Permission, range: &KeyRange) -> bool {
        let allows = |grant: &Grant| {
            grant.permission == permission && KeyRange::of_prefix(&grant.prefix).covers(range)
        };
        self.grants.iter().any(allows)
    }

    /// The keys that it may write: ranges that don't overlap.
    #[must_use]
    pub fn writable(&self) -> Vec<KeyRange> {
        let writes = self.grants.iter().filter(|grant| grant.permission == Permission::Write);
        let prefixes: Vec<&Key> = writes.map(|grant| &grant.prefix).collect();
        // Of two prefixes that overlap, one begins with the other.
        let is_within = |prefix: &Key| {
            let begins =
                |other: &&Key| *other != prefix && prefix.as_bytes().starts_with(other.as_bytes());
            prefixes.iter().any(begins)
        };
        let outermost = prefixes.iter().filter(|prefix| !is_within(prefix));
        outermost
            .filter_map(|prefix| KeyRange::of_prefix(prefix).intersection(&KeyRange::user_keys()))
            .collect()
    }

    /// Whether it may do this with any keys at all.
    #[must_use]
    pub fn may_somewhere(&self, permission: Permission) -> bool {
        self.grants.iter().any(|grant| grant.permission == permission)
    }
}

/// Users by the hashes of their tokens.
#[must_use]
pub fn by_token(users: &BTreeMap<UserName, User>) -> BTreeMap<TokenHash, (UserName, User)> {
    let tokens = |(name, user): (&UserName, &User)| {
        let (name, user) = (name.clone(), user.clone());
        user.tokens.clone().into_iter().map(move |token| (token, (name.clone(), user.clone())))
    };
    users.iter().flat_map(tokens).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(permission: Permission, prefix: &str) -> Grant {
        Grant { permission, prefix: prefix.into() }
    }

    #[test]
    fn a_grant_is_for_the_keys_with_its_prefix() {
        let user = User {
            grants: [grant(Permission::Read, ""), grant(Permission::Write, "a/")].into(),
            ..User::default()
        };
        let single = |key: &str| KeyRange::single(&key.into());
        assert!(user.may(Permission::Read, &KeyRange::user_keys()));
        assert!(!user.may(Permission::Read, &KeyRange::all()));
        assert!(
            user.may(Permission::Write, &single("a/b"))
                && !user.may(Permission::Write, &single("a"))
        );
        assert!(!user.may(Permission::Write, &KeyRange::new("a/".into(), "b".into())));
        assert!(!user.may(Permission::Watch, &single("a/b")));
        assert!(!user.administers());
    }

    #[test]
    fn what_a_user_may_write_is_told_once() {
        let writes = ["a/", "a/b", "b", "a/"].map(|prefix| grant(Permission::Write, prefix));
        let grants = writes.into_iter().chain([grant(Permission::Read, "")]).collect();
        let user = User { grants, ..User::default() };
        assert_eq!(user.writable(), ["a/", "b"].map(|it| KeyRange::of_prefix(&it.into())));
        let all = User { grants: [grant(Permission::Write, "")].into(), ..User::default() };
        assert_eq!(all.writable(), [KeyRange::user_keys()]);
    }

    #[test]
    fn a_hash_survives_its_text() {
        let hash = TokenHash([0xa5; 32]);
        assert_eq!(hash.to_string().parse(), Ok(hash));
        for wrong in ["", "a5", &"zz".repeat(32), &"a5".repeat(33), &"ä".repeat(32)] {
            assert!(wrong.parse::<TokenHash>().is_err(), "{wrong}");
        }
    }
}
