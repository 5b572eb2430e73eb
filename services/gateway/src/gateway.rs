//! Starts the layers from the lowest up, and gives each API the parts that it needs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use plinth_access::activity::Recorder;
use plinth_access::gatekeeper::Gatekeeper;
use plinth_access::openness::Openness;
use plinth_api::backup::BackupStopped;
use plinth_backup::{Agent, Clients};
use plinth_client::Database;
use plinth_data::engine::Engine;
use plinth_etcd_api::config::EtcdPort;
use plinth_etcd_api::gateway::EtcdGateway;
use plinth_follow::Follower;
use plinth_http_api::state::{HttpGateway, HttpParts};
use plinth_import::Imports;
use plinth_service::Context;
use plinth_status::backups::{start_backups, start_standby};
use plinth_status::client_certificates::ClientCertificates;
use plinth_status::following::export_lag;
use plinth_status::foreman_contact::ForemanContact;
use plinth_status::readiness::Readiness;
use plinth_status::rejoin::RejoinProbe;
use plinth_status::start::{JobLayers, start_observer};
use plinth_telemetry::MetricError;

use crate::config::Config;

/// How long an exiting gateway waits for the backup. Its foreman keeps the node's other workers running a little longer.
const ON_EXIT: Duration = Duration::from_millis(1_500);

/// The running layers.
pub(crate) struct Gateway {
    pub(crate) context: Context,
    pub(crate) config: Config,
    pub(crate) engine: Arc<Engine>,
    backups: Arc<Agent>,
    pub(crate) etcd: Arc<EtcdGateway>,
    pub(crate) http: HttpGateway,
}

impl Gateway {
    /// `public_address` is that of the HTTP port, if other machines can reach it.
    pub(crate) fn start(
        context: Context,
        database: Database,
        config: Config,
        foreman: Option<ForemanContact>,
        public_address: Option<SocketAddr>,
        port: Option<&EtcdPort>,
    ) -> Result<Gateway, MetricError> {
        let openness = openness(&context, &config, public_address, port);
        let gatekeeper =
            Gatekeeper::start(&context, database.clone(), config.download_jwks, openness);
        let gatekeeper = Arc::new(gatekeeper);
        let traces = config.traces.as_deref();
        let recorder = Arc::new(Recorder::new(context.clone(), config.slow_request, traces)?);

        let restorer = database.for_restore(context.scope());
        let engine = Arc::new(Engine::start(
            context.clone(),
            database.clone(),
            restorer.clone(),
            Arc::clone(&gatekeeper),
            Arc::clone(&recorder),
            &config.data_limits(),
        ));

        let (backups, runner) = start_backups(
            &context,
            Clients { restorer: &restorer, ordinary: &database },
            config.coordinators.clone(),
            Arc::clone(&config.destinations),
            config.backup,
            engine.long_reads().clone(),
        )?;
        let role_check = gatekeeper.role_check();
        let standby = start_standby(&context, &backups, &runner, role_check.clone())?;
        let imports = Arc::new(Imports::new(database.clone()));
        let (agent, gate) = (Arc::clone(&backups), Arc::clone(&gatekeeper));
        let follower = Follower::start(&context, agent, &runner, gate, &config.directory);
        export_lag(&context, &follower)?;

        let readiness = Readiness::start(context.clone(), database, restorer, role_check.clone());
        let observer = start_observer(
            &context,
            config.coordinators.clone(),
            &gatekeeper,
            recorder,
            JobLayers { backups: Arc::clone(&backups), standby, follower },
            readiness,
        );
        let client_certificates = port
            .and_then(|port| port.tls.clone())
            .map(|tls| ClientCertificates::start(&observer, gatekeeper.known_config(), tls));

        let etcd = Arc::new(EtcdGateway {
            context: context.clone(),
            config: config.etcd.clone(),
            directory: config.directory.clone(),
            gatekeeper: Arc::clone(&gatekeeper),
            engine: Arc::clone(&engine),
            imports: Arc::clone(&imports),
            observer: Arc::clone(&observer),
            client_certificates,
        });
        let http = HttpGateway::new(HttpParts {
            context: context.clone(),
            config: config.http(),
            gatekeeper,
            engine: Arc::clone(&engine),
            imports,
            rejoin: RejoinProbe::new(Arc::clone(&observer), foreman),
            observer,
            etcd: Arc::clone(&etcd),
            etcd_url: port.map(|port| port.url.clone()),
        });
        Ok(Gateway { context, config, engine, backups, etcd, http })
    }

    /// Finishes the backup before this gateway exits, unless whoever stops it has asked for that already.
    pub(crate) async fn finish_backup_on_exit(&self) -> Option<BackupStopped> {
        let gate = self.engine.admissions().write_gate();
        if gate.is_closed() {
            return None;
        }
        self.backups.finish(gate, ON_EXIT).await
    }
}

/// Both ports serve the same keys, so protecting only one would protect nothing.
fn openness(
    context: &Context,
    config: &Config,
    public_address: Option<SocketAddr>,
    port: Option<&EtcdPort>,
) -> Openness {
    Openness {
        public_address: public_address.or_else(|| port?.listener.public_addr()),
        has_secret: context.secrets().cluster.is_some(),
        has_client_ca: port.is_some_and(|port| port.requires_credentials),
        expects_users: config.expects_users,
    }
}
