//! The figures of the comparison, and their table.

use serde::Serialize;

use super::tally::Window;
use crate::contender::{CONTENDERS, Contender};
use crate::figure::Lag;
use crate::table::{Table, median};

#[derive(Serialize)]
pub(super) struct Measurement {
    #[serde(flatten)]
    pub(super) window: Window,
    pub(super) lag: Option<Lag>,
    /// True if no request failed, a compaction ran, the system kept up, and at least one of any lists ended.
    pub(super) is_valid: bool,
}

/// The measurements on one cluster.
#[derive(Serialize)]
pub(super) struct Run {
    pub(super) saturated: Measurement,
    pub(super) saturated_with_lists: Measurement,
    pub(super) fixed: Measurement,
    pub(super) fixed_with_lists: Measurement,
    pub(super) low: Measurement,
}

type Load = (&'static str, fn(&Run) -> &Measurement);
type Figure = (&'static str, fn(&Window) -> Option<f64>);

const LOADS: [Load; 5] = [
    ("saturated", |run| &run.saturated),
    ("saturated, beside lists", |run| &run.saturated_with_lists),
    ("fixed rate", |run| &run.fixed),
    ("fixed rate, beside lists", |run| &run.fixed_with_lists),
    ("low rate", |run| &run.low),
];

const FIGURES: [Figure; 7] = [
    ("requests/s", |window| Some(window.per_second)),
    ("µs CPU per request", |window| window.cpu_us),
    ("bytes written per byte", |window| window.written_per_byte),
    ("update p99, ms", |window| window.update_p99_ms),
    ("event p99, ms", |window| window.event_p99_ms),
    ("list, ms", |window| window.list_ms),
    ("µs CPU of the generator", |window| window.generator_cpu_us),
];

pub(super) fn runs_of(runs: &[(Contender, Run)], contender: Contender) -> Vec<&Run> {
    runs.iter().filter(|(owner, _)| *owner == contender).map(|(_, run)| run).collect()
}

/// Returns a table of each figure's median, followed by the measurements that are not valid.
pub(super) fn show(runs: &[(Contender, Run)]) -> String {
    let mut table = Table::new([
        "load",
        "figure",
        "etcd",
        "Plinth, a process per service",
        "ratio",
        "Plinth, a process per node",
        "ratio",
    ]);
    let cell = |value: Option<f64>, decimals: usize| match value {
        Some(value) => format!("{value:.decimals$}"),
        None => "–".to_owned(),
    };

    let mut invalid = String::new();
    for (load, measurement_of) in LOADS {
        for (figure, value_of) in FIGURES {
            let medians = CONTENDERS.map(|contender| {
                let own = runs_of(runs, contender).into_iter().map(measurement_of);
                median(&own.filter_map(|run| value_of(&run.window)).collect::<Vec<f64>>())
            });
            if medians.iter().all(Option::is_none) {
                continue;
            }

            let [etcd, per_node, per_service] = medians;
            let ratio = |plinth: Option<f64>| Some(plinth? / etcd?);
            table.row([
                load.to_owned(),
                figure.to_owned(),
                cell(etcd, 1),
                cell(per_service, 1),
                cell(ratio(per_service), 2),
                cell(per_node, 1),
                cell(ratio(per_node), 2),
            ]);
        }

        for (contender, run) in runs {
            let Measurement { window, lag, is_valid } = measurement_of(run);
            if !is_valid {
                let lag = lag.map(|lag| format!(", lag {lag}")).unwrap_or_default();
                let name = contender.name();
                let compactions = window.compactions;
                invalid += &format!(
                    "\n- Not valid: {name}, {load}: {window}, {compactions} compactions{lag}\n"
                );
            }
        }
    }
    format!("{table}{invalid}")
}
