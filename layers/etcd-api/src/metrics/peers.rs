//! Probes the other members at each scrape. The failures reveal a lost member even after Prometheus has dropped its target.

use std::time::Duration;

use futures::future::join_all;
use plinth_api::common::INFO;
use plinth_api::{Nothing, Target};
use plinth_service::Context;
use plinth_status::coordinators::ASK;
use plinth_status::etcd_members::EtcdSurvey;
use plinth_telemetry::{CounterVec, HistogramVec, LATENCY_SECONDS, MetricError, Metrics};
use plinth_types::{Pid, ServiceRef};
use tokio::time::Instant;

use crate::server::member_id;

pub(super) struct PeerMetrics {
    round_trips: HistogramVec,
    failures: CounterVec,
}

impl PeerMetrics {
    pub(super) fn new(metrics: &Metrics) -> Result<PeerMetrics, MetricError> {
        Ok(PeerMetrics {
            round_trips: metrics.histogram_vec(
                "etcd_network_peer_round_trip_time_seconds",
                "The time of a request to another member, measured once in each scrape",
                &LATENCY_SECONDS,
                &["To"],
            )?,
            failures: metrics.counter_vec(
                "etcd_network_peer_sent_failures_total",
                "Scrapes in which another member was down or did not respond",
                &["To"],
            )?,
        })
    }

    pub(super) async fn probe(&self, context: &Context, survey: &EtcdSurvey) {
        let others = survey.urls.keys().filter(|member| *member != context.service());
        let probes: Vec<_> =
            others.map(|it| self.probe_one(context, it, survey.processes.get(it))).collect();
        join_all(probes).await;
    }

    async fn probe_one(&self, context: &Context, member: &ServiceRef, pid: Option<&Pid>) {
        let to = format!("{:x}", member_id(member));
        let failures = self.failures.with_label_values(&[to.as_str()]);

        match round_trip(context, pid).await {
            Some(time) => {
                self.round_trips.with_label_values(&[to.as_str()]).observe(time.as_secs_f64());
            }
            None => failures.inc(),
        }
    }
}

async fn round_trip(context: &Context, pid: Option<&Pid>) -> Option<Duration> {
    let (peers, target) = (context.peers(), Target::from(pid?));

    // The first request may have to open a connection, which takes several round trips.
    peers.call(&target, &INFO, &Nothing {}, None, ASK).await.ok()?;
    let began = Instant::now();
    peers.call(&target, &INFO, &Nothing {}, None, ASK).await.ok()?;
    Some(began.elapsed())
}
