//! The port and the limits of etcd's API.

use plinth_runtime::Listener;
use plinth_status::client_certificates::EtcdTls;

/// The port on which a gateway serves etcd's API.
pub struct EtcdPort {
    /// The socket, without TLS.
    pub listener: Listener,
    /// The URL at which clients reach it.
    pub url: String,
    /// Adds TLS to each connection.
    pub tls: Option<EtcdTls>,
    /// True if clients need a certificate or a token even while the cluster has no users, also at the HTTP API.
    pub requires_credentials: bool,
}

/// The limits of etcd's API, each at least 1, and the version that it reports.
#[derive(Clone, Debug)]
pub struct EtcdConfig {
    /// Connections to its port.
    pub connections: usize,
    /// Open streams, and calls that wait for a lock or an election. Kubernetes opens a stream for every watch.
    pub streams: usize,
    /// Watches on all streams. They share their requests to storages, so each costs only a few kilobytes.
    pub watches: usize,
    /// Operations in a Txn, counted as by etcd's `--max-txn-ops`.
    pub txn_operations: usize,
    /// The release of etcd that clients are told, as `MAJOR.MINOR.PATCH`.
    pub version: String,
}

impl EtcdConfig {
    /// Returns the `MAJOR.MINOR` of [`EtcdConfig::version`].
    pub(crate) fn series(&self) -> &str {
        self.version.rsplit_once('.').map_or(&self.version, |(series, _)| series)
    }
}

impl Default for EtcdConfig {
    fn default() -> EtcdConfig {
        EtcdConfig {
            connections: 4_096,
            streams: 16_384,
            watches: 32_768,
            txn_operations: 128,
            // The newest release against whose security fixes the gateway was checked. Scanners flag earlier ones, and Go's client 3.7 can reject
            // those before 3.6. kubeadm requires 3.5.24. Kubernetes infers only that it may request watch progress, from
            // 3.5.13 on, and tries RangeStream whatever the version.
            version: "3.7.5".to_owned(),
        }
    }
}
