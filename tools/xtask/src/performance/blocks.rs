//! The generated sentences and tables, in Markdown.

use anyhow::{Context as _, bail};

use super::format::{factor, is_tie, label, mark, measured, or_dash, ratio, table, whole};
use super::results::{Case, Cost, Results, Throughput};

/// The number of clients that stands for a busy cluster. The Kubernetes load has as many.
const BUSY_CLIENTS: u32 = 64;

pub(super) fn render(name: &str, results: &Results) -> anyhow::Result<String> {
    Ok(match name {
        "conditions" => conditions(results),
        "rates-summary" => rates_summary(results),
        "rates-short" => short_rates(results),
        "rates" => rates(results),
        "cpu" => cpu(results),
        "kubernetes" => kubernetes(results),
        "patterns-summary" => patterns_summary(results)?,
        "patterns" => patterns(results),
        "failures-summary" => failures_summary(results)?,
        "failures" => failures(results),
        "starts" => starts(results),
        "idle" => idle(results),
        "capacity-summary" => capacity_summary(results),
        "capacity" => capacity(results),
        "dataset" => dataset(results),
        _ => bail!("there is no block named {name}"),
    })
}

fn conditions(results: &Results) -> String {
    let Results { build, machine, etcd_version, .. } = results;
    let origin = match (build.is_release, &build.description) {
        (true, _) => "the build of `make release`".to_owned(),
        (false, None) => "not the build of `make release`".to_owned(),
        (false, Some(text)) => {
            format!("not the build of `make release`: {}", text.trim_end_matches('.'))
        }
    };
    format!(
        "The figures are from one run of `make bench` on {}, of {} beside {etcd_version}.\n\
         The executable is {origin}.\n\
         Three nodes and the load generator shared {} cores ({}) and {:.0} GiB of memory.\n\
         The disk synced {} appends of 4 KiB per second, and the load average at the start was {}.",
        machine.date,
        label(&build.version),
        machine.cores,
        machine.processor,
        machine.memory_mib / 1024.0,
        measured(machine.syncs_per_second),
        machine.load_average,
    )
}

fn dataset(results: &Results) -> String {
    let settings = &results.settings;
    format!(
        "{} values of 100 bytes, with `--memory {}GiB`",
        whole(settings.keys),
        settings.memory_gib
    )
}

fn sampling(results: &Results) -> String {
    let settings = &results.settings;
    let runs = match settings.runs {
        1 => "a single measurement".to_owned(),
        runs => format!("the median of {runs} measurements"),
    };
    format!(
        "Each rate is {runs} of {} s, after a warm-up of {} s.",
        settings.seconds, settings.warm_up_seconds
    )
}

fn rates_summary(results: &Results) -> String {
    let busy = || results.headline.iter().filter(|load| load.clients >= BUSY_CLIENTS);
    let [reads, writes] = [false, true].map(|is_write| {
        let loads = busy().filter(|load| load.operation.ends_with("put") == is_write);
        let updates = is_write.then_some(results.kubernetes.ratio());
        let ratios = loads.map(|load| load.ratio()).chain(updates);
        let (low, high) = ratios
            .fold((f64::INFINITY, 0.0_f64), |(low, high), value| (low.min(value), high.max(value)));
        format!("{} to {}", factor(low), factor(high))
    });
    let is_valid = busy().all(|load| load.is_valid());
    let caveat = if is_valid { "" } else { " Some of these loads had errors or a backlog." };
    format!(
        "On {} cores with {BUSY_CLIENTS} or more clients, Plinth reads at {reads} times etcd's rate \
         and writes at {writes} times.{caveat}",
        results.machine.cores
    )
}

fn rate(figure: &Throughput) -> String {
    format!("{}{}", measured(figure.per_second), mark(figure.is_valid))
}

fn rate_ratio(value: f64) -> String {
    ratio(value, value < 1.0)
}

fn short_rates(results: &Results) -> String {
    let loads = results.headline.iter().filter(|load| {
        load.clients == BUSY_CLIENTS || (load.clients == 1 && load.operation == "put")
    });
    let rows = loads.map(|load| {
        let [etcd, plinth] = [&load.systems.etcd, &load.systems.per_service].map(rate);
        [load.operation.clone(), whole(load.clients), etcd, plinth, rate_ratio(load.ratio())]
    });
    let updates = [
        "watched updates of 2 kB objects, as in Kubernetes".to_owned(),
        whole(BUSY_CLIENTS),
        measured(results.kubernetes.etcd.updates_per_second),
        measured(results.kubernetes.per_service.updates_per_second),
        rate_ratio(results.kubernetes.ratio()),
    ];

    let head = ["load", "clients", results.etcd_version.as_str(), "Plinth", "ratio"];
    let is_release = results.build.is_release;
    format!(
        "{}\n\nAll rows but the last use {}.\n{}{}",
        table(head, rows.chain([updates])),
        dataset(results),
        sampling(results),
        if is_release { "" } else { " The executable is not the build of `make release`." },
    )
}

