//! Which traces are kept.
//!
//! Only the span that begins a trace is judged here; every other span follows its parent, or a
//! trace would have holes.

use std::sync::atomic::{AtomicU64, Ordering};

use http::HeaderMap;
use opentelemetry::trace::{Link, SpanKind, TraceContextExt, TraceId, TraceState};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::trace::{SamplingDecision, SamplingResult, ShouldSample};

use crate::spans::{BACKUP, HTTP_ROUTE};

/// The name of the span that begins a recovery's trace. A root span of this name, or one that
/// begins with it and a dot, is always sampled.
pub const RECOVERY: &str = "recovery";

/// The name of the span that covers a coordinator's start. A root span of this name is always sampled.
const BOOTSTRAP: &str = "bootstrap";

/// The name of the span that covers a change of the configuration. A root span of this name is always sampled.
pub const CONFIG_CHANGE: &str = "config_change";

/// Routes that many callers ask all the time and that say nothing about a user's request. A trace
/// that begins at one of them, or below it, is never sampled.
pub const QUIET_ROUTES: [&str; 9] = [
    "/livez",
    "/readyz",
    "/rejoined",
    "/primary",
    "/version",
    "/metrics",
    "/openapi.json",
    "/v1/info",
    "/v1/monitor",
];

/// How a trace begins, as far as sampling cares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Root {
    /// A bootstrap, a recovery, a change of the configuration, or a backup job.
    SystemTransaction,
    Request,
    Background,
}

fn classify(name: &str, kind: &SpanKind, attributes: &[KeyValue]) -> Root {
    let below_recovery = name.strip_prefix(RECOVERY).is_some_and(|rest| rest.starts_with('.'));
    if [BOOTSTRAP, RECOVERY, CONFIG_CHANGE].contains(&name)
        || below_recovery
        || name.starts_with(BACKUP)
    {
        return Root::SystemTransaction;
    }
    let route = attributes
        .iter()
        .find(|attribute| attribute.key.as_str() == HTTP_ROUTE)
        .map(|attribute| attribute.value.as_str());
    match (kind, route) {
        (SpanKind::Server, Some(route)) if !is_quiet(&route) => Root::Request,
        _ => Root::Background,
    }
}

