//! The changes of etcd's Auth service: users with passwords, roles, and the switch. The checks are in etcd's order, so that
//! a request with several mistakes gets the same error.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{Key, ServiceRef, UserName};
use serde::{Deserialize, Serialize};

use super::users::{USERS, check};
use crate::{
    ANONYMOUS, Authentication, PasswordHash, ROOT_ROLE, RangeGrant, Recorded, Role, SystemConfig,
    User, UserError,
};

/// The user who must have the root role before etcd's clients may switch authentication on.
pub const ROOT_USER: &str = "root";

const MAX_ROLES: usize = 2_000;
const MAX_ROLE_NAME_BYTES: usize = 255;
/// The most JSON that all users and roles may take. They are written again with each change of the configuration.
const MAX_BYTES: usize = 2 << 20;

type Config = SystemConfig<ServiceRef>;

/// A user as etcd knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Account {
    /// The user's roles.
    pub roles: BTreeSet<String>,
    /// The hash of the user's password. Without one, no password is accepted.
    pub password: Option<PasswordHash>,
    /// True if the user can never have a password.
    pub no_password: bool,
}

/// A change of users, roles or the switch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AccountChange {
    /// Adds a user, which does not switch authentication on.
    AddUser {
        /// The user's name.
        user: UserName,
        /// The user's roles and password.
        account: Account,
    },
    /// Removes a user, which does not switch authentication off.
    RemoveUser {
        /// The user's name.
        user: UserName,
    },
    /// Replaces a user's password, and ends its sessions.
    SetPassword {
        /// The user's name.
        user: UserName,
        /// The new hash. Without one, no password is accepted.
        password: Option<PasswordHash>,
    },
    /// Gives a role to a user.
    GrantRole {
        /// The user's name.
        user: UserName,
        /// The role's name.
        role: String,
    },
    /// Takes a role from a user.
    RevokeRole {
        /// The user's name.
        user: UserName,
        /// The role's name.
        role: String,
    },
    /// Adds a role without grants.
    AddRole {
        /// The role's name.
        role: String,
    },
    /// Removes a role, and takes it from all users.
    RemoveRole {
        /// The role's name.
        role: String,
    },
    /// Adds a grant to a role, or replaces the one for the same keys.
    GrantRange {
        /// The role's name.
        role: String,
        /// The grant.
        grant: RangeGrant,
    },
    /// Removes a grant from a role.
    RevokeRange {
        /// The role's name.
        role: String,
        /// The grant's key.
        key: Key,
        /// The grant's `range_end`, which is empty for a single key.
        range_end: Key,
    },
    /// Switches authentication on.
    Enable {
        /// Refuse unless the user `root` could switch it off again.
        needs_root: bool,
    },
    /// Switches authentication off.
    Disable,
    /// Installs an etcd's users and roles at once. Repeating it changes nothing.
    ///
    /// A role replaces its namesake. An existing user gets the account's roles and password, and keeps its tokens, grants and
    /// limits. Other users and roles remain.
    Install {
        /// The users, by name.
        users: BTreeMap<UserName, Account>,
        /// The roles, by name.
        roles: BTreeMap<String, Role>,
        /// True to switch authentication on. It is never switched off.
        enable: bool,
    },
}

impl AccountChange {
    /// Returns the users whose entries the change names.
    #[must_use]
    pub fn users(&self) -> Vec<&UserName> {
        match self {
            AccountChange::AddUser { user, .. }
            | AccountChange::RemoveUser { user }
            | AccountChange::SetPassword { user, .. }
            | AccountChange::GrantRole { user, .. }
            | AccountChange::RevokeRole { user, .. } => vec![user],
            AccountChange::Install { users, .. } => users.keys().collect(),
            AccountChange::AddRole { .. }
            | AccountChange::RemoveRole { .. }
            | AccountChange::GrantRange { .. }
            | AccountChange::RevokeRange { .. }
            | AccountChange::Enable { .. }
            | AccountChange::Disable => Vec::new(),
        }
    }

    /// Describes the change for the audit log.
    #[must_use]
    pub fn describe(&self) -> String {
        let whole = match self {
            AccountChange::AddUser { user, .. } => format!("user {user} is added"),
            AccountChange::RemoveUser { user } => format!("user {user} is removed"),
            AccountChange::SetPassword { user, .. } => format!("user {user} has a new password"),
            AccountChange::GrantRole { user, role } => format!("user {user} gets role {role:?}"),
            AccountChange::RevokeRole { user, role } => format!("user {user} loses role {role:?}"),
            AccountChange::AddRole { role } => format!("role {role:?} is added"),
            AccountChange::RemoveRole { role } => format!("role {role:?} is removed"),
            AccountChange::GrantRange { role, grant } => format!("role {role:?} may {grant}"),
            AccountChange::RevokeRange { role, key, .. } => {
                format!("role {role:?} loses a grant that begins at {key}")
            }
            AccountChange::Enable { .. } => "authentication is switched on".to_owned(),
            AccountChange::Disable => "authentication is switched off".to_owned(),
            AccountChange::Install { users, roles, enable } => {
                let switch = if *enable { ", and authentication is switched on" } else { "" };
                format!("{} users and {} roles are installed{switch}", users.len(), roles.len())
            }
        };

        // Keys can be long, and the coordinators keep the descriptions of recent changes.
        whole.chars().take(1_000).collect()
    }

