//! The commands that repeat the published runs, derived from their results.

use super::results::{Large, Results, Run};

/// Returns a code block with a command for each part, since the parts may come from different runs.
pub(super) fn render(results: &Results) -> String {
    let Results {
        headline, kubernetes, failures, starts, idle, capacity, patterns, imperfect, ..
    } = results;

    let mut scenarios: Vec<&str> = Vec::new();
    for trial in &imperfect.rows {
        if !scenarios.contains(&trial.name.as_str()) {
            scenarios.push(&trial.name);
        }
    }

    let settings = &headline.run.settings;
    let rates = format!("BENCH_KEYS={} BENCH_SECONDS={}", settings.keys, settings.seconds);
    let mix = format!(
        "BENCH_KUBERNETES={} BENCH_RETENTION={} BENCH_RATE={}",
        kubernetes.release, kubernetes.retention_seconds, kubernetes.fixed_rate
    );
    let lines = [
        part("kubernetes", &kubernetes.run, &mix),
        large("etcd", &results.large_etcd),
        large("plinth-per-service", &results.large_plinth),
        format!("BENCH_PARTS=tenants BENCH_RUNS={} make bench", results.tenants.run.settings.runs),
        part("headline", &headline.run, &rates),
        part("patterns", &patterns.run, &format!("BENCH_PATTERN_SECONDS={}", patterns.seconds)),
        part("capacity", &capacity.run, &format!("BENCH_GIGABYTES={}", capacity.gigabytes)),
        format!("BENCH_PARTS=failures BENCH_KILLS={} make bench", failures.run.settings.kills),
        format!("BENCH_PARTS=starts BENCH_KILLS={} make bench", starts.run.settings.kills),
        part("imperfect", &imperfect.run, &format!("BENCH_SCENARIOS={}", scenarios.join(","))),
        part("idle", &idle.run, &format!("BENCH_SECONDS={}", idle.seconds)),
    ];
    format!("    {}", lines.join("\n    "))
}

fn part(name: &str, run: &Run, variables: &str) -> String {
    format!("BENCH_PARTS={name} BENCH_RUNS={} {variables} make bench", run.settings.runs)
}

fn large(system: &str, half: &Large) -> String {
    let Large { pods, fixed_rate, release, seconds, memory_mib, .. } = half;
    format!(
        "BENCH_SYSTEMS={system} BENCH_LARGE_PODS={pods} BENCH_RATE={fixed_rate} BENCH_LARGE_SECONDS={seconds} \
         BENCH_KUBERNETES={release} make test-large PHASES=kubernetes MEMORY_MIB={memory_mib}"
    )
}
