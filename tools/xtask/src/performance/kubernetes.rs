//! The tables of Kubernetes' load: the comparison, and the large trial.

use anyhow::ensure;

use super::format::{ABSENT, factor, mark, measured, ratio, spread, table, whole};
use super::results::{self, Kubernetes, Large, Measurement, Paces, Part, Results, Window};
use super::samples::Samples;

type Pace = (&'static str, fn(&Paces) -> &Measurement);
type Cost = (&'static str, fn(&Window) -> Option<f64>);

const SATURATION: [Pace; 2] = [
    ("Saturation", |run| &run.saturated),
    ("Saturation, beside full lists", |run| &run.saturated_with_lists),
];
const FIXED_RATE: [Pace; 2] = [
    ("The fixed rate", |run| &run.fixed),
    ("The fixed rate, beside full lists", |run| &run.fixed_with_lists),
];

/// The figures for which lower is better.
const COSTS: [Cost; 5] = [
    ("CPU time per request, µs", |window| window.cpu_us),
    ("bytes written per byte", |window| window.written_per_byte),
    ("p99 of updates, ms", |window| window.update_p99_ms),
    ("p99 of events, ms", |window| window.event_p99_ms),
    ("a full list, ms", |window| window.list_ms),
];

/// The large trial's steps under the load, by their names in the results file.
const STEPS: [(&str, &str); 4] = [
    ("api_server_start", "A real kube-apiserver starts"),
    ("defragmentation", "The members are defragmented in turn"),
    ("restart", "A node is killed and restarted"),
    ("replacement", "A node is wiped and rebuilt"),
];

pub(super) fn summary(part: &Kubernetes) -> String {
    let relative = |figure: fn(&Paces) -> Option<f64>| {
        factor(results::ratio(&part.systems.per_service, &part.systems.etcd, figure))
    };
    format!(
        "At saturation, Plinth serves {} times etcd's rate, with {} times its CPU time per request. At {} requests a second, \
         it takes {} times etcd's CPU time, and the p99 of its updates is {} times as long.",
        factor(part.ratio()),
        relative(|run| run.saturated.window.cpu_us),
        whole(part.fixed_rate),
        relative(|run| run.fixed.window.cpu_us),
        relative(|run| run.fixed.window.update_p99_ms),
    )
}

pub(super) fn large_summary(half: &Large) -> String {
    format!(
        "Three nodes with {} MiB of memory each served that load on {} GB of pods for {} minutes, with {} failed calls.",
        whole(half.memory_mib),
        measured(gigabytes(half)),
        measured(f64::from(half.seconds) / 60.0),
        failures(&half.large),
    )
}

fn gigabytes(half: &Large) -> f64 {
    f64::from(half.pods) * f64::from(half.pod_bytes) / 1e9
}

pub(super) fn comparison(part: &Part<Kubernetes>) -> String {
    let mut rows = Vec::new();
    for (name, pace) in SATURATION {
        rows.push(heading(name));
        let rate = |window: &Window| Some(window.per_second);
        rows.push(compare(part, pace, ("requests per second", rate), |value| value < 1.0));
        rows.extend(COSTS.map(|cost| compare(part, pace, cost, |value| value > 1.0)));
    }
    for (name, pace) in FIXED_RATE {
        rows.push(heading(name));
        rows.extend(COSTS.map(|cost| compare(part, pace, cost, |value| value > 1.0)));
    }

    let head = ["figure", "etcd", "a process per service", "ratio", "a process per node", "ratio"];
    format!(
        "{}\n\nThe cluster has {} Nodes and {} pods. Saturation is {} requests in flight, and the fixed rate {} a second.\n\
         {} A run lasts {} s, as does the history.",
        table(head, rows.into_iter().filter(has_figures)),
        whole(part.nodes),
        whole(part.pods),
        whole(part.clients),
        whole(part.fixed_rate),
        spread(part.run.settings.runs),
        part.retention_seconds,
    )
}

/// Returns the row of one figure at one pace.
fn compare(
    results: &Kubernetes,
    pace: fn(&Paces) -> &Measurement,
    (name, figure): Cost,
    is_loss: fn(f64) -> bool,
) -> [String; 6] {
    let value_of = |run: &Paces| figure(&pace(run).window);
    let [etcd, per_service, per_node] = results.systems.named().map(|(_, runs)| runs);
    let cell = |runs: &[Paces]| match Samples::of(runs, value_of).to_string() {
        text if text == ABSENT => text,
        text => text + mark(runs.iter().all(|run| pace(run).is_valid)),
    };
    let relative = |runs: &[Paces]| {
        let value = results::ratio(runs, etcd, value_of);
        ratio(value, is_loss(value))
    };
    [
        name.to_owned(),
        cell(etcd),
        cell(per_service),
        relative(per_service),
        cell(per_node),
        relative(per_node),
    ]
}

fn heading<const N: usize>(text: &str) -> [String; N] {
    std::array::from_fn(|column| if column == 0 { format!("*{text}*") } else { String::new() })
}

fn has_figures<const N: usize>(row: &[String; N]) -> bool {
    row[1..].iter().any(|cell| cell != ABSENT)
}

pub(super) fn large(results: &Results) -> anyhow::Result<String> {
    let Results { large_etcd: etcd, large_plinth: plinth, .. } = results;
    let size = |it: &Large| [it.small_pods, it.pods, it.pod_bytes, it.fixed_rate, it.memory_mib];
    ensure!(
        size(etcd) == size(plinth),
        "the halves of the large trial differ in size, rate or memory"
    );

    let halves = Halves([etcd, plinth]);
    let mut rows = vec![heading(&format!("{} pods", whole(plinth.small_pods)))];
    rows.extend(halves.undisturbed(|half| &half.small));

    let size = measured(gigabytes(plinth));
    rows.push(heading(&format!("{} pods, {size} GB", whole(plinth.pods))));
    rows.push(halves.row("creating them, s", |half| Some(duration(half.fill_seconds))));
    rows.extend(halves.undisturbed(|half| &half.large));
    rows.extend([
        halves.row("recoveries", |half| half.recoveries.map(whole)),
        halves.row("a node's disk in each third of that time, GiB", |half| {
            let thirds = half.disk_mib.iter().map(|mib| format!("{:.1}", mib / 1024.0));
            Some(thirds.collect::<Vec<_>>().join(", "))
        }),
        halves.row("a node's peak memory without page cache, MiB", |half| {
            half.peak_memory_mib.map(measured)
        }),
        halves.row("processes killed for lack of memory", |half| Some(whole(half.oom_kills))),
    ]);
    rows.extend(STEPS.into_iter().flat_map(|(key, name)| halves.step(key, name)));

    Ok(format!(
        "{}\n\nEach node has {} MiB of memory, including its page cache, and the load is {} requests a second. \
         A dash marks a figure that does not apply, or could not be measured.\n\
         A figure with parentheses is the median, the lowest and the highest of the three thirds of the time under the load.\n\
         Each column is one run: {} on {} with {}, and {} on {} with {}.",
        table(["figure", "etcd", "Plinth"], rows.into_iter().filter(has_figures)),
        whole(plinth.memory_mib),
        whole(plinth.fixed_rate),
        etcd.run.etcd_version,
        etcd.run.machine.date,
        etcd.run.medium(),
        plinth.run.executable(),
        plinth.run.machine.date,
        plinth.run.medium(),
    ))
}

/// The large trial's figures of etcd and of Plinth.
struct Halves<'a>([&'a Large; 2]);

