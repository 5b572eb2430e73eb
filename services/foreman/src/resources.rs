//! Measures the node's use of its machine, for its reports to the coordinators.
//!
//! A shortage of processor time is measured by how long the node's own threads wait to run. The machine's load would not
//! do: it is the same for all nodes on a machine, and shows neither a container's quota nor a low priority.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::common::DiskSpace;
use plinth_api::foreman::{NodeReport, WorkerState};
use plinth_api::resources::NodeResources;
use plinth_api::{Nothing, Target, log};
use plinth_os::CpuQuota;
use plinth_service::Context;
use plinth_types::ServiceKind;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::handle::Snapshot;

const PERIOD: Duration = Duration::from_secs(5);
/// How long a log may take to report its sync times.
const LOG_TIMEOUT: Duration = Duration::from_secs(1);

/// The latest measurement, if there is one.
pub(crate) type LatestResources = watch::Receiver<Option<NodeResources>>;

/// Measures the node until the foreman stops. A simulated node has no machine, and reports nothing.
pub(crate) fn spawn(
    context: &Context,
    directory: PathBuf,
    snapshot: &watch::Receiver<Arc<Snapshot>>,
) -> LatestResources {
    let (sender, latest) = watch::channel(None);
    if context.runtime().is_real() {
        let measuring = measure(context.clone(), directory, snapshot.clone(), sender);
        drop(context.scope().spawn("measuring resources", measuring));
    }
    latest
}

async fn measure(
    context: Context,
    directory: PathBuf,
    snapshot: watch::Receiver<Arc<Snapshot>>,
    sender: watch::Sender<Option<NodeResources>>,
) {
    let runtime = context.runtime();
    let mut previous: Option<(Instant, Counters)> = None;
    let mut starved = Duration::ZERO;
    let mut pause = Duration::ZERO;
    loop {
        let snapshot = Arc::clone(&snapshot.borrow());
        let pids = processes(&snapshot.report);

        // A hung disk or process can block these calls, which must not stop the foreman.
        let (disks, directory) = (runtime.clone(), directory.clone());
        let read = move || (Instant::now(), Counters::read(&pids), disks.disk_space(&directory));
        let (now, counters, disk) = runtime.unblock(read).await;

        if let Some((then, before)) = &previous {
            let elapsed = now - *then;
            let usage = counters.since(before, elapsed);
            let is_starved = usage.cpu_wait_percent >= NodeResources::STARVED_PERCENT;
            starved = if is_starved { starved + elapsed } else { Duration::ZERO };

            let resources = NodeResources {
                starved_seconds: starved.as_secs_f64().round() as u32,
                pause_ms: Some(pause.as_millis() as u64),
                disk: disk.map(|it| DiskSpace { free_bytes: it.free, total_bytes: it.total }),
                sync_ms: sync_ms(&context, &snapshot.report).await,
                ..usage
            };
            sender.send_replace(Some(resources));
        }

        previous = Some((now, counters));
        pause = sample_pauses(runtime.until_tick(PERIOD)).await;
    }
}

/// Sleeps for `time` in five steps, and returns the second longest lateness. A single late timer is only a hiccup.
async fn sample_pauses(time: Duration) -> Duration {
    // The steps are uneven, or a machine that pauses at regular intervals could always be found running.
    let began = Instant::now();
    let mut lateness = Vec::new();
    for thousandths in [187, 391, 603, 809, 1_000] {
        let due = began + time * thousandths / 1_000;
        sleep_until(due).await;
        lateness.push(due.elapsed());
    }

    lateness.sort_unstable();
    lateness[lateness.len() - 2]
}

/// Returns the ids of the foreman and its children. The id of an announced worker may be from another container.
fn processes(report: &NodeReport) -> BTreeSet<u32> {
    let children = report.workers.iter().filter(|it| !it.announced && it.state == WorkerState::Up);
    let pids = children.filter_map(|worker| worker.pid.as_ref()).chain([&report.foreman]);
    pids.map(|pid| pid.os_pid).collect()
}

/// Returns the sync time of the log that was in use last.
async fn sync_ms(context: &Context, report: &NodeReport) -> Option<u64> {
    let logs = report.workers.iter().filter(|worker| worker.name.kind == ServiceKind::Log);
    let targets: Vec<Target> = logs.filter_map(|it| it.pid.as_ref()).map(Target::from).collect();
    let calls = targets.into_iter().map(|target| async move {
        context.peers().call(&target, &log::STATUS, &Nothing {}, None, LOG_TIMEOUT).await.ok()
    });
    let syncs = join_all(calls).await.into_iter().flatten().max_by_key(|it| it.locked)?.syncs;

    // A log on standby syncs only when it is probed, so its median stays high after the disk has recovered.
    Some(syncs.median_ms()?.min(syncs.latest_ms()).max(syncs.pending_ms))
}

