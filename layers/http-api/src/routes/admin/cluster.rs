//! The state of the cluster, and what the administrator may do about it: asked of the coordinators
//! and the director, and passed on.

use std::time::Duration;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::HeaderMap;
use plinth_access::errors::failed;
use plinth_api::config::{
    ConfigPatch, PATCH_CONFIG, PatchQuery, PatchState, RAISE_LEVEL, RaiseLevel,
};
use plinth_api::coordinator::{self, BeginRecovery, CarryOut, ClusterHealth, PlanQuery};
use plinth_api::diagnosis::{TRAFFIC, Traffic, TrafficQuery};
use plinth_api::director::LiveLayout;
use plinth_api::foreman::{METRICS_LIMIT, NODE_METRICS};
use plinth_api::gateway::ClusterStatus;
use plinth_api::resources::ResourceHistory;
use plinth_api::{Answered, ErrorCode, Nothing, Target, director};
use plinth_service::{
    Answer, Caller, Condition, Fails as _, Failure, Json, LED, NoBody, Query, Routes, changed,
    config_response, fetch_metrics, metrics_response, operations, tagged,
};
use plinth_status::coordinators::ASK;
use plinth_status::format_level::lockout;
use plinth_status::stored_config::list_rows;
use plinth_system_config::{Feature, SystemConfig};
use plinth_types::{Key, KeyRange, SYSTEM_SHARD, ServiceRef};
use serde::Serialize;
use tokio::time::timeout;
use utoipa_axum::routes;

use crate::respond::served;
use crate::routes::admission::Admitted;
use crate::routes::codes::READ;
use crate::state::HttpGateway;

/// How long the coordinators may take for an order.
const ORDER: Duration = Duration::from_secs(2);
/// How long the response to a raised format level waits for it to take effect.
const LEVEL_ARRIVAL: Duration = Duration::from_secs(5);
/// How long a coordinator may take to draw a recovery plan up: it asks everybody, and waits for those
/// who do not answer.
const PLANNING: Duration = Duration::from_secs(5);
/// How long it may take to carry one out: to draw it up again, and to hold ballots.
const CARRYING_OUT: Duration = Duration::from_secs(20);

/// The refusals of what an operator may have to decide.
const DECIDED: &[ErrorCode] = &[ErrorCode::NotFound, ErrorCode::DiskFull, ErrorCode::Damaged];

/// Why parameters may not be changed.
const PATCH_REFUSALS: &[ErrorCode] = &[
    ErrorCode::PreconditionFailed,
    ErrorCode::PreconditionRequired,
    ErrorCode::Unsatisfiable,
    ErrorCode::CommitUnknownResult,
];

pub(crate) fn routes() -> Routes<HttpGateway> {
    let derived = operations! {
        tag = "cluster";

        /// Returns how many node failures the cluster tolerates, and what is missing. Also works during an outage.
        observer: custom(coordinator::HEALTH, get_cluster_health);
        /// Returns the rates of requests for keys and transactions over the last five minutes or hour, summed over all gateways.
        observer: query(TRAFFIC, get_traffic);
        /// Changes the given parameters atomically. Other parameters keep their values.
        administrator: custom(PATCH_CONFIG, patch_config)
            .parameters::<PatchQuery>()
            .if_match("The ETag of the current configuration, or *")
            .returns_made_or_recorded()
            .fails(LED)
            .fails(PATCH_REFUSALS);
        /// Raises the format level. Every node must support the new level, and it cannot be lowered again.
        administrator: custom(RAISE_LEVEL, raise_format_level)
            .parameters::<PatchQuery>()
            .if_match("The ETag of the current configuration, or *")
            .returns_made_or_recorded()
            .fails(LED)
            .fails(PATCH_REFUSALS)
            .fails(&[ErrorCode::NotFound]);
        /// Returns the latest recoveries, newest first.
        observer: custom(coordinator::RECOVERIES, list_recoveries).fails(LED);
        /// Starts a recovery, and returns without waiting for it. `/v1/status` shows its progress.
        administrator: custom(coordinator::BEGIN_RECOVERY, begin_recovery)
            .fails(LED)
            .fails(&[ErrorCode::Overloaded]);
        /// Returns a manual recovery plan and its risks, if the cluster cannot recover by itself.
        observer: custom(coordinator::RECOVERY_PLAN, get_recovery_plan)
            .parameters::<PlanQuery>()
            .fails(LED)
            .fails(DECIDED);
        /// Applies the recovery plan, provided that it still has this `id`. `/v1/status` shows the progress.
        administrator: custom(coordinator::CARRY_OUT, carry_out_recovery_plan)
            .fails(LED)
            .fails(DECIDED)
            .fails(&[ErrorCode::Superseded]);
        /// Returns the cluster's processes and their roles.
        observer: custom(coordinator::PROCESSES, list_processes).fails(LED);
    };
    Routes::new()
        .observer(routes!(status))
        .observer(routes!(resources))
        .observer(routes!(config).fails(LED))
        .administrator(routes!(stored_config).fails(READ))
        .observer(routes!(layout).fails(&[ErrorCode::NotReady]))
        .observer(routes!(node_metrics).fails(&[ErrorCode::NotFound, ErrorCode::NotReady]))
        // Open like `/metrics` and `/v1/info`, or Prometheus would need the administrator's token.
        .anyone(routes!(scrape_targets).fails(LED))
        .merge(derived)
}

