//! Finds out which release of Plinth each node runs.
//!
//! The gateway asks every process for its `/v1/info`, which names the release in all releases. A field in the foremen's
//! reports would be wrong exactly when it matters: during a rolling upgrade, an older foreman or coordinator drops the
//! fields that it does not know. A process never changes its release, so each is asked only until it has responded once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use plinth_api::common::INFO;
use plinth_api::diagnosis::NodeReleases;
use plinth_api::foreman::{NodeReport, WorkerState};
use plinth_api::{Nothing, Target};
use plinth_service::Peers;
use plinth_types::{Incarnation, Pid};
use tokio::time::{Instant, timeout};

/// How long one status request waits for processes whose release is not known yet.
const WAIT: Duration = Duration::from_millis(500);
/// The time limit of one call. It is shorter than [`WAIT`], so that a silent process is recorded as such.
const CALL_LIMIT: Duration = Duration::from_millis(400);
/// How long a silent process is not asked again. Otherwise it would delay every status, and the lookups behind it.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The most processes that one status request asks at a time.
const CONCURRENCY: usize = 32;

/// The outcome of asking a process.
enum Lookup {
    Release(String),
    FailedAt(Instant),
}

/// The latest lookup of each running process.
#[derive(Default)]
pub(crate) struct ReleaseCache(Mutex<BTreeMap<Incarnation, Lookup>>);

impl ReleaseCache {
    /// Returns the releases of the reported nodes. Takes at most [`WAIT`].
    pub(crate) async fn resolve(&self, peers: &Peers, reports: &[NodeReport]) -> Vec<NodeReleases> {
        let lookups = stream::iter(self.refresh(reports)).for_each_concurrent(
            CONCURRENCY,
            |pid| async move {
                let target = Target::from(&pid);
                let info = peers.call(&target, &INFO, &Nothing {}, None, CALL_LIMIT).await;
                let mut known = self.lock();
                match info {
                    Ok(info) => {
                        known.insert(info.pid.incarnation, Lookup::Release(info.release));
                    }
                    Err(_) => {
                        known.entry(pid.incarnation).or_insert(Lookup::FailedAt(Instant::now()));
                    }
                }
            },
        );
        // The responses that came in time are kept, so the next request continues with the rest.
        let _ = timeout(WAIT, lookups).await;
        reports.iter().map(|report| self.summarize(report)).collect()
    }

    /// Forgets the processes that have exited, and returns those to ask.
    fn refresh(&self, reports: &[NodeReport]) -> Vec<Pid> {
        let running = || reports.iter().flat_map(processes);
        let incarnations: BTreeSet<Incarnation> = running().map(|pid| pid.incarnation).collect();
        let mut known = self.lock();
        known.retain(|incarnation, lookup| {
            let is_due = matches!(lookup, Lookup::FailedAt(at) if at.elapsed() >= RETRY_AFTER);
            incarnations.contains(incarnation) && !is_due
        });
        running().filter(|pid| !known.contains_key(&pid.incarnation)).cloned().collect()
    }

    fn summarize(&self, report: &NodeReport) -> NodeReleases {
        let known = self.lock();
        let (mut releases, mut unknown) = (BTreeSet::new(), 0);
        for pid in processes(report) {
            match known.get(&pid.incarnation) {
                Some(Lookup::Release(release)) => releases.extend([release.clone()]),
                Some(Lookup::FailedAt(_)) | None => unknown += 1,
            }
        }
        NodeReleases { node: report.node.clone(), releases: Vec::from_iter(releases), unknown }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Incarnation, Lookup>> {
        self.0.lock()
    }
}

/// Returns a node's foreman and its running workers.
fn processes(report: &NodeReport) -> impl Iterator<Item = &Pid> {
    let running = report.workers.iter().filter(|worker| worker.state == WorkerState::Up);
    running.filter_map(|worker| worker.pid.as_ref()).chain([&report.foreman])
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the report of a node whose foreman has incarnation 1.
    fn report(workers: &[(u64, &str)]) -> NodeReport {
        let pid = |incarnation: u64| json!({"node": "a", "os_pid": 1, "incarnation": format!("{incarnation:016x}"), "address": "a:1"});
        let worker = |(incarnation, state): &(u64, &str)| {
            json!({"name": format!("log-{incarnation}"), "state": state, "pid": pid(*incarnation),
                "announced": false, "exits": 0})
        };
        let workers: Vec<Value> = workers.iter().map(worker).collect();
        let report = json!({"node": "a", "zone": "a", "foreman": pid(1), "kinds": [],
            "workers": workers, "settled": true});
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn a_node_shows_the_release_of_every_running_process() {
        let cache = ReleaseCache::default();
        let learn = |incarnation, release: &str| {
            cache.lock().insert(Incarnation(incarnation), Lookup::Release(release.to_owned()));
        };
        let observe = |report: NodeReport| {
            let reports = [report];
            let to_ask: Vec<u64> =
                cache.refresh(&reports).iter().map(|pid| pid.incarnation.0).collect();
            let NodeReleases { releases, unknown, .. } = cache.summarize(&reports[0]);
            (to_ask, releases.join(" "), unknown)
        };
        assert_eq!(observe(report(&[(2, "up"), (3, "down")])), (vec![2, 1], String::new(), 2));

        // The foreman was killed and upgraded, and has adopted a worker of the old release.
        learn(1, "0.2.0");
        learn(2, "0.1.0");
        assert_eq!(observe(report(&[(2, "up")])), (vec![], "0.1.0 0.2.0".to_owned(), 0));

        // The worker's successor is not assumed to run either release.
        assert_eq!(observe(report(&[(4, "up")])), (vec![4], "0.2.0".to_owned(), 1));
        assert_eq!(cache.lock().len(), 1, "the process that exited is still cached");

        // A silent process is left alone for a while.
        cache.lock().insert(Incarnation(4), Lookup::FailedAt(Instant::now()));
        assert_eq!(observe(report(&[(4, "up")])), (vec![], "0.2.0".to_owned(), 1));
        cache.lock().insert(Incarnation(4), Lookup::FailedAt(Instant::now() - RETRY_AFTER));
        assert_eq!(observe(report(&[(4, "up")])), (vec![4], "0.2.0".to_owned(), 1));
    }
}
