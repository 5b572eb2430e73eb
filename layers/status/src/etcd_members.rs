//! The cluster as etcd's clients see it.
//!
//! | etcd's term | meaning here |
//! |---|---|
//! | member | a gateway that serves etcd's API. It stands for its node. |
//! | leader | the member on the node whose coordinator leads Raft, or the first running member if that node has none |
//! | alarm | a full disk or a damaged replica on a member's node, as the director reports it |
//!
//! Each part is looked up when a client asks for it, and every step has a time limit. A gateway that is cut off looks
//! nothing up and responds at once, since its clients need the other members most at that time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use plinth_api::foreman::{NodeReport, WorkerState};
use plinth_api::shards::Shard;
use plinth_api::shortcomings::Shortcoming;
use plinth_api::{Endpoint, Nothing, Target, coordinator, director, shards};
use plinth_etcd::AlarmType;
use plinth_types::{NodeId, Pid, ServiceKind, ServiceRef};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::coordinators::ASK;
use super::lookup::Lookup;
use super::observer::Observer;

/// How long the members, the sizes and the alarms are reused.
const FRESH_FOR: Duration = Duration::from_secs(2);
/// How long the leader is reused. A move of the leadership responds only after this time, so that every gateway then shows it.
pub const LEADER_FRESH_FOR: Duration = Duration::from_millis(200);
/// How long a gateway stays a member after the coordinators have stopped reporting it.
const FORGET_AFTER: Duration = Duration::from_secs(300);

const ETCD_ENDPOINT: Endpoint<Nothing, EtcdEndpoint> = Endpoint::get("/v1/etcd");

/// The address of a gateway's etcd API.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EtcdEndpoint {
    /// The URL for etcd clients; null if this gateway does not serve them.
    pub url: Option<String>,
}

/// The last known members. One that does not respond keeps its previous URL.
#[derive(Clone, Default)]
pub struct EtcdSurvey {
    /// The URL of each member.
    pub urls: BTreeMap<ServiceRef, String>,
    /// The process of each gateway that the coordinators report as running.
    pub processes: BTreeMap<ServiceRef, Pid>,
    /// The report of this gateway's node.
    pub own_node: Option<NodeReport>,
    /// The time since which each member has been missing from the coordinators' reports.
    missing_since: BTreeMap<ServiceRef, Instant>,
}

/// The leader, as this gateway has seen it.
#[derive(Clone, Default)]
pub struct EtcdLeader {
    /// `None` if the coordinators have no leader, or this gateway is cut off.
    pub member: Option<ServiceRef>,
    /// The number of Raft terms in which this gateway has seen a leader.
    pub changes: u64,
    last_term: Option<u64>,
}

/// The approximate amount of users' data in one copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataSizes {
    /// The bytes of all keys and values.
    pub bytes: u64,
    /// The part of `bytes` that has a copy on this gateway's node.
    pub node_bytes: u64,
    /// The number of keys.
    pub keys: u64,
}

/// A problem of one service's disk or data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alarm {
    /// The service that has the problem.
    pub service: ServiceRef,
    /// etcd's name for the problem.
    pub kind: AlarmType,
}

/// Caches the parts of the view.
#[derive(Default)]
pub struct EtcdMembers {
    survey: Lookup<EtcdSurvey>,
    leader: Lookup<EtcdLeader>,
    sizes: Lookup<Option<DataSizes>>,
    alarms: Lookup<Vec<Alarm>>,
}

/// The reported gateways, each with its response if it gave one.
type Responses = BTreeMap<ServiceRef, Option<EtcdEndpoint>>;

impl EtcdMembers {
    /// Returns a recent survey.
    pub async fn survey(&self, observer: &Observer, is_cut_off: bool) -> EtcdSurvey {
        if is_cut_off {
            return self.survey.last();
        }
        self.survey.get(FRESH_FOR, self.take_survey(observer)).await
    }

