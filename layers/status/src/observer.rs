//! Collects the observations that the diagnosis needs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join3, join4};
use plinth_access::activity::Recorder;
use plinth_access::openness::Openness;
use plinth_access::quota::Quotas;
use plinth_api::coordinator::Nodes;
use plinth_api::diagnosis::Finding;
use plinth_api::follow::FollowStatus;
use plinth_api::foreman::NodeReport;
use plinth_api::gateway::ClusterStatus;
use plinth_api::space::ClusterSpace;
use plinth_api::{ErrorCode, Nothing, Target, coordinator, director};
use plinth_backup::Agent;
use plinth_follow::Follower;
use plinth_service::Context;
use plinth_standby::StandbyAgent;
use plinth_system_config::Stamp;
use plinth_types::NodeId;

use super::activity::{ActivityRequest, GatewayActivity};
use super::coordinators::{ASK, Coordinators};
use super::copies::CopySurvey;
use super::diagnosis::Observation;
use super::events::EventCache;
use super::import_fence::ImportFence;
use super::open_gateways::open_cluster;
use super::read_only::{self, ReadOnlySwitch};
use super::readiness::Readiness;
use super::releases::ReleaseCache;
use super::resource_history::ResourceRecorder;
use super::stall::StallClock;
use super::traffic::TrafficHistory;
use super::{
    backups, following, format_level, node_figures, slow_requests, space, standby, version_digits,
};

/// The time limit for asking the gateways. A frozen node must not delay the status.
const ASK_GATEWAYS: Duration = Duration::from_millis(300);

/// A gateway's sources of facts about the cluster.
pub struct Observer {
    pub(crate) context: Context,
    /// Takes queries and orders for the coordinators.
    pub coordinators: Coordinators,
    /// Probes whether this gateway can serve.
    pub readiness: Arc<Readiness>,
    /// Returns the current problems with identity providers.
    pub(crate) issuers: Box<dyn Fn() -> Vec<String> + Send + Sync>,
    /// This gateway's part in backups.
    pub backups: Arc<Agent>,
    /// This gateway's part in a standby or its primary.
    pub standby: Arc<StandbyAgent>,
    /// This gateway's part in following an etcd.
    pub follower: Arc<Follower>,
    pub(crate) openness: Openness,
    pub(crate) releases: ReleaseCache,
    pub(crate) stall: StallClock,
    /// This gateway's slow requests and samples.
    pub recorder: Arc<Recorder>,
    pub(crate) quotas: Arc<Quotas>,
    /// The last hour of the nodes' resources.
    pub resources: ResourceRecorder,
    /// The history of request rates.
    pub traffic: TrafficHistory,
    /// The latest events, for use during an outage.
    pub events: EventCache,
}