fn rates(results: &Results) -> String {
    let rows = results.headline.iter().map(|load| {
        let systems = &load.systems;
        let [etcd, per_service, per_node] = systems
            .named()
            .map(|(_, it)| format!("{} ({})", rate(it), or_dash(it.p99_ms.map(measured))));
        [
            load.operation.clone(),
            whole(load.clients),
            etcd,
            per_service,
            rate_ratio(load.ratio()),
            per_node,
            rate_ratio(systems.per_node.per_second / systems.etcd.per_second),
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

fn cpu(results: &Results) -> String {
    let rows = results.headline.iter().filter(|load| load.clients == BUSY_CLIENTS).map(|load| {
        let [etcd, per_service, per_node] = load
            .systems
            .named()
            .map(|(_, it)| or_dash(it.cpu_us.map(measured)) + mark(it.is_valid));
        [load.operation.clone(), whole(load.clients), etcd, per_service, per_node]
    });
    table(["operation", "clients", "etcd", "a process per service", "a process per node"], rows)
}

fn kubernetes(results: &Results) -> String {
    let rows = results.kubernetes.named().map(|(name, it)| {
        let [update, event] = [it.update_ms, it.event_ms].map(|pair| pair.map(measured).join(", "));
        [name.to_owned(), measured(it.updates_per_second), update, event, measured(it.list_ms)]
    });
    table(["system", "updates per second", "update: p50, p99", "event: p50, p99", "list"], rows)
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
        && cases.iter().all(|case| case.etcd.is_valid && case.plinth.is_valid);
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
    let cost = |cost: &Cost| measured(cost.cost_us) + mark(cost.is_valid);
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
        "{}\n\nEach figure is a single measurement, of {} s or of a fixed number of operations.{}",
        table(["load", "etcd", "Plinth", "ratio"], rows),
        results.patterns.seconds,
        if results.patterns.is_quick { " The loads had a tenth of their usual data." } else { "" },
    )
}

fn failures_summary(results: &Results) -> anyhow::Result<String> {
    let median = |victim: &str| {
        let kind = results.failures.kinds.iter().find(|kind| kind.killed == victim);
        kind.map(|kind| measured(kind.median_ms / 1e3))
            .with_context(|| format!("no trial killed {victim}"))
    };
    Ok(format!(
        "When the leader's whole node is killed, commits pause for about {} s, against {} s on etcd \
         (medians of {} trials).",
        median("plinth: the leader's whole node")?,
        median("etcd: leader")?,
        results.settings.kills,
    ))
}

fn failures(results: &Results) -> String {
    let rows = results.failures.kinds.iter().map(|kind| {
        let failed: u32 = kind.failed_commits.values().sum();
        [label(&kind.killed), measured(kind.median_ms), measured(kind.worst_ms), whole(failed)]
    });
    format!(
        "{}\n\nWithout a failure, commits are {:.0} ms apart. The number of trials per row is {}.\n\
         A commit that still awaits its response at the end of a trial does not count as failed in it.",
        table(["`kill -9` of", "median, ms", "worst, ms", "failed commits"], rows),
        1e3 / results.failures.commits_per_second,
        results.settings.kills,
    )
}

fn starts(results: &Results) -> String {
    let rows = results.starts.starts.iter().map(|start| {
        [
            label(&start.system),
            start.from.clone(),
            measured(start.median_ms),
            measured(start.worst_ms),
        ]
    });
    table(["system", "start from", "median, ms", "worst, ms"], rows)
}

fn idle(results: &Results) -> String {
    let rows = results.idle.systems.named().map(|(name, usage)| {
        [name.to_owned(), measured(usage.cpu_ms_per_second), measured(usage.memory_mib)]
    });
    let time = format!("CPU time in ms per second, over {} s", results.idle.seconds);
    table(["system", time.as_str(), "memory, MiB"], rows)
}

fn capacity_summary(results: &Results) -> String {
    let capacity = &results.capacity;
    let caveat = match capacity.recoveries {
        0 => String::new(),
        1 => " One recovery paused the load.".to_owned(),
        count => format!(" The load was paused by {count} recoveries."),
    };
    format!(
        "Three nodes stored {} GB in values of {} kB, each with a peak of about {} MiB of resident memory.{caveat}",
        capacity.gigabytes,
        capacity.value_bytes / 1_000,
        measured(capacity.peak_memory_mib),
    )
}

fn capacity(results: &Results) -> String {
    let capacity = &results.capacity;
    let row = [
        format!("{} GB in values of {} kB", capacity.gigabytes, capacity.value_bytes / 1_000),
        format!("{} GiB", results.settings.memory_gib),
        format!("{} MiB", measured(capacity.peak_memory_mib)),
        format!("{} MB/s", measured(capacity.megabytes_per_second)),
        whole(capacity.recoveries),
        whole(capacity.retries),
    ];
    table(["data", "`--memory`", "a node's peak memory", "rate", "recoveries", "retries"], [row])
}
