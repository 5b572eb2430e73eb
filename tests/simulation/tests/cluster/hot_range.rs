//! Twelve nodes with default parameters get 90 % of their reads on 1 % of the keys. `--nocapture` shows the timeline.
//!
//! Each storage has a processor that pays for every byte that it sends or receives: reads, pulls, copies and samples
//! alike. Other services are free, and readers bypass the gateways, so the storages alone limit the rate.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures::future::try_join_all;
use plinth_api::shards::{self, Shards};
use plinth_api::{Nothing, Target};
use plinth_client::Database;
use plinth_runtime::{Runtime, Scope};
use plinth_service::{Peers, Sender, Transport};
use plinth_simulation::{MessageCost, Options, Processor, Simulation};
use plinth_system_config::{Parameters, ShardMap};
use plinth_test_simulation::{Cluster, Gateway, Shape, User, log_if_asked};
use plinth_types::{Key, Mutation, Tag, Value, Version};
use tokio::time::{Instant, sleep};

/// A storage serves about 3,000 keys a second.
const COST: MessageCost = MessageCost {
    per_message: Duration::from_micros(10),
    per_byte: Duration::from_micros(1),
    free_port: 0,
};
const VALUE_BYTES: usize = 250;
const KEYS: usize = 36_000;
const SHARDS: usize = 12;
/// The hot keys are in the middle of one shard.
const FIRST_HOT_KEY: usize = 13_000;
const READERS: usize = 64;
/// Each request reads this many adjacent keys.
const REQUEST_KEYS: usize = 10;
const PERIOD: Duration = Duration::from_secs(4);
const TIMEOUT: Duration = Duration::from_secs(30);

fn key(number: usize) -> Key {
    Key::from(format!("{number:05}").as_str())
}

fn set(key: &Key) -> Mutation {
    Mutation::Set { key: key.clone(), value: Value::from(vec![b'v'; VALUE_BYTES]) }
}

struct Trial {
    runtime: Runtime,
    database: Database,
    gateway: Gateway,
    peers: Peers,
    processors: Vec<Processor>,
    keys: Vec<Key>,
    began: Instant,
    is_skewed: Cell<bool>,
    /// The version of the latest write. Readers share it, which saves simulating a read version for each request.
    version: Cell<Version>,
    requests: Cell<u64>,
}

