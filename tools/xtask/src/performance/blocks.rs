//! The generated sentences and tables, in Markdown.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};

use super::format::{factor, is_tie, label, mark, measured, ratio, spread, table, whole};
use super::results::{Case, Cost, Load, Results, Run, Throughput, Trial};
use super::samples::Samples;
use super::{commands, kubernetes, tenants};

/// The number of clients that stands for a busy cluster.
const BUSY_CLIENTS: u32 = 64;

pub(super) fn render(name: &str, results: &Results) -> anyhow::Result<String> {
    let (text, run) = match name {
        "conditions" => return Ok(conditions(results)),
        "commands" => return Ok(commands::render(results)),
        "dataset" => return Ok(dataset(results)),
        "rates-short" => return Ok(short_rates(results)),
        "kubernetes-summary" => return Ok(kubernetes::summary(&results.kubernetes)),
        "tenants-summary" => return Ok(tenants::summary(&results.tenants)),
        "large-summary" => return Ok(kubernetes::large_summary(&results.large_plinth)),
        "large-kubernetes" => return kubernetes::large(results),

        "rates-summary" => (rates_summary(results)?, &results.headline.run),
        "rates" => (rates(results), &results.headline.run),
        "latencies" => (latencies(results), &results.headline.run),
        "cpu" => (cpu(results), &results.headline.run),
        "kubernetes" => (kubernetes::comparison(&results.kubernetes), &results.kubernetes.run),
        "tenants" => (tenants::comparison(&results.tenants), &results.tenants.run),
        "patterns-summary" => (patterns_summary(results)?, &results.patterns.run),
        "patterns" => (patterns(results), &results.patterns.run),
        "failures-summary" => (failures_summary(results)?, &results.imperfect.run),
        "failures" => (failures(results), &results.failures.run),
        "imperfect" => (imperfect(results), &results.imperfect.run),
        "starts" => (starts(results), &results.starts.run),
        "idle" => (idle(results), &results.idle.run),
        "capacity" => (capacity(results), &results.capacity.run),
        _ => bail!("there is no block named {name}"),
    };

    // A summary is part of a paragraph, and only an empty line ends a table.
    let gap = match text.chars().last() {
        _ if name.ends_with("-summary") => " ",
        Some('|') => "\n\n",
        _ => "\n",
    };
    Ok(format!("{text}{gap}{}", run.origin()))
}

/// Returns a table of the runs, with the parts that each has contributed.
fn conditions(results: &Results) -> String {
    let parts = [
        ("Kubernetes load", &results.kubernetes.run),
        ("large Kubernetes on etcd", &results.large_etcd.run),
        ("large Kubernetes on Plinth", &results.large_plinth.run),
        ("tenants", &results.tenants.run),
        ("comparison", &results.headline.run),
        ("skewed loads", &results.patterns.run),
        ("more data than memory", &results.capacity.run),
        ("failures", &results.failures.run),
        ("starts", &results.starts.run),
        ("faulty machines", &results.imperfect.run),
        ("idle cost", &results.idle.run),
    ];

    let mut rows: Vec<[String; 6]> = Vec::new();
    for (part, Run { build, machine, .. }) in parts {
        let executable = match (build.is_release, &build.description) {
            (true, _) => "that of `make release`".to_owned(),
            (false, None) => "not that of `make release`".to_owned(),
            (false, Some(text)) => {
                format!("not that of `make release`: {}", text.trim_end_matches('.'))
            }
        };
        let gib = machine.memory_mib / 1024.0;
        let row = [
            part.to_owned(),
            machine.date.clone(),
            executable,
            format!("{} cores ({}), {gib:.0} GiB", machine.cores, machine.processor),
            measured(machine.syncs_per_second),
            machine.load_average.clone(),
        ];
        match rows.iter_mut().find(|earlier| earlier[1..] == row[1..]) {
            Some(earlier) => earlier[0] += &format!(", {part}"),
            None => rows.push(row),
        }
    }

    let syncs = "synced appends of 4 KiB per second";
    table(
        ["figures", "date", "Plinth's build", "machine", syncs, "load average at the start"],
        rows,
    )
}

