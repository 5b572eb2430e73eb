//! Fills a cluster, and then sends the API servers' requests at a pace, one window at a time.

use std::convert::Infallible;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_load::Pace;
use plinth_runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::api_servers::{ApiServers, Kind, SHARES};
use super::resource::Resource;
use super::tally::{Meters, Window};
use crate::Bench;

/// The requests in flight at saturation.
pub(super) const CLIENTS: usize = 256;
/// The limit on requests in flight at a fixed rate. Later ones wait, and that time counts towards their latency.
const MAX_IN_FLIGHT: usize = 512;
const FILL_CLIENTS: usize = 64;
const FILL_ATTEMPTS: usize = 30;
const FILL_PROGRESS_OBJECTS: u64 = 50_000;
/// The time in which the last events of a window must arrive.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The numbers of objects. Each must exceed [`MAX_IN_FLIGHT`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    /// The number of Nodes, and of their Leases.
    pub(crate) nodes: u64,
    pub(crate) pods: u64,
    /// The updates of random pods for every hundred that are created. They leave the garbage of an old cluster.
    pub(crate) aging_percent: u64,
}

/// API servers on a filled cluster. Their watches and periodic calls continue until this is dropped.
pub(crate) struct Mix {
    world: Runtime,
    /// A directory on the servers' disk.
    data_dir: PathBuf,
    servers: Rc<ApiServers>,
    /// The revision at which the cluster was full.
    pub(super) filled_revision: i64,
    _background: JoinSet<()>,
}

impl Mix {
    /// Creates the objects on an empty cluster whose nodes serve etcd's API at `urls`, and opens the watches.
    pub(crate) async fn start(
        bench: &Bench,
        urls: &[String],
        size: Size,
        retention: Duration,
    ) -> anyhow::Result<Mix> {
        let release = bench.extent.mix_release;
        let servers = Rc::new(ApiServers::new(&bench.world, urls, release, retention));
        fill(&servers, &servers.pods, size.pods, size.aging_percent).await?;
        fill(&servers, &servers.nodes, size.nodes, 0).await?;
        fill(&servers, &servers.leases, size.nodes, 0).await?;
        let filled_revision = servers.pods.current_revision(0).await;
        let filled_revision =
            filled_revision.map_err(|failure| anyhow!("cannot read the revision: {failure}"))?;
        // The first window must not count the filling.
        servers.tally.take();

        let mut background = JoinSet::new();
        background.spawn_local(Rc::clone(&servers).keep_compacting());
        for server in 0..urls.len() {
            background.spawn_local(Rc::clone(&servers).keep_counting(server));
            for resource in servers.busy().into_iter().chain(&servers.quiet) {
                background.spawn_local(Rc::clone(resource).watch(filled_revision));
            }
        }
        Ok(Mix {
            world: bench.world.clone(),
            data_dir: bench.data_dir.clone(),
            servers,
            filled_revision,
            _background: background,
        })
    }

    /// Sends requests until `step` ends, and verifies their events. Returns the figures and the step's result.
    ///
    /// The processor time is that of the processes `servers`.
    pub(crate) async fn during<T>(
        &self,
        pace: Pace,
        servers: &[u32],
        step: impl Future<Output = T>,
    ) -> (Window, T) {
        let meters = Meters::start(servers, &self.data_dir);
        let mut requests = JoinSet::new();
        let result = tokio::select! {
            result = step => result,
            never = self.send(pace, &mut requests) => match never {},
        };
        requests.join_all().await;
        let usage = meters.read();

        let deadline = Instant::now() + EVENT_TIMEOUT;
        for resource in self.servers.busy() {
            while !resource.is_reported() && Instant::now() < deadline {
                sleep(Duration::from_millis(10)).await;
            }
            self.servers.check(resource.audit().await);
        }
        (Window::new(self.servers.tally.take(), &usage), result)
    }

    /// Lists all pods periodically, until `step` ends.
    pub(super) async fn beside_lists<T>(&self, step: impl Future<Output = T>) -> T {
        let mut lists = JoinSet::new();
        lists.spawn_local(Rc::clone(&self.servers).keep_listing());
        step.await
    }

    async fn send(&self, pace: Pace, requests: &mut JoinSet<()>) -> Infallible {
        let limit = match pace {
            Pace::Closed => CLIENTS,
            Pace::Open(_) => MAX_IN_FLIGHT,
        };

        let mut due = Instant::now();
        loop {
            for kind in self.shuffled_kinds() {
                // The set also holds the requests that have ended, until they are taken out.
                if requests.len() >= limit
                    && let Some(Err(error)) = requests.join_next().await
                {
                    std::panic::resume_unwind(error.into_panic());
                }

                match pace {
                    Pace::Closed => due = Instant::now(),
                    Pace::Open(rate) => {
                        // Independent clients arrive at exponentially distributed intervals.
                        let uniform = self.world.random_u64().max(1) as f64 / u64::MAX as f64;
                        due += Duration::from_secs_f64(uniform.ln().abs() / rate);
                        sleep_until(due).await;
                    }
                }
                requests.spawn_local(Rc::clone(&self.servers).request(kind, due));
            }
        }
    }

    /// Returns each kind as often as its share. Drawing them independently would let the number of pods drift.
    fn shuffled_kinds(&self) -> Vec<Kind> {
        let mut kinds: Vec<Kind> =
            SHARES.into_iter().flat_map(|(kind, share)| std::iter::repeat_n(kind, share)).collect();
        kinds.sort_by_cached_key(|_| self.world.random_u64());
        kinds
    }
}

async fn fill(
    servers: &ApiServers,
    resource: &Resource,
    count: u64,
    aging_percent: u64,
) -> anyhow::Result<()> {
    let create = async |number: u64| {
        if number.is_multiple_of(FILL_PROGRESS_OBJECTS) {
            eprintln!("bench: {number} of {count} objects");
        }

        // An update needs an object that no other request is using. One that fails only leaves less garbage.
        if number > MAX_IN_FLIGHT as u64 && number % 100 < aging_percent {
            servers.check(resource.update(servers.any_server(), Instant::now()).await);
        }

        for _ in 0..FILL_ATTEMPTS {
            if servers.check(resource.create(servers.any_server(), Instant::now()).await).is_some()
            {
                return Ok(());
            }
            sleep(Duration::from_secs(1)).await;
        }
        bail!("cannot create object {number} of {count} in {FILL_ATTEMPTS} attempts")
    };
    stream::iter(1..=count).map(Ok).try_for_each_concurrent(FILL_CLIENTS, create).await
}
