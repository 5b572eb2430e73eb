//! Collects the observations that the diagnosis needs.

use std::sync::Arc;

use plinth_api::gateway::ClusterStatus;
use plinth_api::{Nothing, Target, coordinator, director};
use plinth_backup::Agent;
use plinth_service::Context;

use super::coordinators::{ASK, Coordinators};
use super::diagnosis::{Observation, Shortcoming};
use super::readiness::Readiness;
use super::releases::ReleaseCache;
use super::{backups, format_level, version_digits};

pub(crate) struct Observer {
    pub(crate) context: Context,
    pub(crate) coordinators: Coordinators,
    pub(crate) readiness: Arc<Readiness>,
    /// Returns the current problems with identity providers.
    pub(crate) issuers: Box<dyn Fn() -> Vec<String> + Send + Sync>,
    pub(crate) backups: Arc<Agent>,
    pub(crate) releases: ReleaseCache,
}

impl Observer {
    /// Returns the response of `/v1/status`.
    pub(crate) async fn status(&self) -> ClusterStatus {
        let inventory = async {
            let nodes = self.coordinators.ask(&coordinator::NODES).await.ok()?.body;
            let releases = self.releases.resolve(self.context.peers(), &nodes.nodes).await;
            Some((nodes, releases))
        };
        let (seen, inventory) = futures::future::join(self.observe(), inventory).await;
        let (nodes, releases) = inventory.unzip();
        let topology = self.readiness.topology();
        let reports = nodes.as_ref().map(|it| it.nodes.as_slice());
        let notice =
            topology.as_ref().and_then(|it| format_level::notice(&it.live.recorded, reports));
        let mut status = Observation { nodes, topology, ..seen }.into_status();
        status.notices.extend(notice);
        status.notices.extend(version_digits::notice(self.readiness.probed_version()));
        status.releases = releases.unwrap_or_default();
        status
    }

    /// Returns an observation with all that the findings depend on.
    pub(crate) async fn observe_with_nodes(&self) -> Observation {
        let (seen, nodes) =
            futures::future::join(self.observe(), self.coordinators.ask(&coordinator::NODES)).await;
        Observation { nodes: nodes.ok().map(|response| response.body), ..seen }
    }

    /// Queries the coordinators and the director, and tries a read. Every step has a time limit.
    pub(crate) async fn observe(&self) -> Observation {
        let ((coordinator, director), health) =
            futures::future::join(self.statuses(), self.coordinators.ask(&coordinator::HEALTH))
                .await;
        let backups = self.backups.last_status().unwrap_or_default();
        let mut seen = Observation {
            node: self.context.service().node.clone(),
            epoch: self.context.epoch(),
            coordinator,
            health: health.ok().map(|response| response.body),
            director,
            probe: None,
            issuers: (self.issuers)(),
            backups: backups::findings(&backups, self.context.runtime().unix_ms()),
            is_restoring: self
                .readiness
                .topology()
                .is_some_and(|it| it.backups().whole_restore().is_some()),
            nodes: None,
            topology: None,
        };
        // An open epoch goes on serving without the coordinators.
        if !seen.is_restoring && (seen.is_epoch_ready() || seen.is_open() && seen.has_lost_quorum())
        {
            seen.probe = Some(self.readiness.serves().await);
        }
        seen
    }

    /// Describes each node whose disk is below its reserve. The coordinators cannot see this, because its services still run.
    pub(crate) async fn full_disks(&self) -> Vec<String> {
        let (_, director) = self.statuses().await;
        let degraded = director.into_iter().flat_map(|director| director.degraded);
        degraded.filter(|sentence| Shortcoming::of(sentence) == Shortcoming::Disk).collect()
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
