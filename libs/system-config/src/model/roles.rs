//! Roles, which users share, and the switch that decides whether users are checked at all.

use plinth_types::{Key, KeyRange};
use serde::{Deserialize, Serialize};

use crate::Permission;

/// A named list of grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Role {
    /// The role's grants, in the order of their first keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<RangeGrant>,
}

/// Access to a key or a range, in etcd's notation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RangeGrant {
    /// The operations that the grant allows.
    pub access: RangeAccess,
    /// The key, or the first key of the range.
    pub key: Key,
    /// The first key after the range. If omitted, the grant covers one key. A single zero byte means that the range has no end.
    #[serde(default, skip_serializing_if = "super::users::is_empty")]
    pub range_end: Key,
}

/// The operations that a role's grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RangeAccess {
    /// Reading and watching.
    Read,
    /// Writing and deleting.
    Write,
    /// All of these.
    ReadWrite,
}

impl RangeAccess {
    /// Returns the equivalent permissions.
    #[must_use]
    pub const fn permissions(self) -> &'static [Permission] {
        match self {
            RangeAccess::Read => &[Permission::Read, Permission::Watch],
            RangeAccess::Write => &[Permission::Write],
            RangeAccess::ReadWrite => &[Permission::Read, Permission::Write, Permission::Watch],
        }
    }
}

impl RangeGrant {
    /// Returns the keys that the grant names, which may include system keys.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        match (self.key.as_bytes(), self.range_end.as_bytes()) {
            (_, []) => KeyRange::single(&self.key),
            // etcd has no empty key, so this is its notation for all keys.
            ([0], [0]) => KeyRange::all(),
            (_, [0]) => KeyRange { from: self.key.clone(), to: None },
            _ => KeyRange::new(self.key.clone(), self.range_end.clone()),
        }
    }
}

/// Describes the grant for people, as in `read+write jobs/*`.
impl std::fmt::Display for RangeGrant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let access = match self.access {
            RangeAccess::Read => "read",
            RangeAccess::Write => "write",
            RangeAccess::ReadWrite => "read+write",
        };
        let (key, range) = (&self.key, self.range());
        match &range.to {
            None if range == KeyRange::all() => write!(f, "{access} all"),
            None => write!(f, "{access} from {key} on"),
            Some(_) if range.as_single().is_some() => write!(f, "{access} {key}"),
            Some(_) if range == KeyRange::of_prefix(key) => write!(f, "{access} {key}*"),
            Some(end) => write!(f, "{access} from {key} up to {end}"),
        }
    }
}

/// The switch that decides whether callers are confined to the grants of users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Authentication {
    /// Never set. Users are checked once there is one who was not added through etcd's API. Until then, only gateways on
    /// loopback serve anonymous callers.
    #[default]
    Automatic,
    /// On, even without users.
    On,
    /// Off, because an operator has opened the cluster.
    Off,
}

impl Authentication {
    /// Returns true for the default, which is not stored.
    #[must_use]
    pub const fn is_automatic(&self) -> bool {
        matches!(self, Authentication::Automatic)
    }

    /// Returns true if users are checked. `has_own_users` finds out whether any user was not added through etcd's API.
    #[must_use]
    pub fn is_on(self, has_own_users: impl FnOnce() -> bool) -> bool {
        match self {
            Authentication::Automatic => has_own_users(),
            Authentication::On => true,
            Authentication::Off => false,
        }
    }
}
