//! The configuration of a standby, and of the primary that it becomes (ADR 45).

use plinth_types::{ClusterId, ConfigVersion, Epoch, Version};
use serde::{Deserialize, Serialize};

/// One period in which a cluster is the primary. Each promotion begins one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Tenure {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The name of the promotion, or the cluster's id if it was never promoted.
    pub name: String,
}

/// Makes a restore of the whole cluster follow its backup until the cluster is promoted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Standby {
    /// The configuration that made the cluster a standby, or 0 if it was founded as one.
    pub since: ConfigVersion,
    /// The first primary that the standby follows. A former primary has its own tenure here.
    pub primary: Tenure,
    /// The last epoch that began while this cluster was the primary. Absent once it follows another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub demoted_in: Option<Epoch>,
    /// True if an operator has allowed a former primary to discard the commits that its successor lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discards: bool,
    /// This cluster's version when it last took the primary's users. Absent until it has any, and it then serves nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users_at: Option<Version>,
    /// The retention period of the primary's backup, in milliseconds, which a promotion continues with.
    pub retention_ms: u64,
    /// The interval between the primary's uploads, in milliseconds, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// The promotion in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promotion: Option<Promotion>,
}

/// An operator's request to make a standby the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Promotion {
    /// A random name, which the new tenure gets.
    pub name: String,
    /// True if the standby does not wait for the primary's last commits.
    pub is_forced: bool,
    /// How long no lease expires afterwards, in milliseconds.
    pub lease_grace_ms: u64,
    /// A version that the new primary must begin above.
    pub min_version: Version,
}

/// The promotion that has made a cluster the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Promoted {
    /// The name of the cluster's tenure.
    pub name: String,
    /// The last primary that the cluster followed.
    pub replaced: Tenure,
    /// No lease expires until the lease clock has this reading, in milliseconds.
    pub leases_held_until_ms: u64,
}
