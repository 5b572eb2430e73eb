//! Users, as the administrator sees and changes them.

pub mod redaction;

use std::collections::{BTreeMap, BTreeSet};

use plinth_system_config::{
    ANONYMOUS, AccountChange, Amendment, Authentication, Grant, LimitKind, Recorded, Role, User,
    UserChange, UserError, UserLimits,
};
use plinth_types::{ConfigVersion, Epoch, UserName};
use serde::{Deserialize, Serialize};

use crate::config::PatchState;
use crate::{Endpoint, ErrorCode, Problem};

/// The prefix of every user token, by which secret scanners recognize one.
pub const TOKEN_PREFIX: &str = "plinth-";

/// A change to a user, as forwarded by gateways and coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangeUser {
    /// The user's name.
    pub name: UserName,
    /// The change to apply.
    pub change: UserChange,
}

impl ChangeUser {
    /// What it does, for people.
    #[must_use]
    pub fn describe(&self) -> String {
        let name = &self.name;
        match &self.change {
            UserChange::Add(_) => format!("user {name} is added"),
            UserChange::Remove => format!("user {name} is removed"),
            UserChange::Token { .. } => format!("user {name} has a new token"),
            UserChange::Amend(_) => format!("the grants or limits of user {name} are changed"),
        }
    }
}

/// The result of a change to a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UserChanged {
    /// The state of the change at the time of the response.
    pub state: PatchState,
    /// The number of the current configuration.
    pub config_version: ConfigVersion,
    /// The epoch that the change was made in.
    pub epoch: Epoch,
    /// The user after the change; null if it was removed.
    pub user: Option<ListedUser>,
}

crate::config::outcome!(UserChanged);

/// A change of users, roles or the switch for authentication, as forwarded by gateways and coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangeAccounts {
    /// The change to apply.
    pub change: AccountChange,
    /// A checksum of the users and roles by which the gateway authorized the change. If they have changed since, the
    /// request fails with `precondition_failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_checksum: Option<u32>,
}

impl ChangeAccounts {
    /// Returns the next configuration, or `None` if the change is already in force.
    pub(crate) fn apply(&self, recorded: &Recorded) -> Result<Option<Recorded>, Box<Problem>> {
        if self.access_checksum.is_some_and(|it| it != recorded.config.access_checksum()) {
            let detail = "the users or roles have changed since the request was authorized";
            return Err(Problem::new(ErrorCode::PreconditionFailed, detail).into());
        }
        recorded.with_accounts(&self.change).map_err(|error| refused(&error).into())
    }
}

/// The result of a change of users, roles or the switch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AccountsChanged {
    /// The state of the change at the time of the response.
    pub state: PatchState,
    /// The number of the current configuration.
    pub config_version: ConfigVersion,
    /// The epoch that the change was made in.
    pub epoch: Epoch,
}

crate::config::outcome!(AccountsChanged);

/// The position of the switch for authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthenticationSwitch {
    /// True if callers are confined to the grants of users.
    pub enabled: bool,
}

/// A user, without its tokens and password. The limits are the user's own, without the cluster's defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ListedUser {
    /// The user's name.
    pub name: UserName,
    /// The user's grants.
    pub grants: BTreeSet<Grant>,
    /// The number of valid tokens: two during a rotation.
    pub tokens: usize,
    /// The expiry time of the user's tokens, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_unix_ms: Option<u64>,
    /// The maximum requests per second at each gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// The storage quota for the user's writable prefixes, in bytes of keys and values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_bytes: Option<u64>,
    /// The maximum bytes of requests and responses per second at each gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// The maximum open watches at each gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watches: Option<u32>,
    /// The default limits that do not bind the user. Omitted if there are none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub exempt: BTreeSet<LimitKind>,
    /// The user's roles. Omitted if there are none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub roles: BTreeSet<String>,
    /// True if the user has a password for etcd's API. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_password: bool,
    /// True if the user was added through etcd's API, and so does not switch authentication on. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_etcd: bool,
}

