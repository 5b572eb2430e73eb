//! Counts and times a service's answers.

use std::sync::OnceLock;
use std::time::Duration;

use http::{Method, StatusCode};
use plinth_api::ErrorCode;
use plinth_telemetry::{
    Counter, CounterVec, Histogram, HistogramVec, LATENCY_SECONDS, MetricError, Metrics,
};

use crate::document::Statuses;
use crate::failure::Failure;

/// Where one operation's answers with status 200 are counted. To find a series by its labels costs more than to count.
#[derive(Default)]
pub struct SuccessSeries(OnceLock<(Counter, Histogram)>);

/// An extension of a response that has waited for an event on purpose. Such a response is counted but not timed, because
/// it would hide the latency of its route's other requests.
#[derive(Clone, Copy, Debug)]
pub struct LongPoll;

/// Requests, by route.
pub(crate) struct RequestMetrics {
    requests: CounterVec,
    seconds: HistogramVec,
    unknown_commits: CounterVec,
    undocumented: CounterVec,
    statuses: Statuses,
}

impl RequestMetrics {
    pub(crate) fn new(
        metrics: &Metrics,
        statuses: Statuses,
    ) -> Result<RequestMetrics, MetricError> {
        Ok(RequestMetrics {
            requests: metrics.counter_vec(
                "http_requests_total",
                "Requests answered, by route and status.",
                &["method", "route", "status"],
            )?,
            seconds: metrics.histogram_vec(
                "http_request_seconds",
                "Time from a request's head to the head of its response, by route. Long polls are left out.",
                &LATENCY_SECONDS,
                &["method", "route"],
            )?,
            unknown_commits: metrics.counter_vec(
                "http_unknown_commits_total",
                "Responses with the code commit_unknown_result. They have the status 409, but are failures and not conflicts.",
                &["method", "route"],
            )?,
            undocumented: metrics.counter_vec(
                "http_undocumented_answers_total",
                "Answers with a status that the OpenAPI document does not name. Each is a bug.",
                &["method", "route", "status"],
            )?,
            statuses,
        })
    }

    /// Counts an answer, and those that the service's document does not name.
    pub(crate) fn observe(
        &self,
        method: &Method,
        route: &str,
        successes: Option<&SuccessSeries>,
        status: StatusCode,
        took: Duration,
    ) {
        let count = |(requests, seconds): &(Counter, Histogram)| {
            requests.inc();
            seconds.observe(took.as_secs_f64());
        };
        let find = || self.series(method_label(method), route, status);
        match successes.filter(|_| status == StatusCode::OK) {
            Some(successes) => count(successes.0.get_or_init(find)),
            None => count(&find()),
        }
    }

    /// Counts a response if it is `commit_unknown_result`, which a write with an idempotency key gets during an outage.
    pub(crate) fn count_unknown_commit(
        &self,
        method: &Method,
        route: &str,
        failure: Option<&Failure>,
    ) {
        if let Some(Failure(problem)) = failure
            && problem.code == ErrorCode::CommitUnknownResult
        {
            self.unknown_commits.with_label_values(&[method_label(method), route]).inc();
        }
    }

    /// Counts a [`LongPoll`].
    pub(crate) fn count_untimed(&self, method: &Method, route: &str, status: StatusCode) {
        self.series(method_label(method), route, status).0.inc();
    }

    fn series(&self, method: &str, route: &str, status: StatusCode) -> (Counter, Histogram) {
        let labels = [method, route, status.as_str()];
        if self.statuses.lack(method, route, status) {
            tracing::error!(method, route, %status, "the OpenAPI document does not name this status");
            self.undocumented.with_label_values(&labels).inc();
        }
        (self.requests.with_label_values(&labels), self.seconds.with_label_values(&[method, route]))
    }
}

/// Callers can make up any number of methods.
fn method_label(method: &Method) -> &'static str {
    match method.as_str() {
        "GET" => "GET",
        "PUT" => "PUT",
        "POST" => "POST",
        "PATCH" => "PATCH",
        "DELETE" => "DELETE",
        "HEAD" => "HEAD",
        _ => "other",
    }
}
