//! The cluster as etcd's clients see it: its members are the gateways that serve etcd's API.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join, join_all};
use plinth_api::foreman::WorkerState;
use plinth_api::{Endpoint, Nothing, Target, coordinator, shards};
use plinth_types::{ServiceKind, ServiceRef};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::coordinators::ASK;
use super::observer::Observer;

/// How long a survey is reused. This bounds the load that clients can put on the control plane.
const FRESH_FOR: Duration = Duration::from_secs(2);
/// How long a gateway stays a member after the coordinators have stopped reporting it.
const FORGET_AFTER: Duration = Duration::from_secs(300);

const ETCD_ENDPOINT: Endpoint<Nothing, EtcdEndpoint> = Endpoint::get("/v1/etcd");

/// The address of a gateway's etcd API.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub(crate) struct EtcdEndpoint {
    /// The URL for etcd clients; null if this gateway does not serve them.
    pub(crate) url: Option<String>,
}

/// The last known state of the cluster.
#[derive(Clone, Default)]
pub(crate) struct EtcdSurvey {
    /// The URL of each gateway that serves etcd's API.
    pub(crate) urls: BTreeMap<ServiceRef, String>,
    /// The approximate bytes of users' keys and values in one copy.
    pub(crate) data_bytes: u64,
}

/// Caches the survey. Whatever does not respond keeps its previous state.
#[derive(Default)]
pub(crate) struct EtcdMembers(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    survey: EtcdSurvey,
    taken_at: Option<Instant>,
    /// The time since which each member has been missing from the coordinators' reports.
    missing_since: BTreeMap<ServiceRef, Instant>,
}

/// The reported gateways, each with its response if it gave one.
type Responses = BTreeMap<ServiceRef, Option<EtcdEndpoint>>;

impl EtcdMembers {
    /// Returns a recent survey. Concurrent callers share one, and every step of it has a time limit. A gateway that
    /// is cut off returns its last survey, since its clients need the other members most at that time.
    pub(crate) async fn survey(&self, observer: &Observer, is_cut_off: bool) -> EtcdSurvey {
        let mut cache = self.0.lock().await;
        if !is_cut_off && cache.taken_at.is_none_or(|at| at.elapsed() >= FRESH_FOR) {
            let (responses, bytes) = join(ask_gateways(observer), data_bytes(observer)).await;
            cache.survey.data_bytes = bytes.unwrap_or(cache.survey.data_bytes);
            if let Some(responses) = responses {
                cache.record(responses);
            }
            cache.taken_at = Some(Instant::now());
        }
        cache.survey.clone()
    }
}

impl Cache {
    fn record(&mut self, responses: Responses) {
        // A coordinator that has just started or is cut off reports only some of the nodes.
        self.missing_since.retain(|member, _| {
            !responses.contains_key(member) && self.survey.urls.contains_key(member)
        });
        self.survey.urls.retain(|member, _| {
            responses.contains_key(member)
                || self.missing_since.entry(member.clone()).or_insert_with(Instant::now).elapsed()
                    < FORGET_AFTER
        });
        for (gateway, response) in responses {
            match response.map(|endpoint| endpoint.url) {
                Some(Some(url)) => drop(self.survey.urls.insert(gateway, url)),
                Some(None) => drop(self.survey.urls.remove(&gateway)),
                None => {}
            }
        }
    }
}

async fn ask_gateways(observer: &Observer) -> Option<Responses> {
    let nodes = observer.coordinators.ask(&coordinator::NODES).await.ok()?.body.nodes;
    let workers =
        nodes.iter().flat_map(|node| node.workers.iter().map(move |worker| (node, worker)));
    let gateways = workers.filter(|(_, worker)| worker.name.kind == ServiceKind::Gateway);
    let lookups = gateways.map(|(node, worker)| async move {
        let mut response = None;
        if let Some(pid) = worker.pid.as_ref().filter(|_| worker.state == WorkerState::Up) {
            let (peers, target) = (observer.context.peers(), Target::from(pid));
            response = peers.call(&target, &ETCD_ENDPOINT, &Nothing {}, None, ASK).await.ok();
        }
        (ServiceRef::new(worker.name, node.node.clone()), response)
    });
    Some(join_all(lookups).await.into_iter().collect())
}

async fn data_bytes(observer: &Observer) -> Option<u64> {
    let status = observer.coordinators.status(observer.context.epoch()).await.ok()?;
    let director = Target::from(&status.director?.pid);
    let listed =
        observer.context.peers().call(&director, &shards::LIST, &Nothing {}, None, ASK).await;
    Some(listed.ok()?.shards.iter().filter_map(|shard| shard.bytes).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_member_is_forgotten_only_if_it_turns_the_port_off_or_stays_unreported() {
        let mut cache = Cache::default();
        let mut record = |responses: &[(&str, Option<Option<&str>>)]| {
            let parse = |(node, response): &(&str, Option<Option<&str>>)| {
                let response = response.map(|url| EtcdEndpoint { url: url.map(str::to_owned) });
                (format!("gateway-1@{node}").parse().unwrap(), response)
            };
            cache.record(responses.iter().map(parse).collect());
            cache.survey.urls.values().cloned().collect::<String>()
        };
        assert_eq!(record(&["a", "b", "c"].map(|node| (node, Some(Some(node))))), "abc");
        assert_eq!(record(&[("a", None), ("b", Some(None))]), "ac");
        tokio::time::advance(FORGET_AFTER).await;
        assert_eq!(record(&[("a", None)]), "a");
    }
}
