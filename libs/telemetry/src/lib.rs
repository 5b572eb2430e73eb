//! Traces, logs and metrics, the same for every service.
//!
//! [`init`] sets a process up once: `tracing` is what the code speaks, OpenTelemetry is where spans
//! go, standard error is where logs go. Traces follow a request or a recovery through all
//! processes: a client span's context travels in the W3C `traceparent` header ([`inject`],
//! [`set_parent`]), or as text inside a log entry ([`current_traceparent`],
//! [`set_parent_from_traceparent`]) where the work happens later.
//!
//! What is sampled is decided where a trace begins, and everybody else follows: recoveries and
//! configuration changes always, users' requests at a ratio, heartbeats and monitoring never.
//!
//! Telemetry must not hurt the service. An unreachable collector costs a bounded queue and one
//! line of log; no request and no exit ever waits for it longer than the caller says.
//!
//! [`Metrics`] belongs to one service instance and not to the process, since several services may
//! live in one.

mod by_service;
mod controls;
mod error;
mod exporter;
mod late_traces;
mod log_file;
mod log_format;
mod log_queue;
mod metrics;
mod passthrough;
mod propagation;
mod sampler;
mod seldom;
mod setup;
mod spans;
mod system_traces;

pub use controls::{escape_controls, is_control};
pub use error::{FlushError, InitError};
pub use late_traces::{EndedRequest, trace_slow_request};
pub use log_file::LOG_FILE;
pub use log_queue::CurrentService;
pub use metrics::{
    Counter, CounterVec, Gauge, GaugeVec, Histogram, HistogramVec, LATENCY_SECONDS, MetricError,
    Metrics, Series,
};
pub use opentelemetry::Context;
pub use propagation::{
    current_trace_id, current_traceparent, extract, in_context, inject, inject_from, set_parent,
    set_parent_from_traceparent, trace_id, traceparent,
};
pub use sampler::{CONFIG_CHANGE, QUIET_ROUTES, RECOVERY, Sampling, is_traced};
pub use setup::{LogFormat, Options, Telemetry, build, init};
pub use spans::{
    ClientCall, ServerCall, backup_span, bootstrap_span, client_span, config_change_span,
    deferred_span, record_cause, record_epoch, record_error, record_status, record_version,
    recovery_span, server_span, step_span, tolerate_failures, untraced,
};
pub use system_traces::{begin_system_trace, is_system_trace};