fn dataset(results: &Results) -> String {
    let settings = &results.headline.run.settings;
    format!(
        "{} values of 100 bytes, with `--memory {}GiB`",
        whole(settings.keys),
        settings.memory_gib
    )
}

fn sampling(results: &Results) -> String {
    let settings = &results.headline.run.settings;
    format!(
        "{} A run lasts {} s, after a warm-up of {} s.",
        spread(settings.runs),
        settings.seconds,
        settings.warm_up_seconds
    )
}

/// Writes the lowest and the highest of some numbers, or one if they round to the same.
fn span(numbers: impl Iterator<Item = f64> + Clone, show: fn(f64) -> String) -> Option<String> {
    let low = show(numbers.clone().reduce(f64::min)?);
    let high = show(numbers.reduce(f64::max)?);
    Some(if low == high { low } else { format!("{low} to {high}") })
}

fn rates_summary(results: &Results) -> anyhow::Result<String> {
    let busy = || results.headline.iter().filter(|load| load.clients >= BUSY_CLIENTS);
    let clients = span(busy().map(|load| f64::from(load.clients)), whole);
    let [reads, writes] = [false, true].map(|is_write| {
        let loads = busy().filter(|load| load.operation.ends_with("put") == is_write);
        span(loads.map(Load::ratio), factor)
    });
    let (Some(clients), Some(reads), Some(writes)) = (clients, reads, writes) else {
        bail!("the part headline lacks reads or writes with {BUSY_CLIENTS} or more clients");
    };

    let is_valid = busy().all(|load| load.is_valid());
    let caveat = if is_valid { "" } else { " Some of these loads had errors or a backlog." };
    Ok(format!(
        "On {} cores with {clients} clients, Plinth reads at {reads} times etcd's rate \
         and writes at {writes} times.{caveat}",
        results.headline.run.machine.cores
    ))
}

fn cell(runs: &[Throughput], figure: impl Fn(&Throughput) -> Option<f64>) -> String {
    format!("{}{}", Samples::of(runs, figure), mark(runs.iter().all(|run| run.is_valid)))
}

fn rate(runs: &[Throughput]) -> String {
    cell(runs, |run| Some(run.per_second))
}

fn rate_ratio(value: f64) -> String {
    ratio(value, value < 1.0)
}

fn short_rates(results: &Results) -> String {
    let loads = results.headline.iter().filter(|load| {
        load.clients == BUSY_CLIENTS || (load.clients == 1 && load.operation == "put")
    });
    let rows = loads.map(|load| {
        let [etcd, plinth] = [&load.systems.etcd, &load.systems.per_service].map(|runs| rate(runs));
        [load.operation.clone(), whole(load.clients), etcd, plinth, rate_ratio(load.ratio())]
    });

    let kubernetes = &results.kubernetes;
    let [etcd, plinth] = [&kubernetes.systems.etcd, &kubernetes.systems.per_service].map(|runs| {
        let rate = Samples::of(runs, |run| run.saturated.window.per_second);
        format!("{rate}{}", mark(runs.iter().all(|run| run.saturated.is_valid)))
    });
    let name = "the sustained calls of Kubernetes' API servers".to_owned();
    let last = [name, whole(kubernetes.clients), etcd, plinth, rate_ratio(kubernetes.ratio())];

    let headline = &results.headline.run;
    let mut notes = headline.origin();
    if kubernetes.run.origin() != notes {
        notes += &format!(" The last row is from another run. {}", kubernetes.run.origin());
    }
    if !(headline.build.is_release && kubernetes.run.build.is_release) {
        notes += " The executable is not the build of `make release`.";
    }
    format!(
        "{}\n\nAll rows but the last use {}, and a run of them lasts {} s.\n{}\n{notes}",
        table(["load", "clients", "etcd", "Plinth", "ratio"], rows.chain([last])),
        dataset(results),
        headline.settings.seconds,
        spread(headline.settings.runs),
    )
}

