//! The rules for adding, amending and removing users.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::UserName;
use serde::{Deserialize, Serialize};

use crate::{ANONYMOUS, Authentication, Grant, LimitKind, Permission, Recorded, TokenHash, User};

/// Users of a cluster at most: all of them are written with each change of the configuration.
pub(crate) const USERS: usize = 1_000;
/// Grants of a user at most.
pub(crate) const GRANTS: usize = 100;

/// A change of one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UserChange {
    /// Adds the user.
    Add(User),
    /// Removes the user.
    Remove,
    /// Gives the user a new token.
    Token {
        /// The token's hash.
        hash: TokenHash,
        /// Keep the previous token valid until the next rotation.
        keep_last: bool,
    },
    /// Changes the user's grants or limits.
    Amend(Amendment),
}

/// A change to a user's grants or limits. Omitted fields keep their values. If a limit is removed, the cluster's default
/// binds the user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Amendment {
    /// The grants to add.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub grant: BTreeSet<Grant>,
    /// The grants to remove, each exactly as it was granted.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub revoke: BTreeSet<Grant>,
    /// The user's maximum requests per second at each gateway; 0 removes the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// The storage quota for the user's writable prefixes, in bytes of keys and values; 0 removes the quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_bytes: Option<u64>,
    /// The user's maximum bytes of requests and responses per second at each gateway; 0 removes the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// The user's maximum open watches at each gateway; 0 removes the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watches: Option<u32>,
    /// The default limits that do not bind the user. The list replaces the previous one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exempt: Option<BTreeSet<LimitKind>>,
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
    /// A token identifies only one user.
    #[error("this token already belongs to {0}")]
    TokenInUse(UserName),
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
    /// The name is taken by another role.
    #[error("role {0:?} already exists")]
    RoleExists(String),
    /// No role has this name.
    #[error("there is no role {0:?}")]
    UnknownRole(String),
    /// A role's name is empty.
    #[error("a role needs a name")]
    EmptyRoleName,
    /// The user lacks the role that is to be revoked.
    #[error("{user} does not have the role {role:?}")]
    RoleNotGranted {
        /// The user.
        user: UserName,
        /// The role.
        role: String,
    },
    /// The role lacks the grant that is to be revoked.
    #[error("role {0:?} has no grant for exactly these keys")]
    RangeNotGranted(String),
    /// A role's grant has an empty key, or ends before it begins.
    #[error("a grant needs a key, and a range must end after it")]
    EmptyRange,
    /// Authentication cannot be switched on without the user `root`.
    #[error("there is no user root, who could switch authentication off again")]
    NoRoot,
    /// Authentication cannot be switched on while the user `root` lacks the root role.
    #[error("the user root does not have the role root")]
    RootLacksRole,
    /// The change would take the user `root` or its role away while authentication is on.
    #[error("the user root and its role must remain while authentication is on")]
    RootNeeded,
    /// Too many of them.
    #[error("{what}: the limit is {limit}")]
    TooMany {
        /// What there would be.
        what: String,
        /// The limit.
        limit: usize,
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
            UserChange::Add(user) => Some(User { salt: Some(self.new_salt()), ..user.clone() }),
            UserChange::Remove => {
                known()?;
                None
            }
            UserChange::Token { hash, keep_last } => {
                let mut others = users.iter().filter(|(other, _)| *other != name);
                if let Some((owner, _)) = others.find(|(_, user)| user.tokens.contains(hash)) {
                    return Err(UserError::TokenInUse(owner.clone()));
                }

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

        // Whoever adds the first user wants it to be checked, even if the cluster was opened on purpose.
        let is_first = !self.config.has_own_users() && next.config.has_own_users();
        if is_first && next.config.authentication == Authentication::Off {
            next.config.authentication = Authentication::Automatic;
        }
        next.config.settle_switch(&self.config, false);
        if next.config.users.len() > USERS {
            return Err(UserError::TooMany { what: "too many users".to_owned(), limit: USERS });
        }
        next.config.config_version = self.config.config_version.next();
        Ok(Some(next))
    }

    /// Returns the salt of a user whom the next change adds.
    ///
    /// A namesake was added by another change, so its salt comes from another stamp. The cluster's id keeps a restored
    /// cluster, whose stamps begin again, apart from its original.
    pub(crate) fn new_salt(&self) -> u32 {
        let config = &self.config;
        let source = format!("{} {} {}", config.cluster_id, config.epoch, config.config_version);
        crc32c::crc32c(source.as_bytes())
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
        if let Some(rate) = self.bytes_per_second {
            user.bytes_per_second = (rate > 0).then_some(rate);
        }
        if let Some(watches) = self.watches {
            user.watches = (watches > 0).then_some(watches);
        }
        if let Some(exempt) = &self.exempt {
            user.exempt.clone_from(exempt);
        }
        Ok(user)
    }
}

/// Checks the users with which a cluster is founded, by the rules that apply to later changes.
///
/// # Errors
/// There are too many users, one has an invalid grant, or two have the same token.
pub fn check_users(users: &BTreeMap<UserName, User>) -> Result<(), UserError> {
    if users.len() > USERS {
        return Err(UserError::TooMany { what: "too many users".to_owned(), limit: USERS });
    }

    let mut owners = BTreeMap::new();
    for (name, user) in users {
        check(name, user)?;
        if let Some(owner) = user.tokens.iter().find_map(|token| owners.insert(token, name)) {
            return Err(UserError::TokenInUse(owner.clone()));
        }
    }
    Ok(())
}

pub(super) fn check(name: &UserName, user: &User) -> Result<(), UserError> {
    if user.grants.len() > GRANTS {
        let what = format!("{name} would have {} grants", user.grants.len());
        return Err(UserError::TooMany { what, limit: GRANTS });
    }
    let of_all =
        |grant: &&Grant| grant.permission == Permission::Administer && !grant.prefix.0.is_empty();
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
    if name.as_str() == ANONYMOUS && user.is_root() {
        return Err(UserError::Grant("a client without a token can't administer the cluster"));
    }
    Ok(())
}
#[cfg(test)]
mod tests {
    use plinth_types::Key;

    use super::*;

    fn grant(permission: Permission, prefix: &str) -> Grant {
        Grant { permission, prefix: prefix.into() }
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