/// The live layout: as the appointed director tells it, else as it was last followed.
async fn live(gateway: &HttpGateway) -> Result<LiveLayout, Failure> {
    let followed = || gateway.observer.readiness.topology().map(|topology| topology.live.clone());
    let told = match gateway.observer.coordinators.status(gateway.context.epoch()).await {
        Ok(coordinator::Status { director: Some(appointed), .. }) => {
            let target = Target::from(&appointed.pid);
            let query = director::LayoutQuery::default();
            let peers = gateway.context.peers();
            peers.call(&target, &director::LAYOUT, &query, None, ASK).await.ok()
        }
        Ok(_) | Err(_) => None,
    };
    told.or_else(followed).ok_or_else(|| {
        Failure::new(
            ErrorCode::NotReady,
            "the layout is not available yet; see /v1/status for the cause",
        )
    })
}

/// Returns a summary of the cluster and a diagnosis of its problems. Also works during an outage.
#[utoipa::path(get, path = "/v1/status", operation_id = "get_status", tag = "cluster", responses((status = 200, body = ClusterStatus)))]
async fn status(
    State(gateway): State<HttpGateway>,
    caller: Caller,
    _: NoBody,
) -> Answer<ClusterStatus> {
    Ok(Json(caller.view(gateway.observer.status().await)))
}

async fn get_traffic(gateway: HttpGateway, query: TrafficQuery) -> Answer<Traffic> {
    let history = &gateway.observer.traffic;
    let (http_watches, etcd_watches) = gateway.engine.open_watches();
    let watches = (http_watches + etcd_watches) as u64;
    if query.local {
        return Ok(Json(history.local(query.hour, watches)));
    }
    Ok(Json(history.cluster(&gateway.observer.coordinators, query.hour, watches).await))
}

/// Returns the nodes' processor time, memory and sync times over the last hour. Also works during an outage.
#[utoipa::path(get, path = "/v1/resources", operation_id = "get_resources", tag = "cluster", responses((status = 200, body = ResourceHistory)))]
async fn resources(State(gateway): State<HttpGateway>) -> Json<ResourceHistory> {
    Json(gateway.observer.resources.history())
}

/// Returns the configuration, with all parameters. The ETag is its number.
///
/// Only administrators see users and issuers. If there are any, other callers get `"redacted": true` instead.
#[utoipa::path(
    get, path = "/v1/config", operation_id = "get_config", tag = "cluster",
    responses(
        (status = 200, body = SystemConfig<ServiceRef>),
        (status = 304, description = "The configuration matches If-None-Match"),
    )
)]
async fn config(
    State(gateway): State<HttpGateway>,
    caller: Caller,
    asked: HeaderMap,
) -> Result<Response, Failure> {
    let Answered { body, served_by } =
        gateway.observer.coordinators.ask(&coordinator::CONFIG).await?;
    let tag = body.config_version;
    Ok(tagged(&asked, &tag, served(Answered { body: config_response(caller, body), served_by })))
}

