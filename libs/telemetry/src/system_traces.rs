//! Trace ids that distinguish system traces from sampled requests.
//!
//! A system trace covers a recovery, a configuration change, a backup job or another administrative action. These are
//! rare and are looked up days later, so a trace store must not evict them to make space for requests. A store receives
//! a trace in pieces from many processes, and the root span comes last, or never if its process is killed. The trace id
//! is the only thing that every piece carries, so the mark is a part of the id. `monitoring/jaeger.yaml` matches the
//! same mark.

use std::cell::Cell;
use std::ops::Range;

use opentelemetry::Context;
use opentelemetry::trace::{SpanBuilder, SpanId, TraceId, Tracer};
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator, SdkTracer};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The bytes that mark a system trace's id. The other twelve are random.
const MARK: [u8; 4] = [0x5e, 0x57, 0xe0, 0x00];
/// Jaeger abbreviates an id to its first seven digits, and W3C Trace Context asks for seven random bytes at its end.
const MARK_POSITION: Range<usize> = 4..8;

/// Returns true if a trace id has the mark of a system trace.
#[must_use]
pub fn is_system_trace(id: &[u8]) -> bool {
    id.get(MARK_POSITION) == Some(MARK.as_slice())
}

/// A value in the otherwise empty parent context of a system trace's root.
#[derive(Debug)]
struct SystemRoot;

thread_local! {
    /// Whether the span being started is the root of a system trace. The SDK passes no arguments to an id generator.
    static IS_SYSTEM_ROOT: Cell<bool> = const { Cell::new(false) };
}

/// Makes `span` the root of a system trace. Call it before the span is entered, and before [`crate::set_parent`]: a span
/// that is given a parent afterwards joins that parent's trace instead.
pub fn begin_system_trace(span: &Span) {
    // This fails only if the span is filtered out or telemetry is not set up.
    let _ = span.set_parent(Context::new().with_value(SystemRoot));
}

/// Wraps the SDK's tracer to tell [`TraceIds`] which kind of span is being started.
pub(crate) struct MarkingTracer(pub(crate) SdkTracer);

impl Tracer for MarkingTracer {
    type Span = opentelemetry_sdk::trace::Span;

    fn build_with_context(&self, builder: SpanBuilder, parent: &Context) -> Self::Span {
        IS_SYSTEM_ROOT.set(parent.get::<SystemRoot>().is_some());
        self.0.build_with_context(builder, parent)
    }
}

/// Generates random ids, with [`MARK`] for system traces.
#[derive(Debug, Default)]
pub(crate) struct TraceIds(RandomIdGenerator);

impl IdGenerator for TraceIds {
    fn new_trace_id(&self) -> TraceId {
        let mut id = self.0.new_trace_id().to_bytes();
        if IS_SYSTEM_ROOT.get() {
            id[MARK_POSITION].copy_from_slice(&MARK);
        }
        TraceId::from_bytes(id)
    }

    fn new_span_id(&self) -> SpanId {
        self.0.new_span_id()
    }
}
