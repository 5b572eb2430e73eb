//! Counts and times calls under the names of Go's gRPC server. As in etcd, calls by JSON and WebSocket count too.

use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use plinth_etcd::Code;
use plinth_telemetry::{Counter, CounterVec, Histogram, LATENCY_SECONDS, MetricError, Metrics};
use tokio::time::Instant;

use crate::call::Responses;
use crate::error::Error;
use crate::methods::{Lifetime, METHODS, Method, Shape};
use crate::output::Output;

/// The methods whose calls are proposals to Raft in etcd.
const PROPOSALS: [&str; 6] = ["Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke"];

/// The metrics of all calls.
pub(crate) struct CallMetrics {
    /// In the order of [`METHODS`].
    methods: Vec<Arc<MethodSeries>>,
    received_bytes: Counter,
}

/// The series of one method. To find one by its labels costs more than to count.
struct MethodSeries {
    /// The values of `grpc_type`, `grpc_service` and `grpc_method`.
    labels: [&'static str; 3],
    started: Counter,
    succeeded: Counter,
    handled: CounterVec,
    /// `None` for calls that wait on purpose, which would raise the alert about slow requests.
    seconds: Option<Histogram>,
    /// `None` unless the method is one of [`PROPOSALS`].
    failed_proposals: Option<Counter>,
    sent_bytes: Counter,
}

/// One call in flight. It is counted as handled when this is dropped.
pub(crate) struct CallMeter {
    series: Arc<MethodSeries>,
    /// The start of the call, postponed by each wait for its client.
    began: Instant,
    /// When a timed call handed over a message, until its client is ready for the next.
    paused_at: Option<Instant>,
    /// `None` until the call ends by itself. Without a result, its client has cancelled it.
    result: Option<Code>,
}

impl CallMetrics {
    pub(super) fn new(metrics: &Metrics) -> Result<CallMetrics, MetricError> {
        let started = metrics.counter_vec(
            "grpc_server_started_total",
            "Calls that have begun",
            &["grpc_type", "grpc_service", "grpc_method"],
        )?;
        let handled = metrics.counter_vec(
            "grpc_server_handled_total",
            "Calls that have ended, by their result",
            &["grpc_type", "grpc_service", "grpc_method", "grpc_code"],
        )?;
        let seconds = metrics.histogram_vec(
            "grpc_server_handling_seconds",
            "The duration of calls without the waits for their clients to read, except for locks, campaigns, hashes, and streams other than RangeStream",
            &LATENCY_SECONDS,
            &["grpc_type", "grpc_service", "grpc_method"],
        )?;
        let failed_proposals = metrics.counter(
            "etcd_server_proposals_failed_total",
            "Calls of methods that write, including every Txn, which timed out or found the cluster unavailable",
        )?;
        let received_bytes = metrics.counter(
            "etcd_network_client_grpc_received_bytes_total",
            "Bytes of clients' messages",
        )?;
        let sent_bytes = metrics
            .counter("etcd_network_client_grpc_sent_bytes_total", "Bytes of messages to clients")?;

        let methods = METHODS.iter().map(|method| {
            let labels @ [shape, service, name] = labels(method);
            // A rate misses the first sample of a series, so the most common failure begins at 0.
            drop(handled.with_label_values(&[shape, service, name, "Unavailable"]));
            Arc::new(MethodSeries {
                labels,
                started: started.with_label_values(&labels),
                succeeded: handled.with_label_values(&[shape, service, name, "OK"]),
                handled: handled.clone(),
                seconds: (method.lifetime != Lifetime::Long)
                    .then(|| seconds.with_label_values(&labels)),
                failed_proposals: PROPOSALS.contains(&name).then(|| failed_proposals.clone()),
                sent_bytes: sent_bytes.clone(),
            })
        });
        Ok(CallMetrics { methods: methods.collect(), received_bytes })
    }

    /// Counts the start of a call of the method at `index` in [`METHODS`].
    pub(crate) fn begin(&self, index: usize) -> CallMeter {
        let series = Arc::clone(&self.methods[index]);
        series.started.inc();
        CallMeter { series, began: Instant::now(), paused_at: None, result: None }
    }

    pub(crate) fn received_bytes(&self) -> Counter {
        self.received_bytes.clone()
    }
}

fn labels(method: &Method) -> [&'static str; 3] {
    let shape = match method.shape {
        Shape::Unary => "unary",
        Shape::ServerStream => "server_stream",
        Shape::Bidirectional => "bidi_stream",
    };
    let (service, name) =
        method.grpc_path.trim_start_matches('/').split_once('/').unwrap_or_default();
    [shape, service, name]
}

impl CallMeter {
    /// Records a handler's result. A response in several messages is followed to its end.
    pub(crate) fn observe(mut self, result: Result<Output, Error>) -> Result<Output, Error> {
        match result {
            Ok(Output::Stream(messages)) => return Ok(Output::Stream(self.follow(messages))),
            Ok(Output::Pieces(pieces)) => return Ok(Output::Pieces(self.follow(pieces))),
            Ok(Output::Single(ref message)) => {
                self.record(Some(Ok(message)));
                self.record(None);
            }
            Err(ref error) => self.record(Some(Err(error))),
        }
        result
    }

    fn follow(mut self, mut messages: Responses<Bytes>) -> Responses<Bytes> {
        Box::pin(stream::poll_fn(move |task| {
            self.end_pause();
            let next = ready!(messages.poll_next_unpin(task));
            self.record(next.as_ref().map(Result::as_ref));
            if self.series.seconds.is_some() {
                self.paused_at = Some(Instant::now());
            }
            Poll::Ready(next)
        }))
    }

    fn end_pause(&mut self) {
        if let Some(paused_at) = self.paused_at.take() {
            self.began += paused_at.elapsed();
        }
    }

    /// Records a message, an error, or with `None` the end of the response.
    fn record(&mut self, item: Option<Result<&Bytes, &Error>>) {
        match item {
            Some(Ok(message)) => self.series.sent_bytes.inc_by(message.len() as u64),
            Some(Err(error)) => self.result = Some(error.status().code),
            None => self.result = self.result.or(Some(Code::Ok)),
        }
    }
}

impl Drop for CallMeter {
    fn drop(&mut self) {
        self.end_pause();
        let series = &*self.series;
        if let Some(seconds) = &series.seconds {
            seconds.observe(self.began.elapsed().as_secs_f64());
        }

        // Go spells two of the codes differently.
        let code = self.result.unwrap_or(Code::Cancelled);
        let result = match code {
            Code::Ok => return series.succeeded.inc(),
            Code::Cancelled => "Canceled".to_owned(),
            code => format!("{code:?}"),
        };
        let [shape, service, name] = series.labels;
        series.handled.with_label_values(&[shape, service, name, result.as_str()]).inc();

        if let Some(failed) = &series.failed_proposals
            && matches!(code, Code::Unavailable | Code::DeadlineExceeded)
        {
            failed.inc();
        }
    }
}
