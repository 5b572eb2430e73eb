//! Collects the recorded activity of all gateways. This needs one coordinator, but neither a quorum nor a ready epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join, join_all};
use plinth_access::activity::{KeyLoad, Recorder, Slowness};
use plinth_api::activity::{MissingGateway, SlowRequest};
use plinth_api::foreman::NodeReport;
use plinth_api::{Endpoint, Target, coordinator};
use plinth_service::Context;
use plinth_types::{Key, Pid, ServiceKind, ServiceRef, UserName};
use serde::{Deserialize, Serialize};

use super::coordinators::{ASK, Coordinators};
use super::user_usage::UserActivity;

const ACTIVITY: Endpoint<ActivityRequest, GatewayActivity> = Endpoint::post("/v1/gateway_activity");

/// Selects parts of one gateway's recorded activity.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ActivityRequest {
    /// The maximum number of slow requests to return.
    pub slow_requests: u32,
    /// The number of recent seconds whose load is returned; 0 for none.
    pub load_seconds: u32,
    /// The prefix of the keys whose load is returned.
    pub prefix: Key,
    /// The number of gateways that are asked. The more there are, the fewer samples each returns.
    pub gateways: usize,
    /// True if the figures of each user are returned.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub users: bool,
}

/// The recorded activity of one gateway, with all keys and users.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct GatewayActivity {
    /// The gateway that recorded the activity.
    pub gateway: ServiceRef,
    /// The latest slow requests, newest first.
    pub slow_requests: Vec<SlowRequest>,
    /// The sampled load of each key and user.
    pub loads: Vec<KeyLoad>,
    /// The classes of requests that are persistently slow.
    pub(crate) slowness: Vec<Slowness>,
    /// The number of users that the gateway has found at their storage quotas.
    #[serde(default)]
    pub full_users: u32,
    /// True if the gateway refuses anonymous callers from format level 28 on, unless the cluster is opened on purpose.
    #[serde(default)]
    pub closes_by_default: bool,
    /// The figures of each user, if they were requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<BTreeMap<UserName, UserActivity>>,
}

/// The responses of the gateways, beginning with this one.
pub struct ClusterActivity {
    /// The activity of each gateway that has responded.
    pub gateways: Vec<GatewayActivity>,
    /// The gateways that have not responded.
    pub missing: Vec<MissingGateway>,
}

impl ActivityRequest {
    /// Returns what the recorder knows. The caller adds the users' figures if it needs them.
    pub fn ask_locally(&self, context: &Context, recorder: &Recorder) -> GatewayActivity {
        GatewayActivity {
            gateway: context.service().clone(),
            slow_requests: recorder.slow_requests(self.slow_requests as usize),
            loads: match self.load_seconds {
                0 => Vec::new(),
                seconds => recorder.loads(seconds, &self.prefix, self.gateways),
            },
            slowness: recorder.slowness(),
            full_users: 0,
            closes_by_default: false,
            users: None,
        }
    }

    /// Asks every gateway that the coordinators know.
    pub async fn ask_cluster(
        &self,
        context: &Context,
        recorder: &Recorder,
        coordinators: &Coordinators,
    ) -> ClusterActivity {
        let (nodes, health) =
            join(coordinators.ask(&coordinator::NODES), coordinators.ask(&coordinator::HEALTH))
                .await;
        let reports = nodes.as_ref().map_or(&[][..], |response| &response.body.nodes);
        let mut activity = self.ask_nodes(context, recorder, reports, ASK).await;

        // A node that is down has no report that would name its gateways.
        let census = health.ok().and_then(|response| response.body.census);
        for node in census.iter().flat_map(|census| &census.down) {
            if *node != context.service().node && reports.iter().all(|report| report.node != *node)
            {
                activity.missing.push(missing(
                    format!("gateways on {node}"),
                    "the node is down or unreachable",
                ));
            }
        }
        if nodes.is_err() {
            activity
                .missing
                .push(missing("all other gateways".to_owned(), "no coordinator responds"));
        }
        activity
    }

    /// Asks this gateway and those of `nodes`.
    pub(super) async fn ask_nodes(
        &self,
        context: &Context,
        recorder: &Recorder,
        nodes: &[NodeReport],
        limit: Duration,
    ) -> ClusterActivity {
        let mut others = workers(nodes, ServiceKind::Gateway);
        others.retain(|(gateway, _)| gateway != context.service());
        let request = &ActivityRequest { gateways: others.len() + 1, ..self.clone() };

        let calls = others.into_iter().map(|(gateway, pid)| async move {
            let missing = |reason: &str| missing(gateway.to_string(), reason);
            let target = Target::from(&pid.ok_or_else(|| missing("it is not running"))?);
            let response = context.peers().call(&target, &ACTIVITY, request, None, limit).await;
            response.map_err(|error| missing(&error.to_string()))
        });

        let mut activity = ClusterActivity {
            gateways: vec![request.ask_locally(context, recorder)],
            missing: Vec::new(),
        };
        for response in join_all(calls).await {
            match response {
                Ok(gateway) => activity.gateways.push(gateway),
                Err(missing) => activity.missing.push(missing),
            }
        }
        activity
    }
}

fn missing(gateway: String, reason: &str) -> MissingGateway {
    MissingGateway { gateway, reason: reason.to_owned() }
}

/// Returns the services of a kind, each with its process if it is running.
pub(super) fn workers(nodes: &[NodeReport], kind: ServiceKind) -> Vec<(ServiceRef, Option<Pid>)> {
    let services = nodes.iter().flat_map(|report| {
        let workers = report.workers.iter().filter(|worker| worker.name.kind == kind);
        workers
            .map(|worker| (ServiceRef::new(worker.name, report.node.clone()), worker.pid.clone()))
    });
    services.collect()
}
