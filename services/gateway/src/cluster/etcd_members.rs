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
pub(crate) struct EtcdMembers(Mutex<(EtcdSurvey, Option<Instant>)>);

impl EtcdMembers {
    /// Returns a recent survey. Concurrent callers share one, and every step of it has a time limit.
    pub(crate) async fn survey(&self, observer: &Observer) -> EtcdSurvey {
        let (survey, taken_at) = &mut *self.0.lock().await;
        if taken_at.is_none_or(|at| at.elapsed() >= FRESH_FOR) {
            let (urls, bytes) = join(urls(observer, &survey.urls), data_bytes(observer)).await;
            survey.data_bytes = bytes.unwrap_or(survey.data_bytes);
            if let Some(urls) = urls {
                survey.urls = urls;
            }
            *taken_at = Some(Instant::now());
        }
        survey.clone()
    }
}

async fn urls(
    observer: &Observer,
    known: &BTreeMap<ServiceRef, String>,
) -> Option<BTreeMap<ServiceRef, String>> {
    let nodes = observer.coordinators.ask(&coordinator::NODES).await.ok()?.body.nodes;
    let workers =
        nodes.iter().flat_map(|node| node.workers.iter().map(move |worker| (node, worker)));
    let gateways = workers.filter(|(_, worker)| worker.name.kind == ServiceKind::Gateway);
    let lookups = gateways.map(|(node, worker)| async move {
        let service = ServiceRef::new(worker.name, node.node.clone());
        let mut url = known.get(&service).cloned();
        if let Some(pid) = worker.pid.as_ref().filter(|_| worker.state == WorkerState::Up) {
            let (peers, target) = (observer.context.peers(), Target::from(pid));
            if let Ok(endpoint) = peers.call(&target, &ETCD_ENDPOINT, &Nothing {}, None, ASK).await
            {
                url = endpoint.url;
            }
        }
        Some((service, url?))
    });
    Some(join_all(lookups).await.into_iter().flatten().collect())
}

async fn data_bytes(observer: &Observer) -> Option<u64> {
    let status = observer.coordinators.status(observer.context.epoch()).await.ok()?;
    let director = Target::from(&status.director?.pid);
    let listed =
        observer.context.peers().call(&director, &shards::LIST, &Nothing {}, None, ASK).await;
    Some(listed.ok()?.shards.iter().filter_map(|shard| shard.bytes).sum())
}