impl Halves<'_> {
    fn row(&self, name: &str, cell: impl Fn(&Large) -> Option<String>) -> [String; 3] {
        let [etcd, plinth] = self.0.map(|half| cell(half).unwrap_or_else(|| ABSENT.to_owned()));
        [name.to_owned(), etcd, plinth]
    }

    fn undisturbed(&self, thirds: fn(&Large) -> &[Window]) -> Vec<[String; 3]> {
        let sampled = |(name, figure): Cost| {
            self.row(name, |half| {
                // A third lacks a figure if a node died or every update failed. The others alone would hide that.
                let is_complete = thirds(half).iter().all(|window| figure(window).is_some());
                is_complete.then(|| Samples::of(thirds(half), figure).to_string())
            })
        };
        let mut rows = vec![
            self.row("time under the load, s", |half| {
                Some(measured(thirds(half).iter().map(|window| window.seconds).sum()))
            }),
            sampled(("requests per second", |window| Some(window.per_second))),
        ];
        rows.extend(COSTS.map(sampled));
        rows.push(self.row("failed calls", |half| Some(failures(thirds(half)))));
        rows
    }

    /// Returns no rows if neither system has reached the step.
    fn step(&self, key: &str, name: &str) -> Vec<[String; 3]> {
        if !self.0.iter().any(|half| half.steps.contains_key(key)) {
            return Vec::new();
        }

        let during = |name: &str, cell: fn(&Window) -> Option<String>| {
            self.row(name, |half| cell(half.steps.get(key)?.window.as_ref()?))
        };
        vec![
            heading(name),
            self.row("time, s", |half| Some(duration(half.steps.get(key)?.seconds))),
            during("p99 of updates, ms", |window| window.update_p99_ms.map(measured)),
            during("longest pause of writes, ms", |window| Some(measured(window.longest_pause_ms))),
            during("failed calls", |window| Some(failures(std::slice::from_ref(window)))),
            self.row("kube-apiserver serves afterwards", |half| {
                let serves = half.steps.get(key)?.api_server_serves?;
                Some(if serves { "yes" } else { "**no**" }.to_owned())
            }),
        ]
    }
}

fn duration(seconds: Option<f64>) -> String {
    seconds.map_or("**did not complete**".to_owned(), measured)
}

/// Counts the failed requests and interrupted watches, and any missed events and wrong results.
fn failures(windows: &[Window]) -> String {
    let failed = whole(windows.iter().flat_map(|window| window.errors.values()).sum::<u32>());
    match windows.iter().flat_map(|window| window.wrong.values()).sum::<u32>() {
        0 => failed,
        wrong => format!("{failed}, and **{} missed events or wrong results**", whole(wrong)),
    }
}
