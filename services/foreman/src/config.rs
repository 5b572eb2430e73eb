//! What a foreman is told.

use std::path::PathBuf;
use std::time::Duration;

use plinth_api::Target;
use plinth_types::{ClusterId, ServiceKind, ServiceName, Zone};
use tokio::sync::watch;

/// How often a foreman reports to each coordinator, at least.
pub(crate) const REPORT_EVERY: Duration = Duration::from_millis(500);
/// How long a report may take.
pub(crate) const REPORT_LIMIT: Duration = Duration::from_secs(1);
/// How long a foreman may be refused its node's name before it gives up: the one before it may be just ending.
pub(crate) const REFUSED_FOR: Duration = Duration::from_secs(2);
/// How long workers have to end by themselves when the foreman stops.
pub(crate) const STOP_GRACE: Duration = Duration::from_secs(3);
/// How long the other workers outlive a gateway that is finishing the backup. With [`STOP_GRACE`] it stays below the time
/// that the foreman itself has.
pub(crate) const GATEWAY_GRACE: Duration = Duration::from_millis(1_600);
/// How long the foreman outlives its workers after a handover. The director removes their storages from the live layout in
/// this time, while connections to them are still refused. Afterwards the address may not respond at all.
pub(crate) const LAST_REPORT: Duration = Duration::from_millis(400);
/// How long a process may take to show that it lives, where another one claims its name.
pub(crate) const ALIVE_LIMIT: Duration = Duration::from_millis(400);
/// The longest wait of a request, in milliseconds.
pub(crate) const MAX_WAIT_MS: u64 = 30_000;
/// Requests that wait for the driver; more are held back at their senders.
pub(crate) const QUEUE: usize = 256;

/// What a foreman is told.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's directory. One process has it, and one cluster.
    pub directory: PathBuf,
    /// What the node fails together with.
    pub zone: Zone,
    /// The cluster it must belong to, from the cluster file; another one in the directory is
    /// refused.
    pub cluster: Option<ClusterId>,
    /// Every coordinator.
    pub coordinators: Vec<Target>,
    /// Workers that run whatever the layout says: coordinator, director, gateway.
    pub statics: Vec<ServiceName>,
    /// True if the gateway among `statics` refuses anonymous callers. `None` if there is no such gateway.
    pub requires_credentials: Option<bool>,
    /// The kinds of worker that a director may ask for.
    pub kinds: Vec<ServiceKind>,
    /// How long to wait for a directory that another process still has: one that is just ending.
    pub lock_patience: Duration,
    /// Becomes true to stop the node after a handover. A stop that is requested through the context has none.
    pub planned_stop: Option<watch::Receiver<bool>>,
    /// The longest delay of a planned stop while the cluster depends on this node. Setting `planned_stop` again ends it.
    pub stop_wait: Duration,
}

impl Config {
    /// The kinds that a foreman makes unless told otherwise.
    pub const KINDS: [ServiceKind; 5] = [
        ServiceKind::Sequencer,
        ServiceKind::CommitProxy,
        ServiceKind::Resolver,
        ServiceKind::Log,
        ServiceKind::Storage,
    ];
}