    /// Returns true if the limit on size applies. It must never prevent taking access away.
    const fn adds_entries(&self) -> bool {
        matches!(
            self,
            AccountChange::AddUser { .. }
                | AccountChange::GrantRole { .. }
                | AccountChange::AddRole { .. }
                | AccountChange::GrantRange { .. }
                | AccountChange::Install { .. }
        )
    }
}

impl Recorded {
    /// Returns the next configuration, or `None` if the change is already in force.
    ///
    /// # Errors
    /// Why the change is refused.
    pub fn with_accounts(&self, change: &AccountChange) -> Result<Option<Recorded>, UserError> {
        let mut next = self.clone();
        self.apply_account_change(&mut next.config, change.clone())?;
        next.config.settle_switch(&self.config, *change == AccountChange::Disable);
        if next == *self {
            return Ok(None);
        }

        if change.adds_entries() {
            check_size(&next.config)?;
        }
        next.config.config_version = self.config.config_version.next();
        Ok(Some(next))
    }

    fn apply_account_change(
        &self,
        next: &mut Config,
        change: AccountChange,
    ) -> Result<(), UserError> {
        let is_on = self.config.checks_users();
        let keep_root = |is_affected: bool| match is_on && is_affected {
            true => Err(UserError::RootNeeded),
            false => Ok(()),
        };

        match change {
            AccountChange::AddUser { user, .. } if next.users.contains_key(&user) => {
                return Err(UserError::Exists(user));
            }
            AccountChange::AddUser { user, account } => self.put_account(next, user, account)?,
            AccountChange::RemoveUser { user } => {
                keep_root(user.as_str() == ROOT_USER)?;
                next.users.remove(&user).ok_or(UserError::Unknown(user))?;
            }
            AccountChange::SetPassword { user, password } => {
                let user = user_mut(next, &user)?;
                user.password = password.filter(|_| !user.no_password);
                user.end_sessions();
            }
            AccountChange::GrantRole { user, role } => {
                user_mut(next, &user)?.roles.insert(role.clone());
                require_role(next, &role)?;
            }
            AccountChange::RevokeRole { user, role } => {
                keep_root(user.as_str() == ROOT_USER && role == ROOT_ROLE)?;
                if !user_mut(next, &user)?.roles.remove(&role) {
                    return Err(UserError::RoleNotGranted { user, role });
                }
            }
            AccountChange::AddRole { role } if next.roles.contains_key(&role) => {
                return Err(UserError::RoleExists(role));
            }
            AccountChange::AddRole { role } => put_role(next, role, Role::default())?,
            AccountChange::RemoveRole { role } => {
                keep_root(role == ROOT_ROLE)?;
                for user in next.users.values_mut() {
                    user.roles.remove(&role);
                }
                next.roles.remove(&role).ok_or(UserError::UnknownRole(role))?;
            }
            AccountChange::GrantRange { role, grant } => grant_range(next, &role, grant)?,
            AccountChange::RevokeRange { role, key, range_end } => {
                let grants = &mut role_mut(next, &role)?.grants;
                let before = grants.len();
                grants.retain(|grant| (&grant.key, &grant.range_end) != (&key, &range_end));
                if grants.len() == before {
                    return Err(UserError::RangeNotGranted(role));
                }
            }
            AccountChange::Enable { needs_root } => {
                if needs_root && !is_on {
                    require_root(next)?;
                }
                next.authentication = Authentication::On;
            }
            AccountChange::Disable => next.authentication = Authentication::Off,
            AccountChange::Install { users, roles, enable } => {
                roles.into_iter().try_for_each(|(name, role)| put_role(next, name, role))?;
                users.into_iter().try_for_each(|(name, it)| self.put_account(next, name, it))?;
                if enable {
                    next.authentication = Authentication::On;
                }
            }
        }
        Ok(())
    }

