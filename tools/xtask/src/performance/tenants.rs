//! The table of the trial with many tenants, and its summary.

use std::collections::BTreeMap;

use super::format::{spread, table, whole};
use super::results::{Latency, Part, TenantPhase, TenantRun, Tenants};
use super::samples::Samples;

type Kind = fn(&TenantPhase) -> &Latency;

/// The phases by their names in the results file, with the action of the misbehaving tenant.
const PHASES: [(&str, &str); 10] = [
    ("quiet", "nothing"),
    ("flood", "floods writes"),
    ("lists", "lists 20 MB on 60 connections"),
    ("watches", "opens watches without end"),
    ("unread", "stops reading its watches"),
    ("deletion", "is deleted"),
    ("quota", "writes beyond its quota"),
    ("full", "is a Kubernetes whose quota is full"),
    ("move", "is imported from etcd, beside the flood"),
    ("restore", "is restored to an earlier time, beside the flood"),
];

pub(super) fn summary(part: &Tenants) -> String {
    let flood = |runs: &[TenantRun]| p99(runs, "flood", |phase| &phase.updates);
    format!(
        "While one tenant floods writes, the p99 of the updates of {} others is {} ms, against {} ms on etcd.",
        whole(part.imitated_tenants),
        flood(&part.systems.plinth),
        flood(&part.systems.etcd),
    )
}

pub(super) fn comparison(part: &Part<Tenants>) -> String {
    let systems = [&part.systems.etcd, &part.systems.plinth];
    let rows = PHASES.map(|(phase, action)| {
        let cells = |kind: Kind| systems.map(|runs| p99(runs, phase, kind).to_string());
        let [etcd_updates, updates] = cells(|phase| &phase.updates);
        let [etcd_events, events] = cells(|phase| &phase.events);
        let [etcd_lateness, lateness] = cells(|phase| &phase.generator.lateness);
        [action.to_owned(), etcd_updates, updates, etcd_events, events, etcd_lateness, lateness]
    });
    let [etcd_errors, plinth_errors] = systems.map(|runs| total(runs, |phase| &phase.errors));
    let [etcd_lost, plinth_lost] = systems.map(|runs| total(runs, |phase| &phase.lost_watches));

    let head = [
        "what the other tenant does",
        "updates: etcd",
        "Plinth",
        "events: etcd",
        "Plinth",
        "lateness: etcd",
        "Plinth",
    ];
    format!(
        "{}\n\n{} A phase lasts at least {} s.\n\
         In all runs together, the well-behaved tenants had {plinth_errors} failed requests and {plinth_lost} lost watches on Plinth, \
         and {etcd_errors} and {etcd_lost} on etcd.",
        table(head, rows),
        spread(part.run.settings.runs),
        part.seconds,
    )
}

fn p99(runs: &[TenantRun], phase: &str, kind: Kind) -> Samples {
    Samples::of(runs, |run| kind(run.get(phase)?).p99_ms)
}

/// Adds up the counts of all causes, phases and runs.
fn total(runs: &[TenantRun], counts: fn(&TenantPhase) -> &BTreeMap<String, u32>) -> String {
    let phases = runs.iter().flat_map(BTreeMap::values);
    whole(phases.flat_map(|phase| counts(phase).values()).sum::<u32>())
}
