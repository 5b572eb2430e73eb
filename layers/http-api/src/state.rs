//! The state that the HTTP API's handlers share.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use plinth_access::gatekeeper::Gatekeeper;
use plinth_api::Target;
use plinth_api::backup::BackupStopped;
use plinth_data::Topology;
use plinth_data::engine::Engine;
use plinth_data::memory::ResponseBudget;
use plinth_etcd_api::gateway::EtcdGateway;
use plinth_import::Imports;
use plinth_service::{Context, Failure};
use plinth_status::observer::Observer;
use plinth_status::rejoin::RejoinProbe;
use tokio::sync::{Mutex, Semaphore};

use super::execute::sessions::{Bounds, Sessions};

/// How long an administrative request waits for a starting gateway to learn the configuration.
const START: Duration = Duration::from_secs(1);

/// The settings that only the HTTP API needs.
pub struct HttpConfig {
    /// The node's foreman, if the gateway has one.
    pub foreman: Option<Target>,
    /// Where people look at traces. The cluster's page links there.
    pub traces: Option<String>,
    /// The maximum number of connections.
    pub connections: usize,
    /// Interactive transactions that may be open at a time.
    pub transactions: usize,
    /// Bytes of keys and values that all of them together may have written.
    pub transaction_bytes: usize,
}

/// The parts of a gateway that the HTTP API needs.
pub struct HttpParts {
    /// The service's runtime, tasks and peers.
    pub context: Context,
    /// The settings of this API.
    pub config: HttpConfig,
    /// Authenticates callers.
    pub gatekeeper: Arc<Gatekeeper>,
    /// The only way to users' keys.
    pub engine: Arc<Engine>,
    /// Runs the steps of imports.
    pub imports: Arc<Imports>,
    /// The view of the control plane.
    pub observer: Arc<Observer>,
    /// Decides whether the node has rejoined the cluster.
    pub rejoin: Arc<RejoinProbe>,
    /// Makes the snapshots of exports, and has the policy for client certificates.
    pub etcd: Arc<EtcdGateway>,
    /// The URL of etcd's API, if this gateway serves it.
    pub etcd_url: Option<String>,
}

/// The state of all handlers: the [`HttpParts`], and what requests keep between them. Cheap to clone.
#[derive(Clone)]
pub struct HttpGateway(Arc<Inner>);

struct Inner {
    parts: HttpParts,
    sessions: Sessions,
    /// Separate from the engine's budget, so that two gateways that forward to each other cannot deadlock.
    forwarded: ResponseBudget,
    /// Bounds the memory of reports that are being collected from all gateways.
    activity_reports: Semaphore,
    /// Held while a snapshot is exported, which bounds the memory and disk space of exports.
    export_turn: Arc<Mutex<()>>,
}

impl HttpGateway {
    /// Returns the state of a gateway that has served no request yet.
    pub fn new(parts: HttpParts) -> HttpGateway {
        let config = &parts.config;
        let bounds = Bounds { transactions: config.transactions, bytes: config.transaction_bytes };
        HttpGateway(Arc::new(Inner {
            sessions: Sessions::new(bounds),
            forwarded: ResponseBudget::new(parts.engine.limits().answer_bytes),
            activity_reports: Semaphore::new(4),
            export_turn: Arc::default(),
            parts,
        }))
    }

    /// Returns the topology, waiting briefly if the gateway has just started.
    pub(super) async fn started(&self) -> Result<Arc<Topology>, Failure> {
        self.gatekeeper.topology(START).await
    }

    /// Stops acknowledging writes, and waits for at most `limit` until the backup has the earlier ones.
    pub(super) async fn finish_backup(&self, limit: Duration) -> Option<BackupStopped> {
        let gate = self.engine.admissions().write_gate();
        self.observer.backups.finish(gate, limit).await
    }

    pub(super) fn activity_reports(&self) -> &Semaphore {
        &self.0.activity_reports
    }

    pub(super) fn export_turn(&self) -> Arc<Mutex<()>> {
        Arc::clone(&self.0.export_turn)
    }

    pub(super) fn sessions(&self) -> &Sessions {
        &self.0.sessions
    }

    pub(super) fn forwarding_budget(&self) -> &ResponseBudget {
        &self.0.forwarded
    }
}

impl Deref for HttpGateway {
    type Target = HttpParts;

    fn deref(&self) -> &HttpParts {
        &self.0.parts
    }
}