fn is_quiet(route: &str) -> bool {
    QUIET_ROUTES.iter().any(|quiet| {
        route.strip_prefix(quiet).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// The share of users' requests that is sampled, as a number of 2^64 in all.
static REQUESTS: AtomicU64 = AtomicU64::new(0);

/// Sets the share of users' requests that is sampled, 0 to 1.
pub(crate) fn set_request_ratio(ratio: f64) {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
    REQUESTS.store((ratio * u64::MAX as f64) as u64, Ordering::Relaxed);
}

/// When a request that is not part of a trace begins one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sampling {
    /// For heartbeats and polling, which would bury the other traces.
    Never,
    /// For a share of the requests.
    Share,
    /// Whenever traces are exported.
    Always,
}

/// Returns true if an incoming request belongs to a trace or begins one. Other requests need no span. `random` is called
/// only if it decides the result.
pub fn is_traced(headers: &HeaderMap, sampling: Sampling, random: impl FnOnce() -> u64) -> bool {
    if headers.contains_key("traceparent") {
        return true;
    }
    let share = REQUESTS.load(Ordering::Relaxed);
    match sampling {
        Sampling::Never => false,
        Sampling::Share => share > 0 && random() <= share,
        Sampling::Always => share > 0,
    }
}

/// Follows the parent; a root is sampled by what it is. Which requests begin a trace was decided by [`is_traced`].
#[derive(Clone, Debug)]
pub(crate) struct RootSampler;

impl ShouldSample for RootSampler {
    fn should_sample(
        &self,
        parent_context: Option<&Context>,
        _trace_id: TraceId,
        name: &str,
        span_kind: &SpanKind,
        attributes: &[KeyValue],
        _links: &[Link],
    ) -> SamplingResult {
        let parent = parent_context
            .map(|context| context.span().span_context().clone())
            .filter(opentelemetry::trace::SpanContext::is_valid);
        let decision = match &parent {
            Some(parent) if parent.is_sampled() => SamplingDecision::RecordAndSample,
            Some(_) => SamplingDecision::Drop,
            None => match classify(name, span_kind, attributes) {
                Root::SystemTransaction | Root::Request => SamplingDecision::RecordAndSample,
                Root::Background => SamplingDecision::Drop,
            },
        };
        SamplingResult {
            decision,
            attributes: Vec::new(),
            trace_state: parent
                .map_or_else(TraceState::default, |parent| parent.trace_state().clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::{SpanContext, SpanId, TraceFlags};

    use super::*;

    fn decide(
        parent: Option<TraceFlags>,
        name: &str,
        kind: SpanKind,
        route: Option<&str>,
    ) -> SamplingDecision {
        let context = parent.map(|flags| {
            Context::new().with_remote_span_context(SpanContext::new(
                TraceId::from(7),
                SpanId::from(9),
                flags,
                true,
                TraceState::default(),
            ))
        });
        let attributes: Vec<KeyValue> =
            route.map(|route| KeyValue::new(HTTP_ROUTE, route.to_owned())).into_iter().collect();
        RootSampler
            .should_sample(context.as_ref(), TraceId::from(7), name, &kind, &attributes, &[])
            .decision
    }

    #[test]
    fn a_system_transaction_is_always_sampled() {
        for name in [BOOTSTRAP, "recovery", "recovery.lock_logs", CONFIG_CHANGE] {
            assert_eq!(
                decide(None, name, SpanKind::Internal, None),
                SamplingDecision::RecordAndSample
            );
        }
        assert_eq!(decide(None, "recoverymania", SpanKind::Internal, None), SamplingDecision::Drop);
    }

    #[test]
    fn a_share_of_the_requests_begins_a_trace_and_traced_requests_continue_theirs() {
        let is_traced =
            |headers: &HeaderMap, sampling, random: u64| is_traced(headers, sampling, || random);
        let none = HeaderMap::new();
        let mut traced = HeaderMap::new();
        traced.insert("traceparent", http::HeaderValue::from_static("00-1-2-00"));
        for (ratio, least, most) in [(0.0, false, false), (0.5, true, false), (1.0, true, true)] {
            set_request_ratio(ratio);
            assert_eq!(is_traced(&none, Sampling::Share, 0), least, "{ratio}");
            assert_eq!(is_traced(&none, Sampling::Share, u64::MAX), most, "{ratio}");
            assert!(!is_traced(&none, Sampling::Never, 0));
            assert_eq!(is_traced(&none, Sampling::Always, u64::MAX), least, "{ratio}");
            assert!(is_traced(&traced, Sampling::Never, u64::MAX));
        }
        let route = Some("/v1/commit");
        let decided = decide(None, "POST /v1/commit", SpanKind::Server, route);
        assert_eq!(decided, SamplingDecision::RecordAndSample, "it was chosen before");
    }

    #[test]
    fn health_monitoring_and_background_work_are_never_sampled() {
        for route in ["/livez", "/readyz/quorum", "/metrics", "/v1/monitor", "/v1/info"] {
            assert_eq!(
                decide(None, "GET", SpanKind::Server, Some(route)),
                SamplingDecision::Drop,
                "{route}"
            );
        }
        assert_eq!(
            decide(None, "GET /v1/peek", SpanKind::Client, Some("/v1/peek")),
            SamplingDecision::Drop
        );
        assert_eq!(decide(None, "compact", SpanKind::Internal, None), SamplingDecision::Drop);
        assert_eq!(
            decide(None, "GET", SpanKind::Server, Some("/v1/information")),
            SamplingDecision::RecordAndSample,
        );
    }

    #[test]
    fn a_parent_decides_for_its_children() {
        let sampled = Some(TraceFlags::SAMPLED);
        assert_eq!(
            decide(sampled, "GET", SpanKind::Server, Some("/v1/info")),
            SamplingDecision::RecordAndSample
        );
        let unsampled = Some(TraceFlags::default());
        assert_eq!(decide(unsampled, "recovery", SpanKind::Internal, None), SamplingDecision::Drop);
    }
}
