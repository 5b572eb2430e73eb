//! Asks the storages whether the copies that the layout names exist now.
//!
//! The director looks once a second, reports a missing copy only when it sees that twice, and begins each epoch knowing
//! nothing. Its silence therefore does not show that the copies are complete. Every response here is newer than the request
//! for it, and comes from the very process and directory that the layout names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all, join3};
use plinth_api::check::{self, ReplicaDamage, SCRUB, ScrubRequest};
use plinth_api::foreman::NodeReport;
use plinth_api::shortcomings::{Shortcoming, crowded_zones, few_logs, missing_copies};
use plinth_api::storage::{self, TagStatus};
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_client::Topology;
use plinth_service::Peers;
use plinth_system_config::{Recorded, Service, StorageMember, StorageTeam};
use plinth_types::{NodeId, ServiceRef, StoreId, Tag, VERSIONS_PER_SECOND, Zone};
use tokio::time::{sleep, timeout};

use super::lagging_logs::{self, LaggingLogs};

/// The time limit for a storage's response, which is the director's too.
const LIMIT: Duration = Duration::from_millis(500);
/// The pause before a director that has just recovered is asked again.
const RETRY: Duration = Duration::from_millis(20);
/// A copy has caught up if it is within this many versions of its team's newest.
const MAX_LAG: u64 = 2 * VERSIONS_PER_SECOND;

pub(super) type Team = StorageTeam<ServiceRef>;

/// The state of one member's copy of one tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyState {
    /// The storage does not respond, has not joined the epoch, or has lost the data.
    Missing,
    Damaged,
    /// The copy is intact, but is still fetching commits or history.
    Behind,
    Current,
}

/// The responses of the members of one layout.
pub(super) struct CopySurvey {
    topology: Arc<Topology>,
    statuses: BTreeMap<StoreId, storage::Status>,
    damaged: BTreeMap<StoreId, ReplicaDamage>,
    lagging_logs: LaggingLogs,
}

impl CopySurvey {
    /// Asks every member, the logs and the director, within about half a second.
    ///
    /// # Errors
    /// The director does not report the results of the replica check.
    pub(super) async fn take(peers: &Peers, topology: Arc<Topology>) -> Result<CopySurvey, String> {
        let mut members = BTreeMap::new();
        for team in topology.live.recorded.current_teams() {
            members.extend(team.members.iter().map(|it| (it.store, (it, team.tag))));
        }
        let mut calls = Vec::new();
        for (member, tag) in members.into_values() {
            calls.push(ask_member(peers, &topology, member, tag));
        }
        let checked = timeout(LIMIT, checked_damage(peers, &topology));
        let logs = lagging_logs::survey(peers, &topology);
        let (responses, checked, lagging_logs) = join3(join_all(calls), checked, logs).await;

        let checked = checked.ok().flatten();
        let checked = checked.ok_or("the director does not report the replica check's results")?;
        let (mut statuses, mut damaged) = (BTreeMap::new(), BTreeMap::new());
        for (status, damage) in responses.into_iter().flatten() {
            damaged.extend(damage.map(|it| (it.store, it)));
            statuses.insert(status.store, status);
        }
        damaged.extend(checked.into_iter().map(|it| (it.store, it)));
        Ok(CopySurvey { topology, statuses, damaged, lagging_logs })
    }

    pub(super) fn recorded(&self) -> &Recorded {
        &self.topology.live.recorded
    }

    pub(super) fn lagging_logs(&self) -> &LaggingLogs {
        &self.lagging_logs
    }

    pub(super) fn state(&self, team: &Team, store: StoreId) -> CopyState {
        let tag = team.tag;
        if self.damaged.contains_key(&store) {
            return CopyState::Damaged;
        }
        let Some(status) = self.statuses.get(&store) else { return CopyState::Missing };
        if status.lacks.contains(&tag) || status.released.contains(&tag) {
            return CopyState::Missing;
        }

        // After a split or a merge, the data stays under the parents' tags until the storage has applied all of those.
        let Some(own) = self.tag_status(store, tag) else {
            let mut parents = self.recorded().config.sharding.unfinished_parents(tag);
            return if parents.next().is_some() { CopyState::Behind } else { CopyState::Missing };
        };
        if own.copying.is_some() {
            return CopyState::Missing;
        }

        let mut all = team.members.iter().filter_map(|it| self.tag_status(it.store, tag));
        let lags = !own.is_idle && all.any(|other| other.version > own.version.plus(MAX_LAG));
        if lags || own.is_copying_history { CopyState::Behind } else { CopyState::Current }
    }

