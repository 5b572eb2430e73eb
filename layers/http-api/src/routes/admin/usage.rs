//! Each user's storage and load. These routes take no request permit, so they work under overload.

use std::time::Duration;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use futures::future::join;
use plinth_api::ErrorCode;
use plinth_api::usage::UsageReport;
use plinth_service::{Answer, Fails as _, Failure, Json, Routes, metrics_response};
use plinth_status::activity::{ActivityRequest, ClusterActivity};
use plinth_status::user_usage::{ReportPair, UserActivity, sum_usage};
use plinth_telemetry::{MetricError, Metrics};
use plinth_types::UserName;
use tokio::time::{Instant, sleep};
use utoipa_axum::routes;

use super::activity::{collect, own_users};
use crate::state::HttpGateway;

/// The time between the two reports from which rates are computed.
const RATE_TIME: Duration = Duration::from_secs(1);

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .administrator(routes!(usage).fails(&[ErrorCode::NotReady]))
        .administrator(routes!(usage_metrics).fails(&[ErrorCode::NotReady]))
}

/// Asks all gateways for their users' figures.
async fn collect_users(gateway: &HttpGateway) -> ClusterActivity {
    let request = ActivityRequest { users: true, ..ActivityRequest::default() };
    let mut activity = collect(gateway, &request).await;
    if let Some(own) = activity.gateways.first_mut() {
        own.users = Some(own_users(gateway));
    }
    activity
}

/// Returns two reports of all gateways, and the time between them.
async fn collect_twice(gateway: &HttpGateway) -> (ClusterActivity, ClusterActivity, Duration) {
    let began = Instant::now();
    let (before, ()) = join(collect_users(gateway), sleep(RATE_TIME)).await;
    let interval = began.elapsed();
    (before, collect_users(gateway).await, interval)
}

/// Returns each user's stored bytes, quota, rates, waiting requests, watches and refusals, summed over all gateways.
///
/// The response takes at least a second, in which the rates are measured.
#[utoipa::path(
    get, path = "/v1/usage", operation_id = "get_usage", tag = "users",
    responses((status = 200, description = "The usage of every user", body = UsageReport))
)]
async fn usage(State(gateway): State<HttpGateway>) -> Answer<UsageReport> {
    let topology = gateway.started().await?;
    let config = &topology.live.recorded.config;
    let estimates = gateway.gatekeeper.quotas().estimate_all(config);
    let (estimates, (before, after, interval)) = join(estimates, collect_twice(&gateway)).await;

    let mut pairs = Vec::new();
    for report in &after.gateways {
        let Some(users) = &report.users else { continue };
        let earlier = before.gateways.iter().find(|earlier| earlier.gateway == report.gateway);
        let earlier = earlier.and_then(|earlier| earlier.users.as_ref());
        pairs.push(ReportPair { before: earlier, after: users });
    }

    let mut users = Vec::new();
    for (name, user) in &config.users {
        let estimate = estimates.get(name).copied();
        let quota = config.storage_quota(user);
        users.push(sum_usage(name, quota, estimate, &pairs, interval.as_secs_f64()));
    }
    let gateways = u32::try_from(pairs.len()).unwrap_or(u32::MAX);
    Ok(Json(UsageReport { users, gateways, missing: after.missing }))
}

/// Returns this gateway's metrics for each user, in Prometheus' text format.
///
/// These are not part of `/metrics`, which anyone may read. Scrape every gateway.
#[utoipa::path(
    get, path = "/v1/usage/metrics", operation_id = "get_usage_metrics", tag = "users",
    responses((status = 200, description = "The metrics, with the label `user`", content_type = "text/plain", body = String))
)]
async fn usage_metrics(State(gateway): State<HttpGateway>) -> Result<Response, Failure> {
    let topology = gateway.started().await?;
    let config = &topology.live.recorded.config;
    let estimates = gateway.gatekeeper.quotas().estimate_all(config).await;
    let activities = own_users(&gateway);

    let mut users = Vec::new();
    for (name, user) in &config.users {
        let activity = activities.get(name).copied().unwrap_or_default();
        let stored_bytes = activity.stored_bytes(estimates.get(name).copied());
        let quota_bytes = config.storage_quota(user);
        users.push(UserFigures { name, activity, stored_bytes, quota_bytes });
    }

    let text = Metrics::new(gateway.context.service())
        .and_then(|metrics| render(&metrics, &users))
        .map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
    Ok(metrics_response(text).into_response())
}

struct UserFigures<'a> {
    name: &'a UserName,
    activity: UserActivity,
    stored_bytes: Option<u64>,
    quota_bytes: Option<u64>,
}

/// Fills an empty set of metrics, so that a removed user leaves no series behind.
fn render(metrics: &Metrics, users: &[UserFigures<'_>]) -> Result<String, MetricError> {
    let help = "Estimated bytes that a user stores in the cluster. Only at `/v1/usage/metrics`";
    let stored = metrics.gauge_vec("user_stored_bytes", help, &["user"])?;
    let help = "A user's storage quota, if it has one. Only at `/v1/usage/metrics`";
    let quota = metrics.gauge_vec("user_quota_bytes", help, &["user"])?;
    let help = "A user's requests that are waiting for their turn. Only at `/v1/usage/metrics`";
    let waiting = metrics.gauge_vec("user_waiting_requests", help, &["user"])?;
    let help = "A user's open watches. Only at `/v1/usage/metrics`";
    let watches = metrics.gauge_vec("user_watches", help, &["user"])?;

    let help = "A user's requests. Only at `/v1/usage/metrics`";
    let requests = metrics.counter_vec("user_requests_total", help, &["user"])?;
    let help = "Bytes that count towards a user's limit on bytes. Only at `/v1/usage/metrics`";
    let bytes = metrics.counter_vec("user_bytes_total", help, &["user"])?;
    let help = "Time that a user's requests have waited. Only at `/v1/usage/metrics`";
    let waited = metrics.counter_vec("user_waited_milliseconds_total", help, &["user"])?;
    let help = "A user's refused requests, by reason: load or quota. Only at `/v1/usage/metrics`";
    let refusals = metrics.counter_vec("user_refusals_total", help, &["user", "reason"])?;

    for UserFigures { name, activity, stored_bytes, quota_bytes } in users {
        let name = name.as_str();
        let levels = [
            (&stored, *stored_bytes),
            (&quota, *quota_bytes),
            (&waiting, Some(activity.waiting)),
            (&watches, Some(activity.watches)),
        ];
        for (gauges, level) in levels {
            if let Some(level) = level {
                gauges.with_label_values(&[name]).set(i64::try_from(level).unwrap_or(i64::MAX));
            }
        }

        requests.with_label_values(&[name]).inc_by(activity.requests);
        bytes.with_label_values(&[name]).inc_by(activity.bytes);
        waited.with_label_values(&[name]).inc_by(activity.waited_ms);
        refusals.with_label_values(&[name, "load"]).inc_by(activity.refusals);
        refusals.with_label_values(&[name, "quota"]).inc_by(activity.quota_refusals);
    }
    Ok(metrics.render())
}
