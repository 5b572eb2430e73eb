//! The state that both front ends share. It gives no access to the database except through [`Engine::scoped`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::backup::BackupStopped;
use plinth_backup::Agent;
use plinth_client::{Database, Topology};
use plinth_service::{Context, Failure, SMALL_BODY};
use plinth_standby::StandbyAgent;
use plinth_telemetry::MetricError;
use plinth_types::UserName;
use tokio::time::Instant;

use crate::access::{Gatekeeper, Openness, Tenant, Tenants};
use crate::activity::Recorder;
use crate::cluster::{
    ClientCertificates, Coordinators, EventCache, ForemanContact, Observer, Readiness, RejoinProbe,
    ReleaseCache, ResourceRecorder, StallClock, TrafficHistory, export_diagnosis,
    follow_recorded_users, keep_requiring_credentials, report_findings, start_backups,
    start_standby,
};
use crate::config::{Config, EtcdPort};
use crate::core::UserLoad;
use crate::core::admission::WriteGate;
use crate::core::engine::Engine;
use crate::core::pool::{Claim, Pool};
use crate::import::Imports;

/// How long an administrative request waits for a starting gateway to learn the configuration.
const START: Duration = Duration::from_secs(1);
/// How long an exiting gateway waits for the backup. Its foreman keeps the node's other workers running a little longer.
const ON_EXIT: Duration = Duration::from_millis(1_500);

#[derive(Clone)]
pub(crate) struct Gateway(Arc<Inner>);

struct Inner {
    context: Context,
    config: Config,
    etcd_url: Option<String>,
    client_certificates: Option<ClientCertificates>,
    gatekeeper: Arc<Gatekeeper>,
    engine: Engine,
    imports: Imports,
    observer: Arc<Observer>,
    rejoin: Arc<RejoinProbe>,
    tenants: Tenants,
    /// Divides the server's budget for large request bodies among tenants. The server itself enforces only the total.
    bodies: Pool,
}

impl Gateway {
    /// `public_address` is that of the HTTP port, if other machines can reach it.
    pub(crate) fn start(
        context: Context,
        database: Database,
        config: Config,
        foreman: Option<ForemanContact>,
        public_address: Option<SocketAddr>,
        etcd: Option<&EtcdPort>,
    ) -> Result<Gateway, MetricError> {
        let etcd_url = etcd.map(|port| port.url.clone());
        // Both ports serve the same keys, so protecting only one would protect nothing.
        let openness = Openness {
            public_address: public_address.or_else(|| etcd?.listener.public_addr()),
            has_secret: context.secrets().cluster.is_some(),
            has_client_ca: etcd.is_some_and(|port| port.requires_credentials),
            expects_users: config.expects_users,
        };
        let gatekeeper = Arc::new(Gatekeeper::start(&context, database.clone(), &config, openness));
        let recorder = Arc::new(Recorder::new(context.clone(), &config)?);
        let restorer = database.for_restore(context.scope());
        let role_check = gatekeeper.role_check().clone();
        let engine = Engine::start(
            context.clone(),
            database.clone(),
            restorer.clone(),
            Arc::clone(&gatekeeper),
            Arc::clone(&recorder),
            &config,
        );
        let backups = start_backups(&context, &restorer, &config, engine.long_reads().clone())?;
        let imports = Imports::new(database.clone());
        let tokens = Arc::clone(&gatekeeper);
        let observer = Arc::new(Observer {
            context: context.clone(),
            coordinators: Coordinators::new(context.peers().clone(), config.coordinators.clone()),
            standby: start_standby(&context, &backups, role_check.clone())?,
            backups,
            readiness: Readiness::start(context.clone(), database, restorer, role_check),
            issuers: Box::new(move || tokens.signed_tokens().problems()),
            openness,
            releases: ReleaseCache::default(),
            stall: StallClock::default(),
            recorder,
            quotas: Arc::clone(gatekeeper.quotas()),
            resources: ResourceRecorder::new(),
            traffic: TrafficHistory::start(context.clone()),
            events: EventCache::default(),
        });
        export_diagnosis(&observer);
        report_findings(&observer);
        follow_recorded_users(&observer, gatekeeper.known_config());
        if openness.has_client_ca {
            keep_requiring_credentials(&observer);
        }
        let client_certificates = etcd
            .and_then(|port| port.tls.clone())
            .map(|tls| ClientCertificates::start(&observer, gatekeeper.known_config(), tls));
        Ok(Gateway(Arc::new(Inner {
            client_certificates,
            engine,
            imports,
            rejoin: RejoinProbe::new(Arc::clone(&observer), foreman),
            observer,
            tenants: Tenants::new(context.runtime().clone(), gatekeeper.known_config()),
            bodies: Pool::of_memory(config.body_bytes),
            gatekeeper,
            context,
            config,
            etcd_url,
        })))
    }