    async fn take_survey(&self, observer: &Observer) -> Option<EtcdSurvey> {
        let nodes = observer.coordinators.ask(&coordinator::NODES).await.ok()?.body.nodes;
        let gateways = gateways(&nodes);
        let calls =
            gateways.iter().map(|(gateway, pid)| ask_gateway(observer, gateway, pid.as_ref()));
        let responses: Responses = join_all(calls).await.into_iter().collect();

        let mut survey = self.survey.last();
        survey.record(responses, &lost_voters(observer, &nodes));
        survey.processes =
            gateways.into_iter().filter_map(|(gateway, pid)| Some((gateway, pid?))).collect();
        survey.own_node = nodes.into_iter().find(|it| it.node == observer.context.service().node);
        Some(survey)
    }

    /// Returns the leader as of at most [`LEADER_FRESH_FOR`] ago.
    pub async fn leader(&self, observer: &Observer, is_cut_off: bool) -> EtcdLeader {
        if is_cut_off {
            return EtcdLeader { member: None, ..self.leader.last() };
        }
        self.leader.get(LEADER_FRESH_FOR, async { Some(self.find_leader(observer).await) }).await
    }

    async fn find_leader(&self, observer: &Observer) -> EtcdLeader {
        let last = self.leader.last();
        let Some((leader, term)) = observer.coordinators.leader(observer.context.epoch()).await
        else {
            return EtcdLeader { member: None, ..last };
        };

        // The survey may be older than the gateway of a node that has just restarted.
        let mut survey = self.survey(observer, false).await;
        if survey.member_on(&leader.node).is_none() {
            survey = self.survey.get(Duration::ZERO, self.take_survey(observer)).await;
        }

        // Gateways without a foreman are in no report, so each knows only itself.
        let member = survey.leader(&leader.node).unwrap_or(observer.context.service());
        EtcdLeader {
            member: Some(member.clone()),
            changes: last.changes + u64::from(last.last_term != Some(term)),
            last_term: Some(term),
        }
    }

    /// Returns recent sizes, or `None` if the director has never reported any.
    pub async fn sizes(&self, observer: &Observer, is_cut_off: bool) -> Option<DataSizes> {
        if is_cut_off {
            return self.sizes.last();
        }
        let measure = async {
            let listed = ask_director(observer, &shards::LIST).await?;
            DataSizes::of(&listed.shards, &observer.context.service().node).map(Some)
        };
        self.sizes.get(FRESH_FOR, measure).await
    }

    /// Returns the recent alarms. They stay while no director responds.
    pub async fn alarms(&self, observer: &Observer, is_cut_off: bool) -> Vec<Alarm> {
        if is_cut_off {
            return self.last_alarms();
        }
        let list = async {
            let status = ask_director(observer, &director::STATUS).await?;
            Some(status.shortcomings.into_iter().filter_map(Alarm::of).collect())
        };
        self.alarms.get(FRESH_FOR, list).await
    }

    /// Returns the alarms that were found last. Never waits.
    pub fn last_alarms(&self) -> Vec<Alarm> {
        self.alarms.last()
    }
}

impl EtcdSurvey {
    /// Returns the first running member on a node.
    pub fn member_on(&self, node: &NodeId) -> Option<&ServiceRef> {
        self.running().find(|member| member.node == *node)
    }

    /// Returns the member that leads while Raft's leader is on `node`. The result depends on the coordinators' reports
    /// and not on this gateway's connections, so that all gateways agree.
    fn leader(&self, node: &NodeId) -> Option<&ServiceRef> {
        self.member_on(node).or_else(|| self.running().next())
    }

    fn running(&self) -> impl Iterator<Item = &ServiceRef> {
        self.urls.keys().filter(|member| self.processes.contains_key(*member))
    }

