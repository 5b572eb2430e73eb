//! Slow requests, and the busiest keys and users. These routes take no request permit, so they work under overload.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{FromRequestParts, State};
use http::request::Parts;
use plinth_access::activity::rank;
use plinth_access::gatekeeper::Credentials;
use plinth_access::viewer::Viewer;
use plinth_api::activity::{SlowRequests, SlowRequestsQuery, Top, TopQuery};
use plinth_service::{Caller, Json, KnownUser, Routes};
use plinth_status::activity::{ActivityRequest, ClusterActivity, GatewayActivity};
use plinth_status::user_usage::UserActivity;
use plinth_types::UserName;
use utoipa_axum::routes;

use crate::parse::{GetSlowRequests, GetTop, Parsed};
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .observer(routes!(slow_requests))
        .observer(routes!(top))
        .service(routes!(gateway_activity))
}

impl FromRequestParts<HttpGateway> for Viewer {
    type Rejection = Infallible;

    async fn from_request_parts(
        parts: &mut Parts,
        gateway: &HttpGateway,
    ) -> Result<Viewer, Infallible> {
        let (caller, user) = (Caller::of(&parts.extensions), KnownUser::of(&parts.extensions));
        let credentials = Credentials { caller, user, on_behalf_of: None };
        let principal = gateway.gatekeeper.authenticate(&credentials, Duration::ZERO).await;
        Ok(principal.as_ref().map_or(Viewer::Unauthenticated, Viewer::of))
    }
}

pub(super) async fn collect(gateway: &HttpGateway, request: &ActivityRequest) -> ClusterActivity {
    let _permit = gateway.activity_reports().acquire().await;
    request
        .ask_cluster(&gateway.context, &gateway.observer.recorder, &gateway.observer.coordinators)
        .await
}

/// Returns this gateway's figures for the users that have sent a request to it, or have a quota.
pub(super) fn own_users(gateway: &HttpGateway) -> BTreeMap<UserName, UserActivity> {
    let mut users: BTreeMap<UserName, UserActivity> = BTreeMap::new();
    for (name, load) in gateway.gatekeeper.tenants().loads() {
        let activity = UserActivity {
            requests: load.requests,
            bytes: load.bytes,
            waited_ms: load.waited_ms,
            refusals: load.refusals,
            waiting: load.waiting,
            watches: load.watches,
            ..UserActivity::default()
        };
        users.insert(name, activity);
    }

    for (name, quota) in gateway.gatekeeper.quotas().all() {
        let stored = quota.stored().unwrap_or_default();
        let activity = users.entry(name).or_default();
        activity.quota_refusals = quota.refusals();
        activity.record_bytes = stored.leases;
        activity.full_bytes = quota.is_full().then_some(stored.total());
    }
    users
}

/// Returns the latest slow requests of all gateways, with the stage that took the time.
///
/// Keys are shown only if the caller may read them. In a cluster with users, only administrators see the names and
/// addresses of other callers. Also works during an outage.
#[utoipa::path(
    get, path = "/v1/slow_requests", operation_id = "list_slow_requests", tag = "cluster", params(SlowRequestsQuery),
    responses((status = 200, description = "The slow requests, newest first", body = SlowRequests))
)]
async fn slow_requests(
    State(gateway): State<HttpGateway>,
    viewer: Viewer,
    Parsed(GetSlowRequests { limit }): Parsed<GetSlowRequests>,
) -> Json<SlowRequests> {
    let request = ActivityRequest { slow_requests: limit, ..ActivityRequest::default() };
    let ClusterActivity { gateways, missing } = collect(&gateway, &request).await;
    let count = u32::try_from(gateways.len()).unwrap_or(u32::MAX);

    // Ages are comparable even if the gateways' clocks are not.
    let mut requests: Vec<_> = gateways.into_iter().flat_map(|it| it.slow_requests).collect();
    requests.sort_by_key(|request| request.age_ms);
    requests.truncate(limit as usize);

    let now = gateway.context.runtime().unix_ms();
    for request in &mut requests {
        request.unix_ms = now.saturating_sub(request.age_ms);
        request.key.take_if(|key| !viewer.sees_key(key));
        if !request.user.as_ref().is_some_and(|user| viewer.sees_caller(user)) {
            (request.user, request.client) = (None, None);
        }
    }

    let (threshold_ms, redacted) =
        (gateway.observer.recorder.threshold_ms(), viewer.is_restricted());
    Json(SlowRequests { threshold_ms, requests, redacted, gateways: count, missing })
}

/// Returns the busiest prefixes, keys and users of all gateways, estimated from samples.
///
/// Only the keys that the caller may read are counted. In a cluster with users, only administrators see the names of other
/// callers. Also works during an outage.
#[utoipa::path(
    get, path = "/v1/top", operation_id = "get_top", tag = "cluster", params(TopQuery),
    responses((status = 200, description = "The rankings, busiest first", body = Top))
)]
async fn top(
    State(gateway): State<HttpGateway>,
    viewer: Viewer,
    Parsed(GetTop { prefix, order, limit, seconds }): Parsed<GetTop>,
) -> Json<Top> {
    let load_seconds = if matches!(viewer, Viewer::Unauthenticated) { 0 } else { seconds };
    let request = ActivityRequest { load_seconds, prefix, ..ActivityRequest::default() };
    let ClusterActivity { gateways, missing } = collect(&gateway, &request).await;
    let count = u32::try_from(gateways.len()).unwrap_or(u32::MAX);

    let loads: Vec<_> = gateways.into_iter().flat_map(|it| it.loads).collect();
    let ranking = rank(&loads, &viewer, &request.prefix, order, limit as usize);
    Json(Top { seconds, gateways: count, missing, ..ranking })
}

/// Returns this gateway's slow requests, samples and users' figures to another gateway.
#[utoipa::path(
    post, path = "/v1/gateway_activity", operation_id = "get_gateway_activity", tag = "cluster", request_body = ActivityRequest,
    responses((status = 200, description = "The activity of this gateway alone", body = GatewayActivity))
)]
async fn gateway_activity(
    State(gateway): State<HttpGateway>,
    Json(request): Json<ActivityRequest>,
) -> Json<GatewayActivity> {
    let mut activity = request.ask_locally(&gateway.context, &gateway.observer.recorder);
    activity.full_users = gateway.gatekeeper.quotas().count_full();
    activity.closes_by_default = gateway.gatekeeper.openness().closes_by_default();
    activity.users = request.users.then(|| own_users(&gateway));
    Json(activity)
}