/// Returns the configuration as the storages hold it: a line with the key and value of each system row.
#[utoipa::path(get, path = "/v1/config/stored", operation_id = "get_stored_config", tag = "cluster",
    responses((status = 200, content_type = "text/plain", body = String)))]
async fn stored_config(
    State(gateway): State<HttpGateway>,
    admitted: Admitted,
    _: NoBody,
) -> Result<String, Failure> {
    // The rows contain the hashes of passwords. The audit log must name their reader, as it does
    // for any other read of system keys.
    let scoped = admitted.authenticate(&()).await?;
    if scoped.principal().reads_system_keys() {
        scoped.authorize_read(&KeyRange::of_prefix(&Key::from_static(SYSTEM_SHARD)))?;
    }

    list_rows(&gateway.observer.readiness, gateway.engine.deadline()).await.map_err(failed)
}

async fn patch_config(
    State(gateway): State<HttpGateway>,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(patch): Json<ConfigPatch>,
) -> Result<Response, Failure> {
    if patch.parameters.0.get("require_credentials").is_some_and(|value| *value != 0) {
        gateway.gatekeeper.require_secret()?;
    }

    let answer = gateway
        .observer
        .coordinators
        .change(&PATCH_CONFIG, query, &Condition::of(&headers)?, &patch)
        .await?;
    Ok(changed(answer.served_by, answer.body))
}

async fn raise_format_level(
    State(gateway): State<HttpGateway>,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(order): Json<RaiseLevel>,
) -> Result<Response, Failure> {
    let condition = Condition::of(&headers)?;

    // Only the gateways know where they listen, so the director cannot check this. This gateway's configuration may lag.
    if Feature::ClosedByDefault.is_in(order.level) {
        let public = gateway.observer.public_gateways().await;
        if !public.is_empty() {
            let config = gateway.observer.coordinators.ask(&coordinator::CONFIG).await?.body;
            if let Some(detail) = lockout(&config, order.level, &public) {
                return Err(Failure::new(ErrorCode::Unsatisfiable, detail).with("field", "level"));
            }
        }
    }

    let answer =
        gateway.observer.coordinators.change(&RAISE_LEVEL, query, &condition, &order).await?;
    if answer.body.state == PatchState::Durable {
        // The caller's next request expects the level's features. The level is durable in any
        // case, so it is no error if this gateway learns of it later.
        let _ =
            timeout(LEVEL_ARRIVAL, gateway.observer.readiness.until_level(answer.body.level)).await;
    }
    Ok(changed(answer.served_by, answer.body))
}

/// Returns the services of the current epoch and their processes.
#[utoipa::path(get, path = "/v1/layout", operation_id = "get_layout", tag = "cluster", responses((status = 200, body = LiveLayout)))]
async fn layout(State(gateway): State<HttpGateway>, caller: Caller) -> Answer<LiveLayout> {
    Ok(Json(caller.view(live(&gateway).await?)))
}

async fn list_recoveries(
    State(gateway): State<HttpGateway>,
    caller: Caller,
) -> Result<Response, Failure> {
    let answer = gateway.observer.coordinators.ask(&coordinator::RECOVERIES).await?;
    Ok(served(answer.map(|recoveries| caller.view(recoveries))))
}

async fn begin_recovery(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(request): Json<BeginRecovery>,
) -> Result<Response, Failure> {
    gateway
        .observer
        .coordinators
        .order(&coordinator::BEGIN_RECOVERY, &request, ORDER)
        .await
        .map(served)
}

async fn get_recovery_plan(
    State(gateway): State<HttpGateway>,
    caller: Caller,
    Query(query): Query<PlanQuery>,
) -> Result<Response, Failure> {
    let coordinators = &gateway.observer.coordinators;
    let answer =
        match coordinators.order(&coordinator::RECOVERY_PLAN_WITHOUT, &query, PLANNING).await {
            Err(failure) if failure.0.code == ErrorCode::NotFound => {
                let (_, plan) = coordinators.abandonments(PLANNING).await.pop().ok_or(failure)?;
                plan
            }
            answer => answer?,
        };
    Ok(served(answer.map(|plan| caller.view(plan))))
}