    /// Applies the responses of one survey. As in etcd, a member on a node in `lost_voters` stays until an operator removes
    /// that node's coordinator.
    fn record(&mut self, responses: Responses, lost_voters: &BTreeSet<NodeId>) {
        // A coordinator that has just started or is cut off reports only some of the nodes.
        self.missing_since
            .retain(|member, _| !responses.contains_key(member) && self.urls.contains_key(member));
        self.urls.retain(|member, _| {
            responses.contains_key(member)
                || self.missing_since.entry(member.clone()).or_insert_with(Instant::now).elapsed()
                    < FORGET_AFTER
                || lost_voters.contains(&member.node)
        });

        for (gateway, response) in responses {
            match response.map(|endpoint| endpoint.url) {
                Some(Some(url)) => drop(self.urls.insert(gateway, url)),
                Some(None) => drop(self.urls.remove(&gateway)),
                None => {}
            }
        }
    }
}

impl DataSizes {
    /// Adds up the measured shards. Returns `None` if there is none, as at the start of an epoch.
    fn of(shards: &[Shard], node: &NodeId) -> Option<DataSizes> {
        let mut sizes: Option<DataSizes> = None;
        for shard in shards {
            let Some(bytes) = shard.bytes else { continue };
            let sizes = sizes.get_or_insert_default();
            sizes.bytes += bytes;
            sizes.node_bytes += if shard.nodes.contains(node) { bytes } else { 0 };
            sizes.keys += shard.keys.unwrap_or(0);
        }
        sizes
    }
}

impl Alarm {
    /// Returns true if the cluster refuses writes because of the full disks among `alarms`. As the director does, it tolerates
    /// one such node for each shard, unless that has the only copy.
    pub fn stop_writes(alarms: &[Alarm], observer: &Observer) -> bool {
        let Some(topology) = observer.readiness.topology() else { return false };
        let config = &topology.live.recorded.config;
        let full = alarms.iter().filter(|alarm| alarm.kind == AlarmType::NoSpace);
        let full: BTreeSet<&NodeId> = full.map(|alarm| &alarm.service.node).collect();

        let tolerated = usize::from(config.parameters.replication > 1);
        if !topology.live.recorded.shards.is_split() {
            return full.len() > tolerated;
        }
        config.layout.storage_teams.iter().any(|team| {
            let storages = team.members.iter().filter(|it| full.contains(&it.service.node));
            let logs = config.layout.logs_of(team.tag).filter(|it| full.contains(&it.service.node));
            storages.count().max(logs.count()) > tolerated
        })
    }

    /// Returns the alarm that a shortcoming amounts to, if any.
    fn of(shortcoming: Shortcoming) -> Option<Alarm> {
        match shortcoming {
            Shortcoming::FullDisk { service, .. } => {
                Some(Alarm { service, kind: AlarmType::NoSpace })
            }
            Shortcoming::Damaged { service, .. } | Shortcoming::LostCommits { service, .. } => {
                Some(Alarm { service, kind: AlarmType::Corrupt })
            }
            _ => None,
        }
    }
}

/// Returns the reported gateways, each with its process if it is running.
fn gateways(nodes: &[NodeReport]) -> Vec<(ServiceRef, Option<Pid>)> {
    let workers =
        nodes.iter().flat_map(|node| node.workers.iter().map(move |worker| (node, worker)));
    let gateways = workers.filter(|(_, worker)| worker.name.kind == ServiceKind::Gateway);
    let gateways = gateways.map(|(node, worker)| {
        let pid = worker.pid.clone().filter(|_| worker.state == WorkerState::Up);
        (ServiceRef::new(worker.name, node.node.clone()), pid)
    });
    gateways.collect()
}

/// Returns the nodes that have a coordinator in the configuration, and do not report.
fn lost_voters(observer: &Observer, nodes: &[NodeReport]) -> BTreeSet<NodeId> {
    let Some(topology) = observer.readiness.topology() else { return BTreeSet::new() };
    let voters = topology.live.recorded.config.coordinators.iter().map(|it| &it.service.node);
    voters.filter(|voter| nodes.iter().all(|it| it.node != **voter)).cloned().collect()
}