    pub(crate) fn context(&self) -> &Context {
        &self.0.context
    }

    pub(crate) fn config(&self) -> &Config {
        &self.0.config
    }

    pub(crate) fn etcd_url(&self) -> Option<&str> {
        self.0.etcd_url.as_deref()
    }

    /// Returns `None` unless this gateway serves etcd's API with TLS.
    pub(crate) fn client_certificates(&self) -> Option<&ClientCertificates> {
        self.0.client_certificates.as_ref()
    }

    pub(crate) fn gatekeeper(&self) -> &Gatekeeper {
        &self.0.gatekeeper
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.0.engine
    }

    pub(crate) fn imports(&self) -> &Imports {
        &self.0.imports
    }

    pub(crate) fn recorder(&self) -> &Recorder {
        &self.0.observer.recorder
    }

    pub(crate) fn coordinators(&self) -> &Coordinators {
        &self.0.observer.coordinators
    }

    pub(crate) fn backups(&self) -> &Agent {
        &self.0.observer.backups
    }

    pub(crate) fn standby(&self) -> &StandbyAgent {
        &self.0.observer.standby
    }

    pub(crate) fn readiness(&self) -> &Readiness {
        &self.0.observer.readiness
    }

    pub(crate) fn rejoin(&self) -> &Arc<RejoinProbe> {
        &self.0.rejoin
    }

    pub(crate) fn observer(&self) -> &Observer {
        &self.0.observer
    }

    pub(crate) fn tenants(&self) -> &Tenants {
        &self.0.tenants
    }

    /// Returns the load of every current user that has sent a request to this gateway.
    pub(crate) fn user_loads(&self) -> BTreeMap<UserName, UserLoad> {
        self.0.tenants.loads()
    }

    /// Makes `claim` cover a request body of `bytes`, unless that is small or exceeds the tenant's share.
    pub(crate) fn hold_body(
        &self,
        claim: &mut Option<Claim>,
        tenant: &Tenant,
        bytes: usize,
    ) -> Result<(), Failure> {
        if bytes <= SMALL_BODY
            || claim.get_or_insert_with(|| self.0.bodies.claim(tenant)).try_grow_to(bytes)
        {
            return Ok(());
        }
        let limit = self.config().body_bytes;
        let detail = format!("the buffer for request bodies ({limit} bytes) is full");
        Err(Failure::new(ErrorCode::Overloaded, detail))
    }

    pub(crate) fn write_gate(&self) -> &WriteGate {
        self.engine().admissions().write_gate()
    }

    /// Stops acknowledging writes, and waits until the backup has the earlier ones. Takes at most `limit`. Does nothing
    /// and returns `None` if the continuous backup is off.
    pub(crate) async fn finish_backup(&self, limit: Duration) -> Option<BackupStopped> {
        if !self.backups().is_continuous() {
            return None;
        }
        let began = Instant::now();
        let is_drained = self.write_gate().close(limit / 2).await;
        let flushed = self.backups().flush(limit.saturating_sub(began.elapsed())).await?;
        // A write that was still in flight may be acknowledged after the upload.
        Some(BackupStopped { complete: flushed.complete && is_drained, ..flushed })
    }

    /// Finishes the backup before this gateway exits, unless whoever stops it has asked for that already.
    pub(crate) async fn finish_backup_on_exit(&self) -> Option<BackupStopped> {
        if self.write_gate().is_closed() { None } else { self.finish_backup(ON_EXIT).await }
    }

    /// Returns the topology, waiting briefly if the gateway has just started.
    pub(crate) async fn started(&self) -> Result<Arc<Topology>, Failure> {
        self.0.gatekeeper.topology(START).await
    }
}
