//! Times requests, and counts their accesses to keys.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use plinth_api::activity::{SlowRequest, StageTime};
use plinth_client::timeline::{self, Stage};
use plinth_service::{Context, Failure};
use plinth_telemetry::{
    CounterVec, EndedRequest, Histogram, LATENCY_SECONDS, MetricError, trace_slow_request,
};
use plinth_types::Key;
use tokio::time::Instant;

use super::samples::{Access, KeyLoad, Samples, Subject};
use super::slow_log::{SlowLog, millis};
use super::slowness::{Detector, Slowness};
use crate::principal::Principal;
use crate::viewer::CallerName;

/// The operations whose route does not tell whether they write.
const TRANSACTIONS: [&str; 4] = ["transaction", "transaction step", "commit", "/v3/kv/txn"];

/// The facts about a request that are known before it runs.
#[derive(Clone, Copy)]
pub struct RequestLabel {
    /// A name such as `put`, or the route of an etcd method.
    pub operation: &'static str,
    /// The client's address, if it is known.
    pub client: Option<SocketAddr>,
}

/// The error type of a front end.
pub trait RequestError {
    /// Returns the error's code, or `None` if the client gave up.
    fn outcome(&self) -> Option<&'static str>;
}

impl RequestError for Failure {
    fn outcome(&self) -> Option<&'static str> {
        Some(self.0.code.as_str())
    }
}

/// The facts about a request that are learnt while it runs.
#[derive(Default)]
struct Details {
    caller: Option<CallerName>,
    subject: Option<Subject>,
    writes: bool,
}

tokio::task_local! {
    static DETAILS: RefCell<Details>;
}

/// The activity of one gateway.
pub struct Recorder {
    context: Context,
    started: Instant,
    threshold: Duration,
    trace_ui: Option<String>,
    slow_requests: CounterVec,
    transaction_writes: Histogram,
    samples: Mutex<Samples>,
    /// Reads and writes are judged separately, or many fast reads would hide that every write is slow.
    reads: Mutex<Detector>,
    writes: Mutex<Detector>,
    slow_log: Mutex<SlowLog>,
}

/// Records its request when it is dropped, which also happens if the client disconnects.
struct InFlight<'a> {
    recorder: &'a Recorder,
    label: RequestLabel,
    began: Instant,
    outcome: Option<&'static str>,
}

impl InFlight<'_> {
    fn end(mut self, outcome: Option<&'static str>) {
        self.outcome = outcome;
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.recorder.finish(self);
    }
}

impl Recorder {
    /// Registers the metrics. A request is slow once it has taken `threshold`, and then links to its
    /// trace at `trace_ui`.
    pub fn new(
        context: Context,
        threshold: Duration,
        trace_ui: Option<&str>,
    ) -> Result<Recorder, MetricError> {
        let slow_requests = context.metrics().counter_vec(
            "gateway_slow_requests_total",
            "Slow requests for data, by the stage that took the most time.",
            &["stage"],
        )?;
        // A rate misses the first increase of a series that did not exist before.
        for stage in Stage::ALL {
            slow_requests.with_label_values(&[stage.name()]).reset();
        }

        let transaction_writes = context.metrics().histogram(
            "gateway_transaction_write_seconds",
            "The duration of the requests of transactions that write. Their other requests only read.",
            &LATENCY_SECONDS,
        )?;

        Ok(Recorder {
            started: Instant::now(),
            threshold,
            trace_ui: trace_ui.map(|url| url.trim_end_matches('/').to_owned()),
            slow_requests,
            transaction_writes,
            samples: Mutex::default(),
            reads: Mutex::default(),
            writes: Mutex::default(),
            slow_log: Mutex::default(),
            context,
        })
    }

    /// Runs and times a request that is not meant to wait. The caller pins it, so that the large future is not moved.
    pub fn observe<T, E: RequestError>(
        &self,
        label: RequestLabel,
        request: Pin<&mut impl Future<Output = Result<T, E>>>,
    ) -> impl Future<Output = Result<T, E>> {
        let began = Instant::now();
        let observed = async move {
            let in_flight = InFlight { recorder: self, label, began, outcome: None };
            let result = request.await;
            in_flight.end(result.as_ref().map_or_else(E::outcome, |_| Some("ok")));
            result
        };
        timeline::record(began, DETAILS.scope(RefCell::default(), observed))
    }

    /// Waits for the client of the current request, which does not count towards the request's duration.
    pub async fn wait_for_client<T>(wait: impl Future<Output = T>) -> T {
        timeline::exclude(wait).await
    }

    /// Names the caller of the current request. A request that is refused before this is not recorded.
    pub fn admitted(principal: &Principal) {
        let _ = DETAILS.try_with(|details| {
            if details.borrow_mut().caller.replace(CallerName::of(principal)).is_none() {
                timeline::reassign(&[Stage::Gateway], Stage::Admission);
            }
        });
    }

