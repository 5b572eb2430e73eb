//! The configuration of a cluster that follows an etcd (ADR 54).

use serde::{Deserialize, Serialize};

/// The way to an etcd. As for a bucket, the secrets stay in files, which every gateway must have
/// and reads whenever it connects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EtcdSource {
    /// The client URLs of etcd's members.
    pub endpoints: Vec<String>,
    /// The PEM file with the authority of etcd's certificates. Without it, the system's are trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<String>,
    /// The PEM file with a client certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_file: Option<String>,
    /// The PEM file with the key of that certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<String>,
    /// A user of etcd with the role `root`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The file with that user's password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_file: Option<String>,
}

/// An import that keeps copying its etcd. It outlasts the switch, so that later changes in etcd
/// are noticed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Following {
    /// The import's random name.
    pub id: String,
    /// The name of the import's fence, which the switch lifts.
    pub fence: String,
    /// The way to etcd.
    pub source: EtcdSource,
    /// etcd's cluster id. An endpoint that reports another is not used.
    pub cluster: u64,
    /// False if etcd's users and roles are left out.
    pub copies_users: bool,
    /// True once this configuration has etcd's users, so that gateways can admit its clients.
    pub is_forwarding: bool,
}