async fn ask_gateway(
    observer: &Observer,
    gateway: &ServiceRef,
    pid: Option<&Pid>,
) -> (ServiceRef, Option<EtcdEndpoint>) {
    let mut response = None;
    if let Some(pid) = pid {
        let (peers, target) = (observer.context.peers(), Target::from(pid));
        response = peers.call(&target, &ETCD_ENDPOINT, &Nothing {}, None, ASK).await.ok();
    }
    (gateway.clone(), response)
}

async fn ask_director<T: DeserializeOwned>(
    observer: &Observer,
    endpoint: &Endpoint<Nothing, T>,
) -> Option<T> {
    let status = observer.coordinators.status(observer.context.epoch()).await.ok()?;
    let director = Target::from(&status.director?.pid);
    observer.context.peers().call(&director, endpoint, &Nothing {}, None, ASK).await.ok()
}

#[cfg(test)]
mod tests {
    use plinth_api::check::ReplicaDamage;
    use plinth_types::{StoreId, Tag};
    use serde_json::json;

    use super::*;

    fn gateway(node: &str) -> ServiceRef {
        format!("gateway-1@{node}").parse().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_is_forgotten_if_it_turns_the_port_off_or_stays_unreported_without_a_vote() {
        let mut survey = EtcdSurvey::default();
        let mut record = |responses: &[(&str, Option<Option<&str>>)], lost_voter: &str| {
            let parse = |(node, response): &(&str, Option<Option<&str>>)| {
                (gateway(node), response.map(|url| EtcdEndpoint { url: url.map(str::to_owned) }))
            };
            let lost_voters = BTreeSet::from([gateway(lost_voter).node]);
            survey.record(responses.iter().map(parse).collect(), &lost_voters);
            survey.urls.values().cloned().collect::<String>()
        };

        let all = ["a", "b", "c", "d"].map(|node| (node, Some(Some(node))));
        assert_eq!(record(&all, "other"), "abcd");
        assert_eq!(record(&[("a", None), ("b", Some(None))], "d"), "acd");
        tokio::time::advance(FORGET_AFTER).await;
        assert_eq!(record(&[("a", None)], "d"), "ad");
        assert_eq!(record(&[("a", None)], "other"), "a");
    }

    #[test]
    fn the_first_running_member_leads_if_the_leading_node_has_none() {
        let pid =
            json!({"node": "a", "os_pid": 1, "incarnation": "0000000000000001", "address": "a:1"});
        let pid: Pid = serde_json::from_value(pid).unwrap();
        let survey = EtcdSurvey {
            urls: ["a", "b", "c"].map(|node| (gateway(node), String::new())).into(),
            processes: ["b", "c", "d"].map(|node| (gateway(node), pid.clone())).into(),
            ..EtcdSurvey::default()
        };

        // The gateway on a is down, and the one on d does not serve etcd's API.
        for (node, member) in [("c", "c"), ("a", "b"), ("d", "b")] {
            assert_eq!(survey.leader(&gateway(node).node), Some(&gateway(member)), "{node}");
        }
    }

    #[test]
    fn full_disks_and_damage_are_alarms() {
        let service: ServiceRef = "storage-1@node-2".parse().unwrap();
        let alarm = |kind| Some(Alarm { service: service.clone(), kind });

        let full =
            Shortcoming::FullDisk { service: service.clone(), free_mib: 10, reserve_mib: 64 };
        assert_eq!(Alarm::of(full), alarm(AlarmType::NoSpace));

        let scrubbed = ReplicaDamage::of_store(service.clone(), StoreId(1), Tag(1));
        assert_eq!(Alarm::of(scrubbed.shortcoming()), alarm(AlarmType::Corrupt));

        let absent = vec![service.clone()];
        let missing = Shortcoming::MissingCopies { tag: Tag(1), present: 2, wanted: 3, absent };
        assert_eq!(Alarm::of(missing), None);
    }
}
