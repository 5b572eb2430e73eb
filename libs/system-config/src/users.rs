//! Users: by which tokens they are known, and what they may do with which keys. Pure.
//!
//! A cluster without users lets everybody read and write all keys. Once there is a user, a caller without a token may
//! do what the user [`ANONYMOUS`] may, and nothing where there is none.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use plinth_types::{Key, KeyRange, ParseError, UserName};
use serde::{Deserialize, Serialize};

use crate::{Recorded, SUBJECTS_LEVEL, USERS_LEVEL};

/// The user that stands for callers without a token. It has none.
pub const ANONYMOUS: &str = "anonymous";
/// Users of a cluster at most: all of them are written with each change of the configuration.
pub(crate) const USERS: usize = 1_000;
/// Grants of a user at most.
pub(crate) const GRANTS: usize = 100;

/// What a user may do.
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

/// Lets a user do something.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// What.
    pub permission: Permission,
    /// With the keys that begin with this; with all users' keys where it is left out. `administer` has none.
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

/// A user as the configuration has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct User {
    /// By which tokens it is known, the newest last. Two while one is being replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<TokenHash>,
    /// What it may do.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub grants: BTreeSet<Grant>,
    /// Until when its tokens count, in milliseconds since 1970; for ever where it is left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_unix_ms: Option<u64>,
    /// Requests a second that each gateway takes of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// Bytes of keys and values that may stand below the prefixes it may write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_bytes: Option<u64>,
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

/// A change of one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UserChange {
    /// There is to be a new user.
    Add(User),
    /// It is to be no more.
    Remove,
    /// It has a new token.
    Token {
        /// The token's hash.
        hash: TokenHash,
        /// Whether the last one goes on to count, until there is another new one.
        keep_last: bool,
    },
    /// Other things about it change.
    Amend(Amendment),
}

/// What is to be otherwise about a user. What is left out stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Amendment {
    /// What it may do from now on.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub grant: BTreeSet<Grant>,
    /// What it may do no more, as it was granted.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub revoke: BTreeSet<Grant>,
    /// Requests a second that each gateway takes of it; 0 for any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// Bytes of keys and values that may stand below the prefixes it may write; 0 for any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_bytes: Option<u64>,
}

/// Why a user can't be changed so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    /// The name is taken.
    #[error("user {0} already exists")]
    Exists(UserName),
    /// There is none.
    #[error("there is no user {0}")]
    Unknown(UserName),
    /// What is to be revoked was not granted.
    #[error("{user} has no grant of {} on {:?}", .grant.permission.as_str(), .grant.prefix)]
    NotGranted {
        /// The user.
        user: UserName,
        /// What was named.
        grant: Grant,
    },
    /// A grant that means nothing, or too much.
    #[error("{0}")]
    Grant(&'static str),
    /// Too many of them.
    #[error("{what}: the limit is {limit}")]
    TooMany {
        /// What there would be.
        what: String,
        /// The limit.
        limit: usize,
    },
    /// Releases of before would let everybody in.
    #[error(
        "this user needs format level {needed}, but the cluster is at {level}; upgrade every node, then run `plinth config raise {needed}`"
    )]
    Level {
        /// The cluster's level.
        level: u32,
        /// The lowest level that can store this user.
        needed: u32,
    },
}

impl Recorded {
    /// The configuration in which a user is otherwise; none where all is so already.
    ///
    /// # Errors
    /// Why it must not be.
    pub fn with_user(
        &self,
        name: &UserName,
        change: &UserChange,
    ) -> Result<Option<Recorded>, UserError> {
        let users = &self.config.users;
        let known = || users.get(name).cloned().ok_or_else(|| UserError::Unknown(name.clone()));
        let user = match change {
            UserChange::Add(_) if users.contains_key(name) => {
                return Err(UserError::Exists(name.clone()));
            }
            UserChange::Add(user) => Some(user.clone()),
            UserChange::Remove => {
                known()?;
                None
            }
            UserChange::Token { hash, keep_last } => {
                let mut user = known()?;
                let kept = user.tokens.last().copied().filter(|_| *keep_last);
                user.tokens = kept.into_iter().chain([*hash]).collect();
                Some(user)
            }
            UserChange::Amend(amendment) => Some(amendment.apply(name, known()?)?),
        };
        if let Some(user) = &user {
            check(name, user)?;
        }
        let mut next = self.clone();
        match user {
            Some(user) => next.config.users.insert(name.clone(), user),
            None => next.config.users.remove(name),
        };
        if next.config.users == *users {
            return Ok(None);
        }
        if next.config.users.len() > USERS {
            return Err(UserError::TooMany { what: "too many users".to_owned(), limit: USERS });
        }
        let needed = if name.is_simple() { USERS_LEVEL } else { SUBJECTS_LEVEL };
        next.number_after(self).map_err(|level| UserError::Level { level, needed })?;
        Ok(Some(next))
    }
}

impl Amendment {
    fn apply(&self, name: &UserName, mut user: User) -> Result<User, UserError> {
        for grant in &self.revoke {
            if !user.grants.remove(grant) {
                return Err(UserError::NotGranted { user: name.clone(), grant: grant.clone() });
            }
        }
        user.grants.extend(self.grant.iter().cloned());
        if let Some(rate) = self.requests_per_second {
            user.requests_per_second = (rate > 0).then_some(rate);
        }
        if let Some(bytes) = self.storage_bytes {
            user.storage_bytes = (bytes > 0).then_some(bytes);
        }
        Ok(user)
    }
}

fn check(name: &UserName, user: &User) -> Result<(), UserError> {
    if user.grants.len() > GRANTS {
        let what = format!("{name} would have {} grants", user.grants.len());
        return Err(UserError::TooMany { what, limit: GRANTS });
    }
    let of_all =
        |grant: &&Grant| grant.permission == Permission::Administer && !is_empty(&grant.prefix);
    if user.grants.iter().any(|grant| of_all(&grant)) {
        return Err(UserError::Grant(
            "administer applies to the whole cluster, and takes no prefix",
        ));
    }
    if user.grants.iter().any(|grant| grant.prefix.is_system()) {
        return Err(UserError::Grant(
            "keys from \\xff on belong to the system: only administer lets a user read them",
        ));
    }
    if name.as_str() == ANONYMOUS && user.administers() {
        return Err(UserError::Grant("a client without a token can't administer the cluster"));
    }
    Ok(())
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

    #[test]
    fn grants_that_can_t_be_meant_are_refused() {
        let name = |text: &str| text.parse::<UserName>().unwrap();
        let with = |grant: Grant| User { grants: [grant].into(), ..User::default() };
        for (user, grant) in [
            ("a", grant(Permission::Administer, "x")),
            (ANONYMOUS, grant(Permission::Administer, "")),
            ("a", Grant { permission: Permission::Read, prefix: Key::from(&b"\xff/system/"[..]) }),
        ] {
            assert!(check(&name(user), &with(grant.clone())).is_err(), "{user}: {grant:?}");
        }
        check(&name("a"), &with(grant(Permission::Administer, ""))).unwrap();
    }
}