fn rates(results: &Results) -> String {
    let rows = results.headline.iter().map(|load| {
        let systems = &load.systems;
        let [etcd, per_service, per_node] = systems.named().map(|(_, runs)| rate(runs));
        [
            load.operation.clone(),
            whole(load.clients),
            etcd,
            per_service,
            rate_ratio(load.ratio()),
            per_node,
            rate_ratio(load.ratio_of(&systems.per_node)),
        ]
    });
    let head = [
        "operation",
        "clients",
        "etcd",
        "a process per service",
        "ratio",
        "a process per node",
        "ratio",
    ];
    format!("{}\n\nThe data is {}.\n{}", table(head, rows), dataset(results), sampling(results))
}

fn by_system<'a>(
    loads: impl Iterator<Item = &'a Load>,
    figure: impl Fn(&Throughput) -> Option<f64>,
) -> String {
    let rows = loads.map(|load| {
        let [etcd, per_service, per_node] =
            load.systems.named().map(|(_, runs)| cell(runs, &figure));
        [load.operation.clone(), whole(load.clients), etcd, per_service, per_node]
    });
    table(["operation", "clients", "etcd", "a process per service", "a process per node"], rows)
}

fn latencies(results: &Results) -> String {
    by_system(results.headline.iter(), |run| run.p99_ms)
}

fn cpu(results: &Results) -> String {
    by_system(results.headline.iter().filter(|load| load.clients == BUSY_CLIENTS), |run| run.cpu_us)
}

fn case_name(case: &Case) -> String {
    case.name.replace("N ", &format!("{} ", whole(case.size)))
}

fn patterns_summary(results: &Results) -> anyhow::Result<String> {
    let groups = &results.patterns.groups;
    let cases: Vec<&Case> = groups.iter().flat_map(|group| &group.rows).collect();
    let worst = cases.iter().max_by(|a, b| a.ratio().total_cmp(&b.ratio()));
    let worst = worst.context("no skewed load was measured")?;
    let mean = (cases.iter().map(|case| case.ratio().ln()).sum::<f64>() / cases.len() as f64).exp();

    let is_valid = groups.iter().all(|group| group.stopped_on.is_none())
        && cases
            .iter()
            .flat_map(|case| case.etcd.iter().chain(&case.plinth))
            .all(|run| run.is_valid);
    Ok(format!(
        "Plinth costs more than etcd in {} of {} cases, at worst {:.1} times as much ({}). \
         The geometric mean of the ratios is {}.{}",
        cases.iter().filter(|case| case.ratio() > 1.0 && !is_tie(case.ratio())).count(),
        cases.len(),
        worst.ratio(),
        case_name(worst),
        factor(mean),
        if is_valid { "" } else { " Some cases had errors or did not finish." },
    ))
}

fn patterns(results: &Results) -> String {
    let note = |text: String| [text, String::new(), String::new(), String::new()];
    let cost = |runs: &[Cost]| {
        Samples::of(runs, |run| run.cost_us).to_string() + mark(runs.iter().all(|run| run.is_valid))
    };
    let mut rows = Vec::new();
    for group in &results.patterns.groups {
        rows.push(note(format!("*{}*", group.description)));
        if let Some(system) = &group.stopped_on {
            rows.push(note(format!("**An error stopped this load on {system}.**")));
        }
        for case in &group.rows {
            let relative = ratio(case.ratio(), case.ratio() > 1.0);
            rows.push([case_name(case), cost(&case.etcd), cost(&case.plinth), relative]);
        }
    }
    format!(
        "{}\n\n{} A run lasts {} s, or has a fixed number of operations.{}",
        table(["load", "etcd", "Plinth", "ratio"], rows),
        spread(results.patterns.run.settings.runs),
        results.patterns.seconds,
        if results.patterns.is_quick { " The loads had a tenth of their usual data." } else { "" },
    )
}

fn failures_summary(results: &Results) -> anyhow::Result<String> {
    let pause = |name: &str, system: &str| {
        let trials = trials_of(results, name, system);
        ensure!(!trials.is_empty(), "the results lack the fault {name} on {system}");
        Ok(measured(Samples::of(&trials, |it| it.pause).median()))
    };
    Ok(format!(
        "When the director's node is killed, commits pause for {} s, and when it freezes, for {} s. \
         The same faults of etcd's leader take {} s and {} s.",
        pause("kill-director", "plinth")?,
        pause("freeze-director", "plinth")?,
        pause("kill-leader", "etcd")?,
        pause("freeze-leader", "etcd")?,
    ))
}