    /// Returns the members' copies that no recovery or repair could use now.
    pub(super) fn missing(&self) -> BTreeSet<(Tag, StoreId)> {
        let mut missing = BTreeSet::new();
        for team in self.recorded().current_teams() {
            for member in &team.members {
                if matches!(self.state(team, member.store), CopyState::Missing | CopyState::Damaged)
                {
                    missing.insert((team.tag, member.store));
                }
            }
        }
        missing
    }

    fn tag_status(&self, store: StoreId, tag: Tag) -> Option<&TagStatus> {
        self.statuses.get(&store)?.tags.iter().find(|it| it.tag == tag)
    }

    /// Returns the number of copies that a team should have.
    pub(super) fn wanted(&self, team: &Team) -> usize {
        let recorded = self.recorded();
        recorded.shards.copies(team.tag, &recorded.config.parameters) as usize
    }

    /// Returns a node's zone. Its report is newer than the configuration.
    pub(super) fn zone(&self, reports: &[NodeReport], node: &NodeId) -> Zone {
        let reported = reports.iter().find(|it| it.node == *node).map(|it| &it.zone);
        let recorded = self.recorded().config.nodes.get(node).map(|it| &it.zone);
        reported.or(recorded).cloned().unwrap_or_else(|| Zone::of_node(node))
    }

    /// Counts services by zone.
    pub(super) fn zones<'s>(
        &self,
        reports: &[NodeReport],
        services: impl Iterator<Item = &'s ServiceRef>,
    ) -> BTreeMap<Zone, usize> {
        let mut zones = BTreeMap::new();
        for service in services {
            *zones.entry(self.zone(reports, &service.node)).or_default() += 1;
        }
        zones
    }

    /// Judges the responses by the director's rules.
    pub(super) fn shortcomings(&self, reports: &[NodeReport]) -> Vec<Shortcoming> {
        let recorded = self.recorded();
        let mut found: Vec<_> = self.damaged.values().map(ReplicaDamage::shortcoming).collect();
        for team in recorded.current_teams() {
            let is_available = |store| self.state(team, store) != CopyState::Missing;
            found.extend(missing_copies(recorded, team, is_available));
            found.extend(crowded_zones(recorded, team, |node| self.zone(reports, node)));
        }

        for (log, reason) in &self.lagging_logs {
            found.push(Shortcoming::LaggingLog { service: log.clone(), reason: *reason });
        }
        found.extend(few_logs(recorded));
        found
    }
}

/// Returns a member's status and the damage that it knows of, or `None` unless it responds in the layout's epoch.
async fn ask_member(
    peers: &Peers,
    topology: &Topology,
    member: &StorageMember<ServiceRef>,
    tag: Tag,
) -> Option<(storage::Status, Option<ReplicaDamage>)> {
    let (epoch, store) = (topology.epoch(), member.store);
    let placed = topology.live.directory.iter().find(|it| it.service == member.service)?;
    let target = Target::from(&placed.pid);

    // Without a pass, a scrub reads nothing.
    let request = ScrubRequest { epoch, store, pass: None };
    let (status, scrub) = join(
        peers.call(&target, &storage::STATUS, &Nothing {}, None, LIMIT),
        peers.call(&target, &SCRUB, &request, Some(epoch), LIMIT),
    )
    .await;

    let status = status.ok().filter(|it| it.store == store && it.epoch == epoch)?;
    match scrub.map_err(|error| error.code()) {
        Ok(_) => Some((status, None)),
        Err(Some(ErrorCode::Damaged)) => {
            Some((status, Some(ReplicaDamage::of_store(member.service.clone(), store, tag))))
        }
        Err(_) => None,
    }
}

/// Returns the damage that the replica check has found. Waits while a new director fetches its predecessor's results.
async fn checked_damage(peers: &Peers, topology: &Topology) -> Option<Vec<ReplicaDamage>> {
    let Service::Up(director) = &topology.live.config.layout.director else { return None };
    let target = Target::from(director);
    loop {
        let response = peers.call(&target, &check::STATUS, &Nothing {}, None, LIMIT).await;
        match response.map_err(|error| error.code()) {
            Ok(status) => return Some(status.damaged),
            Err(Some(ErrorCode::NotReady)) => sleep(RETRY).await,
            Err(_) => return None,
        }
    }
}
