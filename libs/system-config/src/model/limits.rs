//! The limits that bind a user: its own, or else the cluster's defaults.

use serde::{Deserialize, Serialize};

use crate::{LimitKind, Parameters, SystemConfig, User};

/// One limit of each kind. An omitted one is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UserLimits {
    /// The maximum requests per second at each gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// The maximum bytes of requests and responses per second at each gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// The storage quota for a user's writable prefixes, in bytes of keys and values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_bytes: Option<u64>,
    /// The maximum open watches at each gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watches: Option<u32>,
}

impl UserLimits {
    /// Returns true if nothing is limited.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        *self == UserLimits::default()
    }
}

impl Parameters {
    /// Returns the limits of users who have none of their own.
    #[must_use]
    pub fn default_limits(&self) -> UserLimits {
        UserLimits {
            requests_per_second: Some(self.default_requests_per_second).filter(|rate| *rate > 0),
            bytes_per_second: Some(self.default_bytes_per_second).filter(|rate| *rate > 0),
            storage_bytes: Some(self.default_storage_bytes).filter(|bytes| *bytes > 0),
            watches: Some(self.default_watches).filter(|watches| *watches > 0),
        }
    }
}

impl<S> SystemConfig<S> {
    /// Returns the limits that bind a user. No default binds an administrator or a user with the role `root`.
    #[must_use]
    pub fn limits_of(&self, user: &User) -> UserLimits {
        let is_root = user.is_root();
        let defaults = |kind: LimitKind| {
            if is_root || user.exempt.contains(&kind) {
                UserLimits::default()
            } else {
                self.parameters.default_limits()
            }
        };

        UserLimits {
            requests_per_second: user
                .requests_per_second
                .or(defaults(LimitKind::RequestsPerSecond).requests_per_second),
            bytes_per_second: user
                .bytes_per_second
                .or(defaults(LimitKind::BytesPerSecond).bytes_per_second),
            storage_bytes: user.storage_bytes.or(defaults(LimitKind::StorageBytes).storage_bytes),
            watches: user.watches.or(defaults(LimitKind::Watches).watches),
        }
    }

    /// Returns the storage quota that binds a user, in bytes.
    #[must_use]
    pub fn storage_quota(&self, user: &User) -> Option<u64> {
        self.limits_of(user).storage_bytes
    }

    /// Returns a copy of a user with the limits that bind it. The copy is for enforcing them: stored, it would no longer
    /// follow the defaults.
    #[must_use]
    pub fn with_resolved_limits(&self, user: &User) -> User {
        let UserLimits { requests_per_second, bytes_per_second, storage_bytes, watches } =
            self.limits_of(user);
        User { requests_per_second, bytes_per_second, storage_bytes, watches, ..user.clone() }
    }
}
