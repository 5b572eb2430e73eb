//! The settings with which a service starts, as a process or as a task.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use plinth_api::Target;
use plinth_service::{Secrets, StateReads};
use plinth_types::{ServiceRef, Zone};
use tokio::sync::watch;

use crate::cluster_file::ClusterFile;
use crate::etcd::EtcdLaunch;
use crate::tls::Tls;

/// The settings of one service.
#[derive(Clone)]
pub struct Launch {
    /// Which service.
    pub service: ServiceRef,
    /// The failure zone of its node.
    pub zone: Zone,
    /// Where it listens.
    pub bind: String,
    /// The ports from which to select one if `bind` has port 0.
    pub ports: Option<RangeInclusive<u16>>,
    /// Where others reach it, if not there.
    pub advertise: Option<String>,
    /// Its directory; the node's for a foreman.
    pub directory: PathBuf,
    /// Its node's foreman.
    pub foreman: Option<Target>,
    /// The cluster.
    pub cluster: Arc<ClusterFile>,
    /// The secrets that authenticate callers.
    pub secrets: Secrets,
    /// Who may read the cluster's state.
    pub state_reads: StateReads,
    /// Whether it was said that others may read along.
    pub insecure: bool,
    /// The TLS settings, if its connections are encrypted.
    pub tls: Option<Tls>,
    /// A gateway's port for etcd's API.
    pub etcd: Option<EtcdLaunch>,
    /// True if it calls other services only by HTTP.
    pub no_links: bool,
    /// Where people look at traces, as far as that is known.
    pub traces: Option<String>,
    /// Becomes true when it is to stop.
    pub stop: watch::Receiver<bool>,
}
