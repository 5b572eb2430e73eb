//! The processor time and memory of a new cluster that gets no requests.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::contender::Contender;
use crate::table::Table;
use crate::{Bench, processes};

/// The pause after a start. It is fixed, because waiting for a low usage would presume the result.
const SETTLING: Duration = Duration::from_secs(5);
const MIN_WINDOW: Duration = Duration::from_secs(10);

pub(crate) async fn run(bench: &Bench) -> anyhow::Result<Value> {
    let window = bench.extent.measure.max(MIN_WINDOW);
    let mut table = Table::new(["system", "CPU time, ms per second", "memory, MiB"]);
    let mut systems = BTreeMap::<&str, Vec<Value>>::new();
    for contender in (0..bench.extent.runs).flat_map(|_| Contender::available(bench)) {
        let name = contender.name();
        let directory = bench.fresh(&format!("idle-{name}"))?;
        let mut system = contender.start(bench, &directory).await.context(name)?;
        eprintln!("bench: {name}: idling for {} s", (SETTLING + window).as_secs());
        sleep(SETTLING).await;

        let servers = system.processes()?;
        let cpu = cpu_ms_per_second(&servers, window).await.context(name)?;
        let memory = processes::resident(&servers) >> 20;
        table.row([name.to_owned(), format!("{cpu:.1}"), memory.to_string()]);
        systems
            .entry(name)
            .or_default()
            .push(json!({ "cpu_ms_per_second": cpu, "memory_mib": memory }));

        system.stop().await?;
        std::fs::remove_dir_all(directory)?;
    }
    println!("## Idle\n\n{table}");
    Ok(json!({ "seconds": window.as_secs(), "systems": systems }))
}

/// Measures by thread, because a process's total is rounded to 10 ms. A thread that ends meanwhile is not counted.
async fn cpu_ms_per_second(servers: &[u32], window: Duration) -> anyhow::Result<f64> {
    let (before, started) = (thread_nanoseconds(servers)?, Instant::now());
    sleep(window).await;

    let mut used: u64 = 0;
    for (thread, total) in thread_nanoseconds(servers)? {
        used += total.saturating_sub(before.get(&thread).copied().unwrap_or_default());
    }
    ensure!(used > 0, "this kernel reports no processor time in /proc/PID/task/*/schedstat");
    Ok(used as f64 / 1e6 / started.elapsed().as_secs_f64())
}

/// Returns the processor time of each thread so far.
fn thread_nanoseconds(servers: &[u32]) -> anyhow::Result<BTreeMap<PathBuf, u64>> {
    let mut times = BTreeMap::new();
    for process in servers {
        let threads = std::fs::read_dir(format!("/proc/{process}/task"));
        for thread in threads.with_context(|| format!("process {process} has ended"))? {
            let path = thread?.path().join("schedstat");
            let Ok(text) = std::fs::read_to_string(&path) else { continue };
            times.insert(path, text.split(' ').next().unwrap_or_default().parse::<u64>()?);
        }
    }
    Ok(times)
}