impl ListedUser {
    /// A user of the configuration.
    #[must_use]
    pub fn new(name: &UserName, user: &User) -> ListedUser {
        ListedUser {
            name: name.clone(),
            grants: user.grants.clone(),
            tokens: user.tokens.len(),
            expires_unix_ms: user.expires_unix_ms,
            requests_per_second: user.requests_per_second,
            storage_bytes: user.storage_bytes,
            bytes_per_second: user.bytes_per_second,
            watches: user.watches,
            exempt: user.exempt.clone(),
            roles: user.roles.clone(),
            has_password: user.password.is_some(),
            from_etcd: user.from_etcd,
        }
    }

    /// Every user of a configuration, in the order of their names.
    #[must_use]
    pub fn all(recorded: &Recorded) -> Vec<ListedUser> {
        recorded.config.users.iter().map(|(name, user)| ListedUser::new(name, user)).collect()
    }
}

/// The cluster's users and roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Users {
    /// The users. While they are not checked, every client may read and write all keys, unless `require_credentials` or
    /// `refuses_anonymous` is true.
    pub users: Vec<ListedUser>,
    /// True if the parameter of this name refuses anonymous callers even without users. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_credentials: bool,
    /// True if the responding gateway refuses anonymous callers although users are not checked, for example because other
    /// machines can reach it and nobody has switched authentication off. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_anonymous: bool,
    /// The roles, by name. Omitted if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub roles: BTreeMap<String, Role>,
    /// The switch that decides whether users are checked. Omitted if `automatic`.
    #[serde(default, skip_serializing_if = "Authentication::is_automatic")]
    pub authentication: Authentication,
    /// The limits of users who have none of their own, except administrators and users with the role `root`. They are the
    /// parameters that begin with `default_`. Omitted if there are none.
    #[serde(default, skip_serializing_if = "UserLimits::is_unlimited")]
    pub default_limits: UserLimits,
}

impl Users {
    /// Lists the users and roles of a configuration, for a gateway that does or does not serve anonymous callers.
    #[must_use]
    pub fn of(recorded: &Recorded, serves_anonymous: bool) -> Users {
        let config = &recorded.config;
        Users {
            users: ListedUser::all(recorded),
            require_credentials: config.parameters.require_credentials != 0,
            refuses_anonymous: !serves_anonymous && !config.checks_users(),
            roles: config.roles.clone(),
            authentication: config.authentication,
            default_limits: config.parameters.default_limits(),
        }
    }

    /// Returns true if callers are confined to the grants of these users.
    #[must_use]
    pub fn are_checked(&self) -> bool {
        self.authentication.is_on(|| self.users.iter().any(|user| !user.from_etcd))
    }

    /// Returns true if callers without credentials may read and write all keys at the responding gateway.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.are_checked() && !self.require_credentials && !self.refuses_anonymous
    }
}

/// A request to add a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    /// The user's name. `anonymous` stands for callers without a token.
    pub name: UserName,
    /// The user's grants.
    #[serde(default)]
    pub grants: BTreeSet<Grant>,
    /// The expiry time of the user's tokens, in Unix milliseconds. If omitted, they never expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_unix_ms: Option<u64>,
    /// The maximum requests per second at each gateway, at least 1. If omitted, the default applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub requests_per_second: Option<u32>,
    /// The storage quota for the user's writable prefixes, in bytes of keys and values, at least 1. If omitted, the default
    /// applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub storage_bytes: Option<u64>,
    /// The maximum bytes of requests and responses per second at each gateway, at least 1. If omitted, the default applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub bytes_per_second: Option<u64>,
    /// The maximum open watches at each gateway, at least 1. If omitted, the default applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub watches: Option<u32>,
    /// The default limits that do not bind the user.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub exempt: BTreeSet<LimitKind>,
}

