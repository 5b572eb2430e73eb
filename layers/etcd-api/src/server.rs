//! The state that all calls of etcd's API share.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use plinth_data::memory::ResponseBudget;
use plinth_data::pool::Pool;
use plinth_data::shared_messages::SharedMessages;
use plinth_service::SharedShell;
use plinth_status::etcd_members::{EtcdMembers, EtcdSurvey};
use plinth_types::ServiceRef;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::config::{EtcdConfig, EtcdPort};
use super::gateway::EtcdGateway;
use super::health_checks::HealthChecks;
use super::turns::Turns;

/// The pause between two probes of the cluster.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause between two surveys of the members.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
/// The time that a load balancer may take to leave a primary that has stepped down.
const SWITCH_TIME: Duration = Duration::from_secs(60);

pub(super) struct Server {
    pub(super) gateway: Arc<EtcdGateway>,
    pub(super) shell: SharedShell,
    pub(super) url: String,
    pub(super) listens_at: IpAddr,
    pub(super) requires_credentials: bool,
    pub(super) cluster_id: u64,
    pub(super) member_id: u64,
    pub(super) members: EtcdMembers,
    pub(super) health_checks: HealthChecks,
    pub(super) turns: Turns,
    /// Permits for short calls, including those whose request is still arriving.
    pub(super) calls: Pool,
    /// Permits for streams, and for calls that wait for a lock or an election.
    pub(super) streams: Pool,
    /// Permits for logins, which may wait long for their passwords to be checked.
    pub(super) logins: Pool,
    /// Held while users or roles are changed.
    pub(super) account_turn: Mutex<()>,
    /// Memory for messages that no read has reserved, above all watch events. One commit can make thousands of streams
    /// wait here, and reads must not queue behind them.
    pub(super) events: ResponseBudget,
    /// The budget for small messages of streams, which must not queue behind large ones.
    pub(super) small_events: ResponseBudget,
    /// The unsent events that streams share while the memory of either budget is scarce.
    pub(super) shared_events: SharedMessages,
    /// Held while a snapshot is made and sent, which bounds the memory and disk space of snapshots.
    pub(super) snapshot_turn: Arc<Mutex<()>>,
    pub(super) stopping: CancellationToken,
    is_cut_off: watch::Sender<bool>,
    /// When a probe last found that the cluster is a primary.
    last_primary: watch::Sender<Option<Instant>>,
}

impl Server {
    pub(super) fn start(
        gateway: Arc<EtcdGateway>,
        shell: SharedShell,
        port: &EtcdPort,
    ) -> Arc<Server> {
        let (context, limits) = (&gateway.context, gateway.engine.limits());
        let server = Arc::new(Server {
            shell,
            url: port.url.clone(),
            listens_at: port
                .listener
                .local_addr()
                .map_or(Ipv4Addr::UNSPECIFIED.into(), |it| it.ip()),
            requires_credentials: port.requires_credentials,
            cluster_id: context.cluster().map_or(1, |cluster| short_id(&cluster.to_string())),
            member_id: member_id(context.service()),
            members: EtcdMembers::default(),
            health_checks: HealthChecks::default(),
            turns: Turns::default(),
            calls: Pool::new(2 * limits.requests),
            streams: Pool::new(gateway.config.streams),
            logins: Pool::new(limits.requests),
            account_turn: Mutex::default(),
            events: ResponseBudget::new(limits.answer_bytes),
            small_events: ResponseBudget::for_small_messages(limits.answer_bytes / 2),
            shared_events: SharedMessages::default(),
            snapshot_turn: Arc::default(),
            stopping: CancellationToken::new(),
            is_cut_off: watch::Sender::new(false),
            last_primary: watch::Sender::new(None),
            gateway,
        });
        let scope = server.gateway.context.scope();
        drop(scope.spawn("probing the cluster for etcd clients", Arc::clone(&server).probe()));
        drop(scope.spawn("surveying etcd members", Arc::clone(&server).keep_surveying()));
        server
    }

    pub(super) fn config(&self) -> &EtcdConfig {
        &self.gateway.config
    }

    /// Returns true if a standby is being promoted, or has only just stopped being the primary.
    pub(super) fn is_switching(&self) -> bool {
        let topology = self.gateway.observer.readiness.topology();
        let standby = topology.as_ref().and_then(|it| it.backups().standby());
        standby.is_none_or(|it| it.promotion.is_some())
            || self.last_primary.borrow().is_some_and(|at| at.elapsed() < SWITCH_TIME)
    }

    /// Learns the other members before any client asks, because by then the gateway may be cut off.
    async fn keep_surveying(self: Arc<Self>) {
        // Gateways that start together appear within the first seconds.
        let mut pause = PROBE_INTERVAL;
        loop {
            sleep(pause).await;
            self.survey().await;
            pause = (2 * pause).min(SURVEY_INTERVAL);
        }
    }

    pub(super) async fn survey(&self) -> EtcdSurvey {
        self.members.survey(&self.gateway.observer, self.is_cut_off()).await
    }

    /// A probe waits as long as a request does, so an ordinary recovery does not count as a lost leader.
    async fn probe(self: Arc<Self>) {
        loop {
            let topology = self.gateway.observer.readiness.topology();
            if topology.is_some_and(|it| it.backups().standby().is_none()) {
                self.last_primary.send_replace(Some(Instant::now()));
            }

            let version =
                self.gateway.observer.readiness.read_version(self.gateway.engine.deadline()).await;
            let is_cut_off = version.is_err();
            self.is_cut_off
                .send_if_modified(|was| std::mem::replace(was, is_cut_off) != is_cut_off);
            // While the gateway is cut off, a probe is almost always waiting, and notices the cluster's return at once.
            let usual = self.gateway.context.runtime().until_tick(PROBE_INTERVAL);
            sleep(if is_cut_off { PROBE_INTERVAL / 10 } else { usual }).await;
        }
    }

    /// Returns true if the gateway cannot get a read version, which etcd's clients know as having no leader.
    pub(super) fn is_cut_off(&self) -> bool {
        *self.is_cut_off.borrow()
    }

    /// Waits until the gateway [is cut off](Server::is_cut_off).
    pub(super) async fn until_cut_off(&self) {
        // This fails only without a sender, and `self` has one.
        let _ = self.is_cut_off.subscribe().wait_for(|is_cut_off| *is_cut_off).await;
    }
}

/// Returns a gateway's member id, which survives restarts.
pub(super) fn member_id(gateway: &ServiceRef) -> u64 {
    short_id(&gateway.to_string())
}

/// Never returns 0, which means "none".
fn short_id(name: &str) -> u64 {
    u64::from_be_bytes(Sha256::digest(name).first_chunk().copied().unwrap_or_default()).max(1)
}