async fn carry_out_recovery_plan(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(request): Json<CarryOut>,
) -> Result<Response, Failure> {
    let coordinators = &gateway.observer.coordinators;
    let failure = match coordinators.order(&coordinator::CARRY_OUT, &request, CARRYING_OUT).await {
        Err(failure) if failure.0.code == ErrorCode::NotFound => failure,
        result => return result.map(served),
    };

    // Nothing was done, and the plan may have come from another coordinator.
    let mut offers = coordinators.abandonments(PLANNING).await.into_iter();
    let (target, _) = offers.find(|(_, plan)| plan.body.id == request.id).ok_or(failure)?;
    let peers = gateway.context.peers();
    Ok(served(peers.answered(&target, &coordinator::CARRY_OUT, &request, CARRYING_OUT).await?))
}

async fn list_processes(State(gateway): State<HttpGateway>) -> Result<Response, Failure> {
    gateway.observer.coordinators.ask(&coordinator::PROCESSES).await.map(served)
}

/// Returns the metrics of all services on this gateway's node, in Prometheus' text format.
///
/// They come from the node's foreman, whose port varies in a local cluster. Elsewhere, scrape the foreman itself.
#[utoipa::path(get, path = "/metrics/node", operation_id = "get_node_metrics", tag = "cluster",
    responses((status = 200, content_type = "text/plain", body = String)))]
async fn node_metrics(State(gateway): State<HttpGateway>) -> Result<Response, Failure> {
    let Some(foreman) = &gateway.config.foreman else {
        let detail = "this gateway has no foreman; its own metrics are at /metrics";
        return Err(Failure::new(ErrorCode::NotFound, detail));
    };

    let limit = METRICS_LIMIT + ASK;
    let Some(text) = fetch_metrics(&gateway.context, foreman, NODE_METRICS, limit).await else {
        let detail = format!("this node's foreman at {} returned no metrics", foreman.address);
        return Err(Failure::new(ErrorCode::NotReady, detail));
    };
    Ok(metrics_response(text).into_response())
}

/// A group of targets in the format of Prometheus' HTTP service discovery.
#[derive(Serialize, utoipa::ToSchema)]
struct TargetGroup {
    /// The `host:port` at which each running service serves `/metrics`.
    targets: Vec<String>,
}

/// Returns the addresses of all running services, for Prometheus' HTTP service discovery.
#[utoipa::path(get, path = "/v1/scrape_targets", operation_id = "list_scrape_targets", tag = "cluster", responses((status = 200, body = Vec<TargetGroup>)))]
async fn scrape_targets(State(gateway): State<HttpGateway>) -> Answer<Vec<TargetGroup>> {
    let rows = gateway.observer.coordinators.ask(&coordinator::PROCESSES).await?.body.processes;
    let targets = rows.iter().map(|row| Target::address(&row.url).address).collect();
    Ok(Json(vec![TargetGroup { targets }]))
}

async fn get_cluster_health(State(gateway): State<HttpGateway>) -> Response {
    match gateway.observer.coordinators.ask(&coordinator::HEALTH).await {
        Ok(mut answer) => {
            let health = &mut answer.body;
            if health.may_lose_for_availability.is_some()
                && let Err(why) = gateway.observer.readiness.serves().await
            {
                health.healthy = false;
                health.may_lose_for_availability = None;
                health.reasons.insert(0, format!("this gateway can't serve: {why}"));
            }
            if health.may_lose_for_availability.is_some() {
                gateway.observer.observe().await.amend(health);
            }
            served(answer)
        }
        Err(Failure(problem)) => Json(ClusterHealth {
            healthy: false,
            may_lose_for_data: None,
            may_lose_for_availability: None,
            reasons: vec![problem.detail],
            census: None,
        })
        .into_response(),
    }
}