/// What the operating system reports at one moment.
#[derive(Default)]
struct Counters {
    /// The processor time of each process so far.
    used: BTreeMap<u32, Duration>,
    /// The time that each thread has waited for a processor so far.
    waited: BTreeMap<u32, Duration>,
    quota: Option<CpuQuota>,
    processors: u32,
    memory_bytes: u64,
    memory_limit_bytes: Option<u64>,
}

impl Counters {
    fn read(pids: &BTreeSet<u32>) -> Counters {
        let pids = || pids.iter().copied();
        let limits = [plinth_os::machine_memory_bytes(), plinth_os::memory_limit_bytes()];
        Counters {
            used: pids().filter_map(|pid| Some((pid, plinth_os::process_cpu_time(pid)?))).collect(),
            waited: pids().flat_map(plinth_os::thread_cpu_waits).collect(),
            quota: plinth_os::cpu_quota(),
            processors: std::thread::available_parallelism().map_or(1, |it| it.get() as u32),
            memory_bytes: pids().filter_map(plinth_os::process_memory_kib).sum::<u64>() << 10,
            memory_limit_bytes: limits.into_iter().flatten().min(),
        }
    }

    /// Returns the figures for the processor and the memory. A process or thread counts once it is in two readings.
    fn since(&self, before: &Counters, elapsed: Duration) -> NodeResources {
        let share = |time: Duration| time.as_secs_f64() / elapsed.as_secs_f64();
        let used: Duration = increases(&self.used, &before.used).sum();

        // Not every kernel counts a thread as waiting while its container is throttled.
        let quotas = self.quota.zip(before.quota);
        let throttled = quotas.map(|(now, then)| now.throttled.saturating_sub(then.throttled));
        let waited = increases(&self.waited, &before.waited).chain(throttled).max();

        let machine = self.processors * 1_000;
        NodeResources {
            cpu_millicores: (share(used) * 1e3).round() as u32,
            cpu_limit_millicores: self.quota.map_or(machine, |it| it.millicores.min(machine)),
            cpu_wait_percent: (share(waited.unwrap_or_default()).min(1.0) * 1e2).round() as u32,
            memory_bytes: self.memory_bytes,
            memory_limit_bytes: self.memory_limit_bytes,
            ..NodeResources::default()
        }
    }
}

fn increases<'a>(
    now: &'a BTreeMap<u32, Duration>,
    before: &'a BTreeMap<u32, Duration>,
) -> impl Iterator<Item = Duration> + 'a {
    now.iter().filter_map(move |(id, time)| time.checked_sub(*before.get(id)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(milliseconds: &[(u32, u64)]) -> BTreeMap<u32, Duration> {
        milliseconds.iter().map(|(id, ms)| (*id, Duration::from_millis(*ms))).collect()
    }

    #[test]
    fn use_is_summed_and_the_longest_wait_counts() {
        let before = Counters {
            used: times(&[(1, 100), (2, 100), (3, 9_000)]),
            waited: times(&[(1, 0), (2, 1_000)]),
            ..Counters::default()
        };
        // Process 3 has exited, and process 4 was adopted with a long past.
        let now = Counters {
            used: times(&[(1, 600), (2, 1_100), (4, 70_000)]),
            waited: times(&[(1, 500), (2, 4_000), (4, 70_000)]),
            processors: 2,
            ..Counters::default()
        };

        let usage = now.since(&before, PERIOD);
        assert_eq!((usage.cpu_millicores, usage.cpu_limit_millicores), (300, 2_000));
        assert_eq!(usage.cpu_wait_percent, 60);
    }

    #[test]
    fn a_quota_lowers_the_limit_and_its_throttling_counts_as_waiting() {
        let counters = |seconds| Counters {
            quota: Some(CpuQuota { millicores: 20, throttled: Duration::from_secs(seconds) }),
            processors: 2,
            ..Counters::default()
        };

        let usage = counters(14).since(&counters(10), PERIOD);
        assert_eq!((usage.cpu_limit_millicores, usage.cpu_wait_percent), (20, 80));
        assert_eq!(counters(30).since(&counters(10), PERIOD).cpu_wait_percent, 100);
    }
}