impl NewUser {
    /// Returns the request for a user with the grants, expiry and limits of `user`.
    #[must_use]
    pub fn like(name: UserName, user: User) -> NewUser {
        NewUser {
            name,
            grants: user.grants,
            expires_unix_ms: user.expires_unix_ms,
            requests_per_second: user.requests_per_second,
            storage_bytes: user.storage_bytes,
            bytes_per_second: user.bytes_per_second,
            watches: user.watches,
            exempt: user.exempt,
        }
    }
}

/// A user's new token. The cluster does not store it and cannot show it again.
#[derive(Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UserToken {
    /// The user that the token authenticates.
    pub user: ListedUser,
    /// The token, to be sent as `Authorization: Bearer …`. Absent for `anonymous`.
    pub token: Option<String>,
}

/// A request to replace a user's tokens with a given one.
#[derive(Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetToken {
    /// The token. It must be random, because the cluster stores a plain SHA-256 of it.
    #[schema(pattern = "^plinth-[A-Za-z0-9]{32,128}$")]
    pub token: String,
}

impl SetToken {
    /// Checks that `user` may have this token.
    ///
    /// # Errors
    /// The user is `anonymous`, or the token is malformed. The message does not contain the token.
    pub fn check(&self, user: &UserName) -> Result<(), String> {
        if user.as_str() == ANONYMOUS {
            return Err("anonymous stands for callers without a token, and has none".to_owned());
        }

        let random = self.token.strip_prefix(TOKEN_PREFIX).unwrap_or_default().as_bytes();
        if (32..=128).contains(&random.len()) && random.iter().all(u8::is_ascii_alphanumeric) {
            return Ok(());
        }
        Err(format!(
            "the token of {user} must be {TOKEN_PREFIX} followed by 32 to 128 random letters and digits"
        ))
    }
}

/// `PATCH /v1/users/{name}`.
pub type AmendUser = Amendment;

/// Why a user may not be changed so, or that nobody knows whether it is.
pub const REFUSALS: &[ErrorCode] = &[
    ErrorCode::NotFound,
    ErrorCode::DuplicateName,
    ErrorCode::Unsatisfiable,
    ErrorCode::LimitExceeded,
    ErrorCode::CommitUnknownResult,
];

/// Why a user can't be changed so, as a problem.
#[must_use]
pub fn refused(error: &UserError) -> Problem {
    let (code, field) = match error {
        UserError::Exists(_) => (ErrorCode::DuplicateName, "name"),
        UserError::Unknown(_) => (ErrorCode::NotFound, "name"),
        UserError::TokenInUse(_) => (ErrorCode::Unsatisfiable, "token"),
        UserError::NotGranted { .. } => (ErrorCode::Unsatisfiable, "revoke"),
        UserError::Grant(_) => (ErrorCode::InvalidRequest, "grants"),
        UserError::RoleExists(_) => (ErrorCode::DuplicateName, "role"),
        UserError::UnknownRole(_) => (ErrorCode::NotFound, "role"),
        UserError::EmptyRoleName => (ErrorCode::InvalidRequest, "role"),
        UserError::RoleNotGranted { .. } => (ErrorCode::Unsatisfiable, "role"),
        UserError::RangeNotGranted(_) => (ErrorCode::Unsatisfiable, "key"),
        UserError::EmptyRange => (ErrorCode::InvalidRequest, "grant"),
        UserError::NoRoot | UserError::RootLacksRole | UserError::RootNeeded => {
            (ErrorCode::Unsatisfiable, "user")
        }
        UserError::TooMany { .. } => (ErrorCode::LimitExceeded, "name"),
    };
    Problem::new(code, error.to_string()).with("field", field)
}

/// `PUT /v1/users`.
pub const CHANGE_USER: Endpoint<ChangeUser, UserChanged> = Endpoint::put("/v1/users");
/// `PUT /v1/accounts`.
pub const CHANGE_ACCOUNTS: Endpoint<ChangeAccounts, AccountsChanged> =
    Endpoint::put("/v1/accounts");
