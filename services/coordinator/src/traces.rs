//! Joins the steps that make a cluster writable into one trace.
//!
//! After the loss of every coordinator's disk, the trace looks like this:
//!
//! ```text
//! bootstrap                      the coordinator that proposes the new group
//!   find_storages                until the foremen have reported one
//!   read_stored_configuration    for each storage: the call, and decode_configuration
//!   found_group                  the ballot
//!   recovery                     the leader, which may be another coordinator
//! ```
//!
//! Without a founding, the first `recovery` of an outage is the root. Further attempts join the same trace, so that it shows a
//! failure together with its repair.
//!
//! Bootstraps and recoveries can repeat for hours, and a trace store limits the spans of a trace. Only the first
//! [`TRACED_ATTEMPTS`] of each step therefore enter it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use plinth_telemetry::{
    bootstrap_span, recovery_span, set_parent_from_traceparent, step_span, traceparent,
};
use plinth_types::{Epoch, ServiceRef};
use tracing::Span;

const TRACED_ATTEMPTS: u32 = 5;

/// The trace of one coordinator's bootstrap. The default traces nothing.
pub(crate) struct BootstrapTrace {
    service: String,
    root: Span,
    /// The span `find_storages`, while it is open.
    finding: Mutex<Option<Span>>,
    /// The number of traced reads of each storage.
    reads: Mutex<BTreeMap<ServiceRef, u32>>,
    ballots: u32,
}

impl Default for BootstrapTrace {
    fn default() -> BootstrapTrace {
        BootstrapTrace {
            service: String::new(),
            root: Span::none(),
            finding: Mutex::default(),
            reads: Mutex::default(),
            ballots: 0,
        }
    }
}

impl BootstrapTrace {
    pub(crate) fn begin(service: &ServiceRef) -> BootstrapTrace {
        let service = service.to_string();
        let root = bootstrap_span(&service);
        let trace = BootstrapTrace { service, root, ..BootstrapTrace::default() };

        let finding = trace.step(&trace.root, "find_storages");
        touch(&finding);
        *trace.finding.lock() = Some(finding);
        trace
    }

    /// Returns a span below `parent`, unless that is not traced.
    pub(crate) fn step(&self, parent: &Span, name: &str) -> Span {
        if parent.is_disabled() {
            return Span::none();
        }
        parent.in_scope(|| step_span(name, &self.service))
    }

    /// Returns the span of an attempt to read a storage's configuration.
    pub(crate) fn begin_read(&self, storage: &ServiceRef) -> Span {
        self.end_finding();

        let mut reads = self.reads.lock();
        let count = reads.entry(storage.clone()).or_default();
        if *count >= TRACED_ATTEMPTS {
            return Span::none();
        }
        *count += 1;
        self.step(&self.root, "read_stored_configuration")
    }

    /// Records that a storage has responded. Later rounds read it again, which would add nothing to the trace.
    pub(crate) fn record_response(&self, storage: &ServiceRef) {
        self.reads.lock().insert(storage.clone(), TRACED_ATTEMPTS);
    }

    /// Returns the span of a ballot.
    pub(crate) fn begin_ballot(&mut self) -> Span {
        self.end_finding();

        if self.ballots >= TRACED_ATTEMPTS {
            return Span::none();
        }
        self.ballots += 1;
        self.step(&self.root, "found_group")
    }

    /// Returns the context in which a recovery can continue this trace.
    pub(crate) fn traceparent(&self) -> Option<String> {
        traceparent(&self.root)
    }

    fn end_finding(&self) {
        let finding = self.finding.lock().take();
        if let Some(finding) = finding {
            touch(&finding);
        }
    }

    /// Ends the trace's root now.
    pub(crate) fn end(self) {
        self.end_finding();
        touch(&self.root);
    }
}

/// Enters and exits a span. A span ends at the time of its last exit, and not when it is dropped.
fn touch(span: &Span) {
    drop(span.enter());
}

/// The trace that the next recovery joins, if no epoch has become ready since it began.
#[derive(Default)]
pub(crate) struct OutageTrace(Mutex<Option<Outage>>);

struct Outage {
    traceparent: String,
    /// The last epoch that was ready before the outage.
    ready_epoch: Epoch,
    /// The number of recoveries in the trace.
    attempts: u32,
}

impl OutageTrace {
    /// Makes the first recovery of a new group continue the trace of its founding, if there is one.
    pub(crate) fn record_founding(&self, traceparent: Option<String>) {
        let outage = |traceparent| Outage { traceparent, ready_epoch: Epoch::ZERO, attempts: 0 };
        *self.0.lock() = traceparent.map(outage);
    }

    /// Returns the span of the recovery of `epoch`. `ready_epoch` is the last epoch that has accepted commits.
    pub(crate) fn begin_recovery(&self, service: &str, epoch: Epoch, ready_epoch: Epoch) -> Span {
        let span = recovery_span(service, epoch.0);

        let mut current = self.0.lock();
        if let Some(outage) = current.as_mut()
            && outage.ready_epoch == ready_epoch
            && outage.attempts < TRACED_ATTEMPTS
        {
            outage.attempts += 1;
            set_parent_from_traceparent(&span, &outage.traceparent);
            return span;
        }

        let outage = |traceparent| Outage { traceparent, ready_epoch, attempts: 1 };
        *current = traceparent(&span).map(outage);
        span
    }
}