fn trials_of<'a>(results: &'a Results, name: &str, system: &str) -> Vec<&'a Trial> {
    results.imperfect.rows.iter().filter(|it| it.name == name && it.system == system).collect()
}

fn imperfect(results: &Results) -> String {
    let (mut seen, mut rows, mut notes) = (BTreeSet::new(), Vec::new(), String::new());
    let faults = results.imperfect.rows.iter().filter(|it| it.first_commit.is_none());
    for fault in faults.filter(|it| seen.insert(&it.name)) {
        let systems = ["plinth", "etcd"].map(|system| trials_of(results, &fault.name, system));
        let pair = |figure: fn(&Trial) -> Option<f64>| {
            systems.each_ref().map(|trials| Samples::of(trials, |it| figure(it)).to_string())
        };
        let [pause, etcd_pause] = pair(|it| Some(it.pause * 1e3));
        let [put, etcd_put] = pair(|it| Some(it.put_p50 * 1e3));
        let failed =
            systems.each_ref().map(|trials| whole(trials.iter().map(|it| it.failed).sum::<u32>()));
        rows.push([fault.description.clone(), pause, etcd_pause, put, etcd_put, failed.join(", ")]);

        if fault.goodput.is_some() {
            let [plinth, etcd] = pair(|it| it.goodput.map(|share| share * 100.0));
            notes += &format!(
                "\nUnder that overload, Plinth completes {plinth} % of its capacity in time, and etcd {etcd} %."
            );
        }
        if systems[0].iter().any(|it| !it.violations.is_empty()) {
            notes += &format!("\n**Plinth broke the ledger in the row {}.**", fault.name);
        }
    }

    let head = [
        "fault",
        "longest pause, ms",
        "etcd",
        "median put, ms",
        "etcd",
        "failed requests: Plinth, etcd",
    ];
    format!(
        "{}\n\n{} Failed requests are those of all runs.{notes}",
        table(head, rows),
        spread(results.imperfect.run.settings.runs)
    )
}

fn failures(results: &Results) -> String {
    let rows = results.failures.kinds.iter().map(|kind| {
        let failed: u32 = kind.failed_commits.values().sum();
        [label(&kind.killed), Samples::of(&kind.all_ms, |ms| *ms).to_string(), whole(failed)]
    });
    format!(
        "{}\n\nWithout a failure, commits are {:.0} ms apart. {}\n\
         A commit that still awaits its response at the end of a trial does not count as failed in it.",
        table(["`kill -9` of", "pause, ms", "failed commits"], rows),
        1e3 / results.failures.commits_per_second,
        spread(results.failures.run.settings.kills),
    )
}

fn starts(results: &Results) -> String {
    let rows = results.starts.starts.iter().map(|start| {
        [label(&start.system), start.from.clone(), Samples::of(&start.all_ms, |ms| *ms).to_string()]
    });
    table(["system", "start from", "time, ms"], rows)
}

fn idle(results: &Results) -> String {
    let rows = results.idle.systems.named().map(|(name, runs)| {
        let cpu = Samples::of(runs, |run| run.cpu_ms_per_second);
        [name.to_owned(), cpu.to_string(), Samples::of(runs, |run| run.memory_mib).to_string()]
    });
    let time = format!("CPU time in ms per second, over {} s", results.idle.seconds);
    table(["system", time.as_str(), "memory, MiB"], rows)
}

fn capacity(results: &Results) -> String {
    let capacity = &results.capacity;
    let row = [
        format!("{} GB in values of {} kB", capacity.gigabytes, capacity.value_bytes / 1_000),
        format!("{} GiB", capacity.run.settings.memory_gib),
        format!("{} MiB", Samples::of(&capacity.runs, |run| run.peak_memory_mib)),
        format!("{} MB/s", Samples::of(&capacity.runs, |run| run.megabytes_per_second)),
        whole(capacity.runs.iter().map(|run| run.recoveries).sum::<u32>()),
        whole(capacity.runs.iter().map(|run| run.retries).sum::<u32>()),
    ];
    table(["data", "`--memory`", "a node's peak memory", "rate", "recoveries", "retries"], [row])
}
