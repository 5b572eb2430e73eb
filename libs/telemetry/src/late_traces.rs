//! Traces that are written after their request has ended, because only then was it known to be of interest.

use std::sync::OnceLock;
use std::time::{Duration, UNIX_EPOCH};

use opentelemetry::trace::{Span as _, SpanBuilder, SpanKind, TraceContextExt as _, Tracer as _};
use opentelemetry::{Context, KeyValue};

use crate::propagation::{current_trace_id, current_traceparent};
use crate::spans::{HTTP_ROUTE, SERVICE};
use crate::system_traces::MarkingTracer;

/// Set if this process exports traces of requests. Spans of `tracing` cannot begin in the past.
pub(crate) static TRACER: OnceLock<MarkingTracer> = OnceLock::new();

/// A request that has just ended.
#[derive(Clone, Copy, Debug)]
pub struct EndedRequest<'a> {
    /// The kind of request: few distinct values.
    pub operation: &'a str,
    /// The receiver, as a service reference.
    pub service: &'a str,
    /// `ok`, or the reason for the failure.
    pub outcome: &'a str,
    /// The end of the request, in milliseconds since 1970.
    pub ended_unix_ms: u64,
    /// The names and durations of consecutive steps that make up the request.
    pub steps: &'a [(&'static str, Duration)],
}

/// Exports a span for a slow request and one for each of its steps, and returns the trace's id. A request that was
/// sampled keeps its full trace instead. Returns `None` if requests are not traced. The caller limits the rate.
#[must_use]
pub fn trace_slow_request(request: EndedRequest<'_>) -> Option<String> {
    let tracer = TRACER.get()?;
    if current_traceparent().is_some() {
        return current_trace_id();
    }

    let service = KeyValue::new(SERVICE, request.service.to_owned());
    let ended = UNIX_EPOCH + Duration::from_millis(request.ended_unix_ms);
    let mut at = ended.checked_sub(request.steps.iter().map(|(_, time)| *time).sum())?;

    let parent = Context::new();
    let root = SpanBuilder::from_name(format!("slow {}", request.operation))
        .with_kind(SpanKind::Server)
        .with_start_time(at)
        .with_attributes([
            service.clone(),
            KeyValue::new(HTTP_ROUTE, request.operation.to_owned()),
            KeyValue::new("plinth.outcome", request.outcome.to_owned()),
        ]);
    let root = parent.with_span(tracer.build_with_context(root, &parent));

    // A trace store would take a span named only `recovery` for part of a system trace.
    for (name, time) in request.steps {
        let step = SpanBuilder::from_name(format!("stage {name}"))
            .with_start_time(at)
            .with_attributes([service.clone()]);
        at += *time;
        tracer.build_with_context(step, &root).end_with_timestamp(at);
    }

    root.span().end_with_timestamp(ended);
    Some(root.span().span_context().trace_id().to_string())
}
