//! The reads with which `plinth compare` holds the cluster against an etcd.

use plinth_types::{Key, Version};
use serde::{Deserialize, Serialize};

use super::{ImportedAccounts, ImportedKey};
use crate::leases::{LeaseId, Ttl};

/// Requests the next keys with a prefix.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeysQuery {
    /// The prefix, which is empty for all keys.
    pub prefix: Key,
    /// The first key to return.
    pub from: Key,
}

/// Consecutive keys in etcd's terms, all at one version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ComparedKeys {
    /// The keys, in order.
    pub keys: Vec<ImportedKey>,
    /// The first key that the page does not cover. Absent if it reaches the end of the prefix.
    pub next: Option<Key>,
    /// Present if the cluster follows etcd: the revision at which etcd had these keys.
    pub followed_revision: Option<Version>,
    /// True if the prefix was imported beside other keys, which counts as one more write of each key.
    pub is_tenant: bool,
}

/// Requests the next leases.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeasesQuery {
    /// The `next` of the previous page.
    #[serde(default)]
    pub from: Option<LeaseId>,
}

/// Some of the leases of etcd's API.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ComparedLeases {
    /// The leases, in no useful order.
    pub leases: Vec<ComparedLease>,
    /// The position of the next page, unless this is the last.
    pub next: Option<LeaseId>,
}

/// A lease of etcd's API.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ComparedLease {
    /// The id that etcd's clients see.
    pub id: i64,
    /// How long the lease lasts after each renewal.
    pub ttl: Ttl,
}

/// Requests the differences from etcd's users and roles. The gateway finds them, because it reveals no hash of a password.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AccountsQuery {
    /// etcd's users and roles.
    pub accounts: ImportedAccounts,
    /// True if the cluster may have further ones, which belong to other tenants.
    #[serde(default)]
    pub is_tenant: bool,
}

/// The response to an [`AccountsQuery`].
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ComparedAccounts {
    /// All differences.
    pub differences: Vec<Difference>,
}

/// The kind of item that differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DifferenceKind {
    /// A key.
    Key,
    /// A lease.
    Lease,
    /// A user.
    User,
    /// A role.
    Role,
    /// A setting of the whole store.
    Setting,
}

/// One way in which the cluster differs from etcd. It never has a value or a password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Difference {
    /// The kind of the item.
    pub kind: DifferenceKind,
    /// The item's name. A key has the escapes of `--escaped`, and a lease is in hexadecimal.
    pub name: String,
    /// The property that differs, such as `exists`, `value` or `mod_revision`.
    pub field: String,
    /// The property in etcd.
    pub etcd: String,
    /// The property in the cluster.
    pub cluster: String,
}

impl Difference {
    /// Returns the difference in one property of an item, unless both stores agree.
    pub fn between<T: PartialEq + ToString>(
        kind: DifferenceKind,
        name: impl FnOnce() -> String,
        field: &str,
        etcd: T,
        cluster: T,
    ) -> Option<Difference> {
        if etcd == cluster {
            return None;
        }
        let (etcd, cluster) = (etcd.to_string(), cluster.to_string());
        Some(Difference { kind, name: name(), field: field.to_owned(), etcd, cluster })
    }
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Difference { kind, name, field, etcd, cluster } = self;
        let kind = match kind {
            DifferenceKind::Key => "key",
            DifferenceKind::Lease => "lease",
            DifferenceKind::User => "user",
            DifferenceKind::Role => "role",
            DifferenceKind::Setting => "setting",
        };
        write!(f, "{kind} {name}: {field}: {etcd} in etcd, {cluster} in the cluster")
    }
}
