//! What a gateway is told, and its limits.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_api::Target;
use plinth_backup::{Destinations, MemoryBucket};
use plinth_runtime::Listener;
use plinth_service::{BODY_BUDGET, KnownCoordinators, PortSettings};
use plinth_system_config::JwksSource;
use plinth_tls::{ClientFiles, UserAcceptor};

/// Downloads the document at a JWKS URL, or returns why that failed.
pub type DownloadJwks = fn(JwksSource) -> BoxFuture<'static, Result<Vec<u8>, String>>;

/// The TLS of the port for etcd's API.
#[derive(Clone)]
pub struct EtcdTls {
    /// Performs the handshakes. It begins with the policy of `files`.
    pub acceptor: Arc<UserAcceptor>,
    /// The files of `--etcd-client-ca` and `--etcd-client-crl`.
    pub files: ClientFiles,
}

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

impl Default for EtcdConfig {
    fn default() -> EtcdConfig {
        EtcdConfig {
            connections: 4_096,
            streams: 16_384,
            watches: 32_768,
            txn_operations: 128,
            // The release whose permissions the gateway follows. Scanners flag earlier ones, and Go's client 3.7 can reject
            // those before 3.6. kubeadm requires 3.5.24. Kubernetes infers only that it may request watch progress, from
            // 3.5.13 on, and tries RangeStream whatever the version.
            version: "3.7.1".to_owned(),
        }
    }
}

/// A gateway's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The coordinators, used to find the cluster.
    pub coordinators: KnownCoordinators,
    /// The node's foreman, to announce itself to.
    pub foreman: Option<Target>,
    /// A directory on the disk that takes the temporary file of a snapshot. If it is empty, the system's is used.
    pub directory: PathBuf,
    /// Where people look at traces, as far as that is known: the cluster's page links there.
    pub traces: Option<String>,
    /// Downloads the keys of identity providers. The default always fails.
    pub download_jwks: DownloadJwks,
    /// True if the node has `--users-file`. The gateway then refuses anonymous callers while the cluster checks no users.
    pub expects_users: bool,
    /// Opens the destinations of backups. The default keeps them in memory.
    pub destinations: Arc<dyn Destinations>,
    /// The sizes and intervals of backups.
    pub backup: plinth_backup::Limits,
    /// How long a request may take before it is answered as unavailable. 100 ms to 60 s.
    pub deadline: Duration,
    /// The duration from which a request is recorded as slow.
    pub slow_request: Duration,
    /// The settings of etcd's API, if it has a port.
    pub etcd: EtcdConfig,
    /// Connections to the HTTP API, at least 1.
    pub connections: usize,
    /// Requests for data that may be under way at a time, at least 1.
    pub requests: usize,
    /// Watches of the HTTP API that may wait at a time, at least 1.
    pub watches: usize,
    /// Interactive transactions that may be open at a time, at least 1.
    pub transactions: usize,
    /// Bytes of keys and values that all of them together may have written, at least 10 MB.
    pub transaction_bytes: usize,
    /// Bytes of keys and values that answers with more than one may have at a time, at least 40 MiB.
    pub answer_bytes: usize,
    /// Bytes of changes that all range watches together may buffer or be fetching, at least 64 MiB.
    pub watch_bytes: usize,
    /// Bytes of large request bodies held at a time, at least 32 MiB.
    pub body_bytes: usize,
}

impl Config {
    /// With a deadline of 5 s, 4,096 requests, 2,048 watches, 10,000 interactive transactions of
    /// 256 MiB together, and 256 MiB each for responses, watches and request bodies.
    #[must_use]
    pub fn new(coordinators: Vec<Target>, foreman: Option<Target>) -> Config {
        let deadline = Duration::from_secs(5);
        Config {
            coordinators: coordinators.into(),
            foreman,
            directory: PathBuf::new(),
            traces: None,
            download_jwks: |_| {
                Box::pin(async { Err("this gateway has no HTTP client".to_owned()) })
            },
            expects_users: false,
            destinations: Arc::new(MemoryBucket::default()),
            backup: plinth_backup::Limits::default(),
            deadline,
            slow_request: Duration::from_millis(100),
            etcd: EtcdConfig::default(),
            connections: PortSettings::default().connections,
            requests: 4_096,
            watches: 2_048,
            transactions: 10_000,
            transaction_bytes: 256 << 20,
            answer_bytes: 256 << 20,
            watch_bytes: 256 << 20,
            body_bytes: BODY_BUDGET,
        }
    }

    /// Returns how long a request may wait for its user's rate limits. `timeout` is the client's, if it has named one.
    pub(crate) fn rate_wait(&self, timeout: Option<Duration>) -> Duration {
        timeout.map_or(self.deadline, |timeout| timeout.min(self.deadline)) / 5 * 4
    }

    /// Returns how long a request may wait for a slot. A call of etcd's API needs two.
    pub(crate) fn slot_wait(&self, timeout: Option<Duration>) -> Duration {
        self.rate_wait(timeout) / 2
    }

    /// Returns the limits of the HTTP API's port.
    pub(crate) fn port_settings(&self) -> PortSettings {
        let default = PortSettings::default();
        // The limits on requests and watches come first, because their errors explain more.
        let streams = default.streams.max(2 * self.requests + self.watches);
        PortSettings { connections: self.connections, streams, ..default }
    }

    /// Sets each of the four byte budgets, but none below its minimum.
    #[must_use]
    pub fn with_budgets(self, bytes: usize) -> Config {
        Config {
            transaction_bytes: bytes.max(10 << 20),
            answer_bytes: bytes.max(40 << 20),
            watch_bytes: bytes.max(64 << 20),
            body_bytes: bytes.max(32 << 20),
            ..self
        }
    }
}