impl Trial {
    async fn run(
        &self,
        test: impl AsyncFnOnce(&Trial, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.gateway.ready(TIMEOUT).await?;
        for keys in self.keys.chunks(1_000) {
            let written = self.database.write(keys.iter().map(set).collect(), TIMEOUT).await?;
            self.version.set(written.version);
        }
        sleep(PERIOD).await;
        self.processors.iter().for_each(Processor::start);

        let observe = async {
            sleep(Duration::from_secs(1)).await;
            let (uniform, listing) = self.measure().await?;
            ensure!(listing.nodes.iter().all(|it| it.shards == 3), "an uneven start: {listing:?}");
            self.is_skewed.set(true);
            test(self, uniform).await
        };
        tokio::select! {
            biased;
            result = observe => result,
            result = self.write() => result,
            result = try_join_all((0..READERS).map(|_| self.read())) => result.map(drop),
        }
    }

    fn choose_keys(&self) -> &[Key] {
        let random = self.runtime.random_u64() as usize;
        let is_hot = self.is_skewed.get() && !random.is_multiple_of(10);
        let (first, count) = if is_hot { (FIRST_HOT_KEY, KEYS / 100) } else { (0, KEYS) };
        &self.keys[first + random / 10 % (count - REQUEST_KEYS + 1)..][..REQUEST_KEYS]
    }

    async fn read(&self) -> anyhow::Result<()> {
        loop {
            let (keys, version) = (self.choose_keys(), self.version.get());
            match self.database.rows_at(keys, version, u32::MAX, TIMEOUT).await {
                Ok(rows) => {
                    ensure!(rows.iter().all(Option::is_some), "some of {keys:?} are missing");
                    self.requests.set(self.requests.get() + 1);
                }
                // The split's recovery has ended this version's epoch.
                Err(plinth_client::ClientError::TooOld) => sleep(Duration::from_millis(100)).await,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Keeps versions advancing, and gives moves some history to copy.
    async fn write(&self) -> anyhow::Result<()> {
        loop {
            let mutations = self.choose_keys().iter().map(set).collect();
            self.version.set(self.database.write(mutations, TIMEOUT).await?.version);
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns the requests per second in the next period and the shards at its end, and prints them.
    async fn measure(&self) -> anyhow::Result<(u64, Shards)> {
        let before: Vec<Duration> = self.processors.iter().map(Processor::used).collect();
        self.requests.set(0);
        sleep(PERIOD).await;
        let rate = self.requests.get() / PERIOD.as_secs();
        let used =
            self.processors.iter().zip(before).map(|(it, then)| it.used().saturating_sub(then));
        let busy: Vec<u128> = used.map(|it| 100 * it.as_millis() / PERIOD.as_millis()).collect();

        // There is no listing during a recovery.
        let epoch = self.gateway.ready(TIMEOUT).await?.epoch;
        let listing = self.gateway.ask(&shards::LIST).await.unwrap_or_default();
        let reads: Vec<u64> = listing.shards.iter().filter_map(|it| it.reads_per_second).collect();
        let seconds = self.began.elapsed().as_secs();
        println!("{seconds:3} s: {rate:4} requests/s, epoch {epoch}, storages busy {busy:?} %");
        println!("       {} shards read {reads:?} keys/s", listing.shards.len());
        for shard in &listing.shards {
            for it in &shard.moves {
                println!("       shard {} to {}, {}: {}", shard.shard, it.to, it.state, it.reason);
            }
        }
        Ok((rate, listing))
    }
}

/// Measures the uniform rate, skews the load, and passes that rate to `test`.
fn simulate(
    test: impl AsyncFnOnce(&Trial, u64) -> anyhow::Result<()> + 'static,
) -> anyhow::Result<()> {
    log_if_asked();
    let (duration, latency) = (Duration::from_secs(400), Duration::ZERO..=Duration::from_millis(2));
    let seed = plinth_simulation::child::seed().unwrap_or(1);
    let world = Simulation::new(seed, Options { duration, latency, ..Options::default() });
    let mut sim = world.sim();

    let mut shape =
        Shape { nodes: 12, parameters: Parameters::of_new_cluster(), ..Shape::default() };
    let starts = [Key::default()].into_iter().chain((1..SHARDS).map(|it| key(it * KEYS / SHARDS)));
    shape.tuning.first_shards = ShardMap::of_users(starts.zip((1..).map(Tag)).collect());
    let mut cluster = Cluster::new(&world, &shape)?;
    let storages = cluster.nodes().iter().map(|node| format!("storage-1@{}", node.id));
    let processors = storages.map(|storage| world.limit_processor(&storage, COST)).collect();
    cluster.power_on(&mut sim);

    let (address, secrets) = (cluster.nodes()[0].gateway(), cluster.secrets().clone());
    let coordinators: Vec<_> = cluster.coordinators().into_iter().map(|(_, at)| at).collect();
    let runtime = world.runtime("user");
    sim.client("user", async move {
        let (scope, _guard) = Scope::new();
        let sender = Sender { service: Some("gateway-99@user".parse()?), secrets };
        let peers = Peers::new(Transport::new(runtime.clone(), scope.clone(), &sender));
        let trial = Trial {
            database: Database::new(&runtime, &scope, peers.clone(), coordinators),
            gateway: User::new(runtime.clone(), scope).gateway(&address),
            runtime,
            peers,
            processors,
            keys: (0..KEYS).map(key).collect(),
            began: Instant::now(),
            is_skewed: Cell::new(false),
            version: Cell::default(),
            requests: Cell::new(0),
        };
        Ok(trial.run(test).await?)
    });
    sim.run().map_err(|error| anyhow!("{error}"))
}

#[test]
fn a_hot_range_reaches_70_percent_of_the_uniform_rate_within_five_minutes() -> anyhow::Result<()> {
    simulate(async |trial, uniform| {
        let deadline = Instant::now() + Duration::from_secs(300);
        let first_epoch = trial.gateway.ready(TIMEOUT).await?.epoch;
        let mut good_periods = 0;
        while Instant::now() + PERIOD < deadline {
            let (rate, _) = trial.measure().await?;
            good_periods = if 100 * rate >= 70 * uniform { good_periods + 1 } else { 0 };
            if good_periods == 3 {
                let recoveries = trial.gateway.ready(TIMEOUT).await?.epoch.0 - first_epoch.0;
                ensure!(recoveries == 1, "balancing took {recoveries} recoveries");
                return Ok(());
            }
        }
        bail!("the rate stays below 70 % of {uniform} requests/s")
    })
}

/// The negative control. It lasts beyond the time at which the shard is otherwise split.
#[test]
fn a_hot_range_stays_slow_while_balancing_is_paused() -> anyhow::Result<()> {
    simulate(async |trial, uniform| {
        let gateway = Target::address(trial.gateway.address());
        trial.peers.call(&gateway, &shards::PAUSE, &Nothing {}, None, TIMEOUT).await?;
        for _ in 0..12 {
            let (rate, listing) = trial.measure().await?;
            ensure!(100 * rate < 45 * uniform, "{rate} of {uniform} requests/s");
            ensure!(listing.shards.len() == SHARDS, "{listing:?}");
        }
        Ok(())
    })
}
