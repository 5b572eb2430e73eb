//! The import of an etcd, whose keys keep their revisions and leases.
//!
//! An import begins on an empty cluster, sends all keys and then all leases in batches, and finishes. Meanwhile the
//! cluster refuses requests for data. Every request may be repeated. The way back to etcd is an [`ExportSnapshot`].
//!
//! The import of one prefix takes the same steps beside other keys. It refuses only that prefix, and counts as one more write
//! of each key. The revisions that created the keys are kept.

mod changes;
pub mod comparison;
mod tenant;

use std::collections::BTreeMap;

use plinth_system_config::{Account, Role};
use plinth_types::{Key, UserName, Value, ValueBytes, Version};
use serde::{Deserialize, Serialize};

pub use self::changes::{ChangedRange, EtcdChanges};
pub use self::tenant::{
    check_tenant_key, check_tenant_roles, is_tenant_user, neighbours_keys, retain_tenant_roles,
};
use crate::Endpoint;
use crate::coordinator::Begun;
use crate::leases::Ttl;

/// The highest revision that can be imported. It allows for a hundred [eras](Version::era_start), because the
/// source may be a snapshot of Plinth.
pub const REVISION_LIMIT: Version = Version(100_000_000_000_000_000);
/// The most keys and leases in one batch.
pub const BATCH_LIMIT: usize = 1_000;

/// Begins an import, and discards an earlier one that has not finished.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginImport {
    /// A random name of 1 to 64 bytes, which the later requests repeat.
    #[schema(min_length = 1, max_length = 64)]
    pub id: String,
    /// A revision that no imported key exceeds. The cluster's version is raised above it.
    pub revision: Version,
    /// Only check that the import could begin.
    #[serde(default)]
    pub dry_run: bool,
    /// etcd's users and roles. They are installed before any key is stored, and remain if the import is abandoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accounts: Option<ImportedAccounts>,
    /// Import only this prefix, which must be empty, while the cluster serves its other keys. The keys keep `created`,
    /// and get a new `changed`.
    /// Only the users and roles that can use no other keys are installed, and none is replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Key>,
    /// With `prefix`, up to 1,000 ids of its leases. The request is refused if the cluster has one of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leases: Vec<i64>,
}

/// The users and roles of an etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ImportedAccounts {
    /// The users, by name. An existing user gets its namesake's roles and password, and keeps its tokens and grants.
    pub users: BTreeMap<UserName, Account>,
    /// The roles, by name. Each replaces its namesake.
    pub roles: BTreeMap<String, Role>,
    /// True if etcd's authentication is on. The import then switches it on too. It never switches it off.
    pub enabled: bool,
}

/// The result for the users and roles of an import. In a dry run, it is the expected result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AccountsOutcome {
    /// False if they are left out. A warning then gives the reason.
    pub installed: bool,
    /// The ways in which access to the cluster differs from access to etcd.
    pub warnings: Vec<String>,
}

/// A key as etcd stores it.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportedKey {
    /// The key to store.
    pub key: Key,
    /// The key's value.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
    /// The revision that created the key.
    pub created: Version,
    /// The revision that last changed the key.
    pub changed: Version,
    /// The number of writes since the key was created, which etcd calls its version.
    pub count: u64,
    /// etcd's id of the key's lease, or 0.
    #[serde(default)]
    pub lease: i64,
}

/// A lease of etcd.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportedLease {
    /// The lease's id in etcd.
    pub id: i64,
    /// How long the lease lasts after each renewal.
    pub ttl: Ttl,
    /// How long the lease lasts unless it is renewed.
    pub remaining: Ttl,
}

/// Keys and leases that are committed together.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportBatch {
    /// The import's name.
    pub id: String,
    /// The keys to store.
    #[serde(default)]
    pub keys: Vec<ImportedKey>,
    /// The leases. Send each after all its keys, or it could expire without removing them.
    #[serde(default)]
    pub leases: Vec<ImportedLease>,
}

/// Finishes an import.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FinishImport {
    /// The import's name.
    pub id: String,
    /// etcd's latest revision. From now on, etcd's API reports it and all earlier ones as compacted for the
    /// imported keys.
    pub revision: Version,
    /// With this, a watch in etcd's API continues from an earlier revision if its keys have not changed since. The import of a
    /// prefix beside other keys ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<EtcdChanges>,
}

/// The result of a step of an import.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImportStep {
    /// The cluster's version after the step.
    pub version: Version,
    /// Present if the request had `accounts`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accounts: Option<AccountsOutcome>,
}

impl ImportStep {
    /// Returns the result of a step without users and roles.
    #[must_use]
    pub const fn at(version: Version) -> ImportStep {
        ImportStep { version, accounts: None }
    }
}

/// Requests a snapshot that etcd restores.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExportSnapshot {
    /// The prefix of the keys, which must not be empty or end inside the name of another folder. Without it, the snapshot has
    /// all keys, leases, users and roles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Key>,
    /// The password of the new user `root` in the snapshot of a prefix. Without it, only a certificate
    /// identifies that user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_password: Option<String>,
    /// Leaves out the keys that no replica can read, instead of failing. The response then begins with a line that names
    /// them in JSON, as `{"skipped_keys":[]}`, and the file follows the line break.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_damaged: bool,
}

/// The line before a snapshot that was requested with `skip_damaged`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SkippedKeys {
    /// The keys that the snapshot lacks, in order.
    pub skipped_keys: Vec<Key>,
}

/// Begins an epoch whose versions are above this one.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SkipVersions {
    /// The version that the new epoch begins above. It must not exceed the highest revision that can be imported.
    pub above: Version,
}

/// `POST /v1/version_skips` of a coordinator. The request is not durable: check the version, and repeat it if necessary.
pub const SKIP_VERSIONS: Endpoint<SkipVersions, Begun> = Endpoint::post("/v1/version_skips");