impl Observer {
    /// Returns the operations on the fence of an import.
    pub fn import_fence(&self) -> ImportFence<'_> {
        ImportFence {
            context: &self.context,
            coordinators: &self.coordinators,
            readiness: &self.readiness,
        }
    }

    /// Returns the switch that makes the cluster read-only.
    pub fn read_only(&self) -> ReadOnlySwitch<'_> {
        ReadOnlySwitch {
            context: &self.context,
            coordinators: &self.coordinators,
            readiness: &self.readiness,
        }
    }

    /// Returns the response of `/v1/status`.
    pub async fn status(&self) -> ClusterStatus {
        let (mut releases, mut slow_requests, mut figures) = (Vec::new(), None, Vec::new());
        let (mut full_elsewhere, mut public) = (0, BTreeSet::new());
        let mut space = ClusterSpace::default();
        let nodes = async {
            let nodes = self.nodes().await?;
            let resolved = self.releases.resolve(self.context.peers(), &nodes.nodes);
            let gateways = self.ask_gateways(&nodes.nodes);
            let collected = node_figures::collect(&self.context, &nodes.nodes);
            (releases, (slow_requests, full_elsewhere, public), figures, space) =
                join4(resolved, gateways, collected, self.survey_space(&nodes.nodes)).await;
            Some(nodes)
        };
        let (seen, nodes) = join(self.ask_services(), nodes).await;
        let seen = combine(seen, nodes);

        let topology = self.readiness.topology();
        let reports = seen.nodes.as_ref().map(|it| it.nodes.as_slice());
        let recorded = topology.as_ref().map(|it| &it.live.recorded);
        let notice = recorded.and_then(|it| format_level::notice(it, reports, &public));
        let open = recorded.and_then(|it| open_cluster(&it.config, &self.openness));
        let full_users = seen.full_users.max(full_elsewhere);
        let seen = Observation { topology, slow_requests, full_users, space, ..seen };
        let mut status = seen.into_status();
        status.notices.extend(open);
        status.notices.extend(notice);
        status.notices.extend(version_digits::notice(self.readiness.probed_version()));
        status.standby = self.standby.last_standby_status();
        status.etcd = self.follower.last_status().map(FollowStatus::without_names);
        status.releases = releases;
        status.nodes = figures;
        status
    }

    /// Returns the finding about slow requests at any gateway, the most full users that another gateway knows of, and the
    /// [public gateways](Observer::public_gateways).
    async fn ask_gateways(&self, nodes: &[NodeReport]) -> (Option<Finding>, u32, BTreeSet<NodeId>) {
        let context = &self.context;
        let request = ActivityRequest::default();
        let gateways =
            request.ask_nodes(context, &self.recorder, nodes, ASK_GATEWAYS).await.gateways;
        let full_users = gateways.iter().map(|gateway| gateway.full_users).max().unwrap_or(0);

        let topology = self.readiness.topology();
        let threshold_ms = self.recorder.threshold_ms();
        let slow =
            slow_requests::diagnose(context, &gateways, nodes, topology.as_deref(), threshold_ms)
                .await;
        (slow, full_users, self.public_among(&gateways))
    }

    /// Returns the nodes whose gateways refuse anonymous callers from format level 28 on, unless the cluster is opened on
    /// purpose. A gateway that does not respond is left out.
    pub async fn public_gateways(&self) -> BTreeSet<NodeId> {
        let request = ActivityRequest::default();
        let activity = request.ask_cluster(&self.context, &self.recorder, &self.coordinators).await;
        self.public_among(&activity.gateways)
    }

    fn public_among(&self, gateways: &[GatewayActivity]) -> BTreeSet<NodeId> {
        let others = gateways.iter().filter(|it| it.closes_by_default).map(|it| &it.gateway);
        let own = self.openness.closes_by_default().then(|| self.context.service());
        others.chain(own).map(|gateway| gateway.node.clone()).collect()
    }

    /// Returns an observation with all that the findings depend on.
    pub async fn observe(&self) -> Observation {
        let (seen, nodes) = join(self.ask_services(), self.nodes()).await;
        self.with_own_slowness(combine(seen, nodes)).await
    }

    /// Returns an observation without the trial read and the survey of copies, which would wake idle logs and storages.
    pub(super) async fn observe_passively(&self) -> Observation {
        let (seen, nodes) = join(self.ask_control_plane(), self.nodes()).await;
        self.with_own_slowness(Observation { nodes, ..seen }).await
    }

    /// Metrics and events are collected from every gateway, so each reports only its own slow requests.
    async fn with_own_slowness(&self, seen: Observation) -> Observation {
        let nodes = seen.nodes.as_ref().map_or(&[][..], |it| &it.nodes);
        let topology = seen.topology.as_deref();
        let slow_requests =
            slow_requests::at_this_gateway(&self.context, &self.recorder, nodes, topology).await;

        // Only the remedy for a full disk needs these figures, and idle storages should sleep.
        let mut space = ClusterSpace::default();
        if seen.has_full_disk() {
            space = self.survey_space(nodes).await;
        }
        Observation { slow_requests, space, ..seen }
    }

    async fn survey_space(&self, nodes: &[NodeReport]) -> ClusterSpace {
        space::survey(&self.context, nodes, self.backups.history_holder()).await
    }

    async fn nodes(&self) -> Option<Nodes> {
        Some(self.coordinators.ask(&coordinator::NODES).await.ok()?.body)
    }

    async fn ask_control_plane(&self) -> Observation {
        let ((coordinator, director), health) =
            join(self.statuses(), self.coordinators.ask(&coordinator::HEALTH)).await;
        let backups = self.backups.last_status().unwrap_or_default();
        let mut backups = backups::findings(&backups, self.context.runtime().unix_ms());
        backups.extend(self.backups.full_hold().map(backups::hold_finding));
        backups.extend(self.readiness.topology().and_then(|it| backups::import_finding(&it)));
        backups.extend(self.readiness.topology().and_then(|it| read_only::finding(&it)));
        backups.extend(self.standby.last_role().iter().flat_map(standby::findings));
        backups.extend(self.follower.last_status().iter().flat_map(following::findings));
        let mut seen = Observation {
            node: self.context.service().node.clone(),
            epoch: self.context.epoch(),
            coordinator,
            health: health.ok().map(|response| response.body),
            director,
            probe: None,
            surveyed: Vec::new(),
            missing_copies: BTreeSet::new(),
            unverified: None,
            request_for_operator: None,
            is_outage_long: false,
            is_leaderless: false,
            issuers: (self.issuers)(),
            backups,
            is_restoring: self.readiness.topology().is_some_and(|it| {
                it.backups().restore().is_some_and(|restore| restore.target.is_none())
            }),
            slow_requests: None,
            full_users: self.quotas.count_full(),
            space: ClusterSpace::default(),
            nodes: None,
            topology: self.readiness.topology(),
        };

        seen.add_unknown_shortcomings();

        seen.is_outage_long = self.stall.observe(seen.is_epoch_ready());

        // A coordinator's status can name a leader that is long gone. Only a request that needs a majority shows the truth.
        if seen.is_outage_long && seen.may_be_leaderless() {
            let response = self.coordinators.ask(&coordinator::RECOVERIES).await;
            seen.is_leaderless = response.is_err_and(|it| it.0.code == ErrorCode::NoQuorum);
        }
        seen
    }

    /// Queries the coordinators, the director and the storages, and tries a read. Every step has a time limit.
    async fn ask_services(&self) -> (Observation, Option<CopySurvey>) {
        let mut seen = self.ask_control_plane().await;

        // An open epoch goes on serving without the coordinators.
        let lacks_leader = seen.has_lost_quorum() || seen.is_leaderless;
        if !seen.is_restoring && (seen.is_epoch_ready() || seen.is_open() && lacks_leader) {
            let fence = self.import_fence();
            let (probe, copies, unfenced) =
                join3(self.readiness.serves(), self.survey(&seen), fence.lost()).await;
            seen.backups.extend(unfenced.as_ref().map(backups::unfenced_import_finding));

            // A gateway that is cut off cannot judge the copies.
            let copies = if probe.is_ok() { copies } else { Ok(None) };
            seen.probe = Some(probe);
            seen.unverified = copies.as_ref().err().filter(|_| !seen.lacks_copy()).cloned();
            return (seen, copies.ok().flatten());
        }

        if seen.is_stalled_without_advice() {
            seen.request_for_operator = self.coordinators.request_for_operator().await;
        }
        (seen, None)
    }

    /// Asks the storages for their copies.
    async fn survey(&self, seen: &Observation) -> Result<Option<CopySurvey>, String> {
        let Some(status) = &seen.coordinator else {
            return Ok(None);
        };
        let stamp = Stamp { epoch: status.epoch, config_version: status.config_version };
        let topology = self.readiness.topology_since(stamp).await?;
        let (peers, index) = (self.context.peers(), topology.live.index);
        let copies = CopySurvey::take(peers, topology).await?;

        // A member that has just handed its copy on would look as if it had lost it.
        match self.readiness.topology().filter(|it| it.live.index != index) {
            Some(newer) => CopySurvey::take(peers, newer).await.map(Some),
            None => Ok(Some(copies)),
        }
    }

    async fn statuses(&self) -> (Option<coordinator::Status>, Option<director::Status>) {
        let coordinator = self.coordinators.status(self.context.epoch()).await.ok();
        let Some(appointed) = coordinator.as_ref().and_then(|it| it.director.as_ref()) else {
            return (coordinator, None);
        };
        let (peers, target) = (self.context.peers(), Target::from(&appointed.pid));
        let director = peers.call(&target, &director::STATUS, &Nothing {}, None, ASK).await;
        (coordinator, director.ok())
    }
}

/// Adds the nodes' reports to an observation, and the shortcomings that the director has not reported yet.
fn combine((seen, copies): (Observation, Option<CopySurvey>), nodes: Option<Nodes>) -> Observation {
    let reports = nodes.as_ref().map_or(&[][..], |it| &it.nodes);
    let missing_copies = copies.as_ref().map(CopySurvey::missing).unwrap_or_default();

    // Once the director reports a missing copy, its description is the better one.
    let copies = copies.filter(|_| !seen.lacks_copy());
    let mut surveyed = copies.map(|it| it.shortcomings(reports)).unwrap_or_default();
    surveyed.retain(|found| !seen.confirmed().contains(found));
    Observation { surveyed, missing_copies, nodes, ..seen }
}
