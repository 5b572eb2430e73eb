//! The stored bytes and the load of each user.

use plinth_types::UserName;
use serde::{Deserialize, Serialize};

use crate::activity::MissingGateway;

/// The path at a gateway where `GET` returns a [`UsageReport`].
pub const USAGE_PATH: &str = "/v1/usage";

/// The usage of all users, summed over the gateways.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UsageReport {
    /// Every user, in the order of their names.
    pub users: Vec<UserUsage>,
    /// The number of gateways whose requests are included.
    pub gateways: u32,
    /// The gateways whose requests are not included.
    pub missing: Vec<MissingGateway>,
}

/// The usage of one user. Each gateway counts `waited_ms` and the refusals from its own start.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UserUsage {
    /// The user's name.
    pub name: UserName,
    /// The bytes of keys and values in the user's writable ranges. With a quota, its leases are
    /// included. This is an estimate unless the user is full or has few keys, and is omitted if no storage could give one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
    /// The storage quota that binds the user, in bytes. Omitted if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// True if a gateway has found that the user has reached its quota.
    pub full: bool,
    /// The user's requests per second, measured for a second.
    pub requests_per_second: f64,
    /// The bytes per second that count towards the user's limit on bytes, measured for a second.
    pub bytes_per_second: f64,
    /// The number of requests that are waiting for their turn now.
    pub waiting: u64,
    /// The total time that the user's requests have waited, in milliseconds.
    pub waited_ms: u64,
    /// The number of open watches.
    pub watches: u64,
    /// The number of requests that were refused because of overload, or of a limit other than the quota.
    pub refusals: u64,
    /// The number of writes that were refused because of the storage quota.
    pub quota_refusals: u64,
}