    /// Counts authorized accesses. The first one names the key of the current request.
    pub fn count(
        &self,
        principal: &Principal,
        accesses: impl IntoIterator<Item = (Access, Subject)>,
    ) {
        let (now, caller) = (self.started.elapsed(), CallerName::of(principal));
        for (access, subject) in accesses {
            lock(&self.samples).add(now, access, &subject, &caller);
            let _ = DETAILS.try_with(|details| {
                let mut details = details.borrow_mut();
                details.subject.get_or_insert(subject);
                details.writes |= access == Access::Write;
            });
        }
    }

    fn finish(&self, request: &InFlight<'_>) {
        let Ok(Details { caller: Some(caller), subject, writes }) = DETAILS.try_with(RefCell::take)
        else {
            return;
        };
        let ended = Instant::now();
        let now = ended - self.started;
        let duration = (ended - request.began).saturating_sub(timeline::excluded_time(ended));

        // A request counts as one conflict, however many attempts it has lost.
        let contended = timeline::contended_key().map(|key| Subject { key, is_range: false });
        if let Some(contended) = &contended {
            lock(&self.samples).add(now, Access::Conflict, contended, &caller);
        }

        // Leases and interactive transactions commit without naming a key.
        let writes = writes || timeline::has_waited_in(Stage::Commit);
        if writes && request.outcome.is_some() && TRANSACTIONS.contains(&request.label.operation) {
            self.transaction_writes.observe(duration.as_secs_f64());
        }

        let slow_in = (duration >= self.threshold).then(longest_stage);
        let detector = if writes { &self.writes } else { &self.reads };
        lock(detector).in_epoch(self.context.epoch()).add(now, duration, slow_in);

        let Some(stage) = slow_in else { return };
        self.slow_requests.with_label_values(&[stage.name()]).inc();
        if lock(&self.slow_log).admit(now, duration) {
            let entry =
                self.describe(request, duration, stage, &caller, contended.or(subject).as_ref());
            lock(&self.slow_log).push(now, entry);
        }
    }

    /// Exports the trace of a slow request, and returns its entry.
    fn describe(
        &self,
        request: &InFlight<'_>,
        duration: Duration,
        longest: Stage,
        caller: &CallerName,
        subject: Option<&Subject>,
    ) -> SlowRequest {
        let operation = request.label.operation.replace("/v3/", "etcd ");
        let outcome = request.outcome.unwrap_or("cancelled");
        let (gateway, unix_ms) = (self.context.service().clone(), self.context.runtime().unix_ms());
        let mut times = timeline::stage_times().to_vec();
        times.retain(|(_, time)| millis(*time) > 0);

        // A trace viewer checks no grants, so the trace has neither the key nor the caller.
        let trace_id = trace_slow_request(EndedRequest {
            operation: &operation,
            service: &gateway.to_string(),
            outcome,
            ended_unix_ms: unix_ms,
            steps: &times.iter().map(|(stage, time)| (stage.name(), *time)).collect::<Vec<_>>(),
        });
        let link = self.trace_ui.as_ref().zip(trace_id.as_ref());

        times.sort_by_key(|(_, time)| Reverse(*time));
        let stages = times.into_iter().map(|(stage, time)| StageTime {
            stage: stage.name().to_owned(),
            ms: millis(time),
            description: stage.description().to_owned(),
        });
        SlowRequest {
            unix_ms,
            age_ms: 0,
            duration_ms: millis(duration),
            operation,
            user: Some(caller.as_str().to_owned()),
            client: request.label.client.map(|address| address.to_string()),
            key: subject.map(|subject| subject.detached().key),
            range: subject.is_some_and(|subject| subject.is_range),
            outcome: outcome.to_owned(),
            gateway,
            stage: longest.name().to_owned(),
            stages: stages.collect(),
            trace_url: link.map(|(ui, id)| format!("{ui}/trace/{id}")),
            trace_id,
        }
    }

    /// Returns the duration from which a request is slow, in milliseconds.
    pub fn threshold_ms(&self) -> u64 {
        millis(self.threshold)
    }

    /// Returns up to `limit` of the latest slow requests, newest first.
    pub fn slow_requests(&self, limit: usize) -> Vec<SlowRequest> {
        lock(&self.slow_log).newest(self.started.elapsed(), limit)
    }

    /// Returns the sampled load of the last `seconds` on the keys with a prefix. The more `gateways`
    /// are asked, the fewer samples this one returns.
    pub fn loads(&self, seconds: u32, prefix: &Key, gateways: usize) -> Vec<KeyLoad> {
        let selection =
            lock(&self.samples).select(self.started.elapsed(), seconds, prefix, gateways);
        selection.loads()
    }

    /// Returns the classes of requests that are persistently slow.
    pub fn slowness(&self) -> Vec<Slowness> {
        let (now, classes) =
            (self.started.elapsed(), [(&self.writes, "writes"), (&self.reads, "reads")]);
        classes
            .into_iter()
            .filter_map(|(detector, class)| {
                lock(detector).in_epoch(self.context.epoch()).slowness(now, class)
            })
            .collect()
    }
}

fn longest_stage() -> Stage {
    let longest = timeline::stage_times().into_iter().min_by_key(|(_, time)| Reverse(*time));
    longest.map_or(Stage::Gateway, |(stage, _)| stage)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