    /// Gives a user an account's roles and password, and adds the user if it is missing.
    fn put_account(
        &self,
        next: &mut Config,
        name: UserName,
        account: Account,
    ) -> Result<(), UserError> {
        let Account { roles, password, no_password } = account;
        if name.as_str() == ANONYMOUS {
            return Err(UserError::Grant("anonymous stands for callers without a token"));
        }
        roles.iter().try_for_each(|role| require_role(next, role))?;

        let password = password.filter(|_| !no_password);
        let user = match next.users.remove(&name) {
            Some(mut user) => {
                if user.password != password {
                    user.end_sessions();
                }
                user
            }
            None => User { from_etcd: true, salt: Some(self.new_salt()), ..User::default() },
        };

        let user = User { roles, password, no_password, ..user };
        check(&name, &user)?;
        next.users.insert(name, user);
        Ok(())
    }
}

impl Config {
    /// Returns a checksum of everything that decides who may change users. A gateway sends it with a change that it has
    /// authorized, so that the change is refused if the gateway's configuration was out of date.
    #[must_use]
    pub fn access_checksum(&self) -> u32 {
        let switches = (self.authentication, self.parameters.require_credentials);
        let access = (&self.users, &self.roles, &self.issuers, switches);
        crc32c::crc32c(&serde_json::to_vec(&access).unwrap_or_default())
    }

    /// Sets the switch after a change of users. Unless `may_switch_off`, a cluster that checked its users still does.
    pub(crate) fn settle_switch(&mut self, before: &Config, may_switch_off: bool) {
        match (before.checks_users(), self.checks_users()) {
            (true, false) if !may_switch_off => self.authentication = Authentication::On,
            // As in etcd, no session outlasts a time without authentication.
            (false, true) => {
                let with_password = self.users.values_mut().filter(|it| it.password.is_some());
                with_password.for_each(User::end_sessions);
            }
            _ => {}
        }
        debug_assert!(may_switch_off || self.checks_users() || !before.checks_users());
    }
}

/// `anonymous` is no user of etcd's API.
fn user_mut<'a>(config: &'a mut Config, name: &UserName) -> Result<&'a mut User, UserError> {
    let user = config.users.get_mut(name).filter(|_| name.as_str() != ANONYMOUS);
    user.ok_or_else(|| UserError::Unknown(name.clone()))
}

fn role_mut<'a>(config: &'a mut Config, name: &str) -> Result<&'a mut Role, UserError> {
    config.roles.get_mut(name).ok_or_else(|| UserError::UnknownRole(name.to_owned()))
}

fn require_role(config: &Config, name: &str) -> Result<(), UserError> {
    if name == ROOT_ROLE || config.roles.contains_key(name) {
        return Ok(());
    }
    Err(UserError::UnknownRole(name.to_owned()))
}

fn require_root(config: &Config) -> Result<(), UserError> {
    match config.users.iter().find(|(name, _)| name.as_str() == ROOT_USER) {
        None => Err(UserError::NoRoot),
        Some((_, root)) if !root.is_root() => Err(UserError::RootLacksRole),
        Some(_) => Ok(()),
    }
}

/// Takes the grants unchecked, because older releases of etcd stored empty ranges, which allow nothing.
fn put_role(config: &mut Config, name: String, role: Role) -> Result<(), UserError> {
    if name.is_empty() {
        return Err(UserError::EmptyRoleName);
    }
    if name.len() > MAX_ROLE_NAME_BYTES {
        let what = format!("the role's name has {} bytes", name.len());
        return Err(UserError::TooMany { what, limit: MAX_ROLE_NAME_BYTES });
    }
    config.roles.insert(name, role);
    Ok(())
}

fn grant_range(config: &mut Config, role: &str, grant: RangeGrant) -> Result<(), UserError> {
    if grant.key.as_bytes().is_empty() || grant.range().is_empty() {
        return Err(UserError::EmptyRange);
    }

    // An installed role may have several grants for the same keys. All must change, or the access could not shrink.
    let grants = &mut role_mut(config, role)?.grants;
    let mut is_new = true;
    for old in
        grants.iter_mut().filter(|it| (&it.key, &it.range_end) == (&grant.key, &grant.range_end))
    {
        (old.access, is_new) = (grant.access, false);
    }
    if is_new {
        let position = grants.partition_point(|it| it.key <= grant.key);
        grants.insert(position, grant);
    }
    Ok(())
}

fn check_size(config: &Config) -> Result<(), UserError> {
    let bytes = serde_json::to_vec(&(&config.users, &config.roles)).map_or(0, |json| json.len());
    for (what, actual, limit) in [
        ("too many users", config.users.len(), USERS),
        ("too many roles", config.roles.len(), MAX_ROLES),
        ("users and roles take too many bytes", bytes, MAX_BYTES),
    ] {
        if actual > limit {
            return Err(UserError::TooMany { what: what.to_owned(), limit });
        }
    }
    Ok(())
}
