//! What a gateway is told, and its limits.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plinth_access::signed_tokens::DownloadJwks;
use plinth_api::Target;
use plinth_backup::{Destinations, MemoryBucket};
use plinth_data::limits::Limits;
use plinth_etcd_api::config::EtcdConfig;
use plinth_http_api::state::HttpConfig;
use plinth_service::{BODY_BUDGET, KnownCoordinators, PortSettings};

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

    pub(crate) fn data_limits(&self) -> Limits {
        Limits {
            deadline: self.deadline,
            requests: self.requests,
            watches: self.watches,
            grouped_watches: self.etcd.watches,
            answer_bytes: self.answer_bytes,
            watch_bytes: self.watch_bytes,
            body_bytes: self.body_bytes,
            hold_timeout: self.backup.hold_timeout,
        }
    }

    pub(crate) fn http(&self) -> HttpConfig {
        HttpConfig {
            foreman: self.foreman.clone(),
            traces: self.traces.clone(),
            connections: self.connections,
            transactions: self.transactions,
            transaction_bytes: self.transaction_bytes,
        }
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
