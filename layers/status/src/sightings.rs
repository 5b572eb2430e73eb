//! Reports this gateway's findings and outages to the director, which stores them in the history of events.
//!
//! During an outage nothing can be stored, so each gateway remembers its findings until a director acknowledges them.
//! The same round records the nodes' resources, copies another gateway's traffic, counts the gateways for the quotas, and
//! refreshes the gateway's copy of the latest events.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::Target;
use plinth_api::diagnosis::Finding;
use plinth_api::events::{FindingSubject, FindingsReport, REPORT_FINDINGS, Sighting};
use plinth_system_config::{Service, Stamp};
use plinth_types::{NodeId, ServiceKind};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::activity::workers;
use super::observer::Observer;
use super::outages::{OutageSpan, measure};

/// The pause between two samples.
const PERIOD: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of findings in memory. The earliest are kept, since they explain how an outage began.
const MAX_FINDINGS: usize = 256;
/// The maximum number of outages in a report, and of those that wait for the next one.
const MAX_OUTAGES: usize = 32;

/// Samples and reports the findings until the gateway stops.
pub(crate) fn report_findings(observer: &Arc<Observer>) {
    let (scope, observer) = (observer.context.scope(), Arc::clone(observer));
    let (sender, mut measured) = mpsc::channel(MAX_OUTAGES);
    drop(scope.spawn("measuring outages", measure(Arc::clone(&observer.readiness), sender)));

    drop(scope.spawn("reporting findings", async move {
        let mut backlog = Backlog::default();
        let mut outages = Vec::new();
        let mut refresh = RefreshSchedule::default();
        for round in 0..usize::MAX {
            sleep(PERIOD).await;
            let seen = observer.observe_passively().await;
            for report in seen.nodes.iter().flat_map(|it| &it.nodes) {
                if let Some(resources) = &report.resources {
                    observer.resources.record(&report.node, resources);
                }
            }
            if let Some(nodes) = &seen.nodes {
                observer.quotas.set_gateways(workers(&nodes.nodes, ServiceKind::Gateway).len());
                observer.traffic.copy_in_turn(&nodes.nodes, round).await;
            }

            let findings = seen.into_status().findings;
            while outages.len() < MAX_OUTAGES
                && let Ok(outage) = measured.try_recv()
            {
                outages.push(outage);
            }

            let now = Instant::now();
            backlog.sample(findings, now);
            let sightings = backlog.sightings(now);
            let stamp = observer.readiness.topology().map(|it| it.live.recorded.stamp());
            refresh.observe(stamp, &sightings);

            if deliver(&observer, sightings, &outages).await {
                outages.clear();
                backlog.0.retain(|span| span.last == now);
                if refresh.rounds > 0 && observer.events.refresh(&observer.readiness).await {
                    refresh.rounds -= 1;
                }
            } else {
                backlog.qualify(&observer.context.service().node);
            }
        }
    }));
}

/// Returns true if the director has stored the report. An empty report matters too: it ends findings.
async fn deliver(observer: &Observer, sightings: Vec<Sighting>, outages: &[OutageSpan]) -> bool {
    // The layout names the director even while the coordinators are down.
    let Some(topology) = observer.readiness.topology() else { return false };
    let Service::Up(director) = &topology.live.config.layout.director else { return false };

    let outages = outages.iter().map(OutageSpan::report).collect();
    let report = FindingsReport { gateway: observer.context.service().clone(), sightings, outages };
    let (peers, director) = (observer.context.peers(), Target::from(director));
    peers.call(&director, &REPORT_FINDINGS, &report, None, TIMEOUT).await.is_ok()
}

/// Decides when to read the events again. A read in every round would wake an idle cluster's logs and storages.
#[derive(Default)]
struct RefreshSchedule {
    /// The configuration and the findings of the last round. Events record their changes.
    state: (Option<Stamp>, Vec<FindingSubject>),
    /// The number of reads that are still due.
    rounds: u32,
}

impl RefreshSchedule {
    /// The director may store an event a little later, for example once all gateways have reported.
    const ROUNDS: u32 = 3;

    fn observe(&mut self, stamp: Option<Stamp>, sightings: &[Sighting]) {
        let subjects: Vec<FindingSubject> = sightings.iter().map(|it| it.subject.clone()).collect();
        let state = (stamp, subjects);
        if state != self.state {
            *self = RefreshSchedule { state, rounds: RefreshSchedule::ROUNDS };
        }
    }
}

struct FindingSpan {
    subject: FindingSubject,
    cause: String,
    /// True once `cause` says that it is one node's view.
    is_qualified: bool,
    first: Instant,
    last: Instant,
}

/// The findings that still apply or have not been acknowledged, oldest first.
#[derive(Default)]
struct Backlog(Vec<FindingSpan>);

impl Backlog {
    fn sample(&mut self, findings: Vec<Finding>, now: Instant) {
        for Finding { kind, severity, nodes, cause, .. } in findings {
            let subject = FindingSubject { kind, severity, nodes };
            if let Some(span) = self.0.iter_mut().find(|span| span.subject == subject) {
                span.last = now;
            } else if self.0.len() < MAX_FINDINGS {
                self.0.push(FindingSpan {
                    subject,
                    cause,
                    is_qualified: false,
                    first: now,
                    last: now,
                });
            }
        }
        self.0.retain(|span| span.last == now || span.last > span.first);
    }

    /// Marks the undelivered findings as one node's view, since a gateway cannot tell an outage from being cut off.
    fn qualify(&mut self, node: &NodeId) {
        let prefix = format!("as seen from {node}, which reached no ready director: ");
        for span in self.0.iter_mut().filter(|span| span.last > span.first) {
            if !span.is_qualified {
                span.is_qualified = true;
                span.cause.insert_str(0, &prefix);
            }
        }
    }

    /// Returns the findings seen in two consecutive samples. Shorter ones accompany every start and recovery.
    fn sightings(&self, now: Instant) -> Vec<Sighting> {
        let ms_ago = |then: Instant| u64::try_from((now - then).as_millis()).unwrap_or(u64::MAX);
        let confirmed = self.0.iter().filter(|span| span.last > span.first);
        let sightings = confirmed.map(|span| Sighting {
            subject: span.subject.clone(),
            cause: span.cause.clone(),
            first_ms_ago: ms_ago(span.first),
            last_ms_ago: ms_ago(span.last),
        });
        sightings.collect()
    }
}
