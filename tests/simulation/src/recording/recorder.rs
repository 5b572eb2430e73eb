//! Makes the recordings. It needs a release that can found a cluster at their levels.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::FutureExt as _;
use futures::future::join_all;
use plinth_api::gateway::TransactionAnswer;
use plinth_runtime::Scope;
use plinth_simulation::{Options, Simulation};
use plinth_store::{Direction, Disk as _, DiskDelays, SimulatedDisk, Store, Table};
use plinth_system_config::{ShardMap, SystemConfig};
use plinth_types::{Key, ServiceKind, ServiceRef, Tag, Value, Version};
use serde_json::{Value as Json, json};
use tokio::time::sleep;

use super::{KeyKind, PREFIXES, RecordedDisk, RecordedKey, Recording, Tables, path};
use crate::cluster::{Cluster, DATA, Node, Shape};
use crate::user::{Gateway, User};
use crate::workloads::CONFIG;

/// The clocks are this far behind, so that the recording ends before a run begins.
const BEHIND_MS: i64 = 30_000;
/// Long enough for the storages to flush.
const FLUSH: Duration = Duration::from_millis(4_500);
const ROUNDS: usize = 3;

#[derive(Default)]
struct Progress {
    keys: BTreeMap<Key, RecordedKey>,
    config: Option<SystemConfig<ServiceRef>>,
    wants_recovery: bool,
    /// The number of racing writes that were acknowledged.
    raced: usize,
}

#[derive(Clone)]
struct Writer {
    level: u32,
    gateway: Gateway,
    progress: Rc<RefCell<Progress>>,
}

/// Records a cluster of a format level.
///
/// # Errors
/// The cluster fails, or the file cannot be written.
pub fn record(level: u32) -> anyhow::Result<()> {
    // No run has this seed, so none repeats the recorded identities.
    let world = Simulation::new(u64::MAX - u64::from(level), Options::default());
    let mut sim = world.sim();
    let mut cluster = Cluster::new(&world, &shape(level))?;
    let nodes: Vec<_> = cluster.nodes().iter().map(|node| node.id.clone()).collect();
    nodes.iter().for_each(|node| world.set_clock(node.as_str(), -BEHIND_MS));
    cluster.power_on(&mut sim);

    let progress = Rc::new(RefCell::new(Progress::default()));
    let (runtime, address) = (world.runtime("users"), cluster.nodes()[0].gateway());
    let shared = Rc::clone(&progress);
    sim.client("users", async move {
        let (scope, _guard) = Scope::new();
        let gateway = User::new(runtime, scope).gateway(&address);
        let writer = Writer { level, gateway, progress: shared };
        writer.run().await.map_err(|error| format!("{error:#}").into())
    });

    let step = |sim: &mut turmoil::Sim<'_>| sim.step().map_err(|error| anyhow!("{error}"));
    while progress.borrow().raced < 20 {
        step(&mut sim)?;
        if std::mem::take(&mut progress.borrow_mut().wants_recovery) {
            let services = cluster.nodes().iter().flat_map(Node::services);
            services.filter(|it| it.kind() == ServiceKind::Sequencer).for_each(|it| {
                cluster.kill(&it);
            });
        }
    }

    // One log fails before the others, which then get batches that can never be acknowledged.
    let layout = progress.borrow().config.clone().context("no configuration")?.layout;
    let first = nodes.iter().find(|node| **node != layout.sequencer.node).context("no node")?;
    cluster.power_loss(&mut sim, first, true);
    for _ in 0..40 {
        step(&mut sim)?;
    }
    for node in &nodes {
        cluster.power_loss(&mut sim, node, true);
    }
    ensure!(sim.elapsed() < Duration::from_millis(BEHIND_MS.unsigned_abs()), "it took too long");

    let Progress { keys, config, .. } = progress.take();
    let config = config.context("no configuration")?;
    ensure!(config.format_level == level);
    let mut disks = BTreeMap::new();
    for node in cluster.nodes() {
        let mut disk = RecordedDisk::default();
        node.disk.set_delays(DiskDelays::none());
        read_directory(&node.disk, Path::new(DATA), &mut disk)?;
        disks.insert(node.id.clone(), disk);
    }
    let recording = Recording {
        format_level: level,
        cluster: config.cluster_id,
        epoch: config.epoch,
        parameters: config.parameters,
        disks,
        keys: keys.into_values().collect(),
    };

    let mut file = GzEncoder::new(std::fs::File::create(path(level))?, Compression::best());
    file.write_all(&serde_json::to_vec(&recording)?)?;
    file.finish()?;
    Ok(())
}

fn shape(level: u32) -> Shape {
    let mut shape = Shape::default();
    shape.tuning.first_level = level;
    shape.tuning.storage.flush_delay = Duration::from_secs(4);
    if level == 7 {
        shape.parameters.commit_proxies = 2;
        shape.parameters.resolvers = 2;
    }
    if level >= 11 {
        shape.nodes = 5;
        shape.parameters.shard_bytes = 8_192;
        shape.parameters.history_ms = 60_000;
        let starts = ["", "archive/1/", "old/", "t/"].map(Key::from);
        shape.tuning.first_shards =
            ShardMap::of_users(starts.into_iter().zip((1..).map(Tag)).collect());
    }
    shape
}

impl Writer {
    async fn run(&self) -> anyhow::Result<()> {
        for round in 0..ROUNDS {
            self.gateway.ready(Duration::from_secs(10)).await?;
            for prefix in PREFIXES {
                self.write_round(prefix, round).await?;
            }
            if round == ROUNDS - 1 {
                break;
            }
            self.progress.borrow_mut().wants_recovery = round == 0;
            sleep(FLUSH).await;
        }

        let config = self.gateway.ask(&CONFIG).await?;
        self.progress.borrow_mut().config = Some(config);
        join_all(PREFIXES.iter().flat_map(|prefix| (0..2).map(|lane| self.race(prefix, lane))))
            .await;
        Ok(())
    }

    /// Makes every kind of write. Each round changes keys that the previous one has left on the storages' disks.
    async fn write_round(&self, prefix: &str, round: usize) -> anyhow::Result<()> {
        let key = |round: usize, number: usize| format!("{prefix}{round}/{number:02}");
        let set = |key: String, value: String| json!({"set": {"key": key, "value": value}});

        let mut mutations = Vec::new();
        for number in 0..24 {
            mutations.push(set(key(round, number), format!("value {number} of round {round}")));
        }
        mutations.push(set(format!("{prefix}empty/{round}"), String::new()));
        self.commit(&mutations, None).await?;

        let large = |bytes: usize| format!("{prefix}{round} ").repeat(bytes / (prefix.len() + 2));
        let mut mutations = vec![
            set(format!("{prefix}overwritten"), format!("in round {round}")),
            json!({"add": {"key": format!("{prefix}counter"), "operand": 1 + round}}),
        ];
        if prefix == PREFIXES[round] {
            mutations.push(set(format!("{prefix}large"), large(2_500)));
        }
        if prefix == PREFIXES[1] {
            mutations.push(set(format!("{prefix}largest"), large(5_000)));
        }
        self.commit(&mutations, Some(format!("{}-{round}", prefix.replace('/', "")))).await?;

        if let Some(before) = round.checked_sub(1) {
            let mutations = [
                set(key(before, 1), format!("overwritten in round {round}")),
                json!({"clear": {"key": key(before, 3)}}),
                json!({"clear": {"key": key(round, 5)}}),
                json!({"clear_range": {"from": key(before, 10), "to": key(before, 14)}}),
            ];
            self.commit(&mutations, None).await?;
        }

        if self.level >= 5 && round > 0 {
            let leased = |name: &str, ttl: &str| json!({"set": {"key": format!("{prefix}{name}/{round}"), "value": name, "ttl": ttl}});
            self.commit(&[leased("leased", "24h"), leased("expiring", "10s")], None).await?;
        }
        Ok(())
    }

    /// Writes new keys until the power fails.
    async fn race(&self, prefix: &str, lane: usize) {
        for number in 0.. {
            let name = format!("{prefix}racing/{lane}/{number:02}");
            let key = Key::from(name.as_str());
            let kind = KeyKind::Unacknowledged;
            let sent = RecordedKey { key: key.clone(), value: "r".into(), mod_version: None, kind };
            self.progress.borrow_mut().keys.insert(key, sent);
            if self.commit(&[json!({"set": {"key": name, "value": "r"}})], None).await.is_err() {
                return;
            }
            self.progress.borrow_mut().raced += 1;
        }
    }

    async fn commit(&self, mutations: &[Json], id: Option<String>) -> anyhow::Result<()> {
        let mut body = json!({"mutations": mutations});
        if let Some(id) = id {
            body["idempotency_id"] = id.into();
        }
        let response = self.gateway.post("/v1/transactions", body.to_string().into()).await?;
        ensure!(response.status().is_success(), "{:?}", response.body());
        let version = serde_json::from_slice::<TransactionAnswer>(response.body())?.version;
        mutations.iter().try_for_each(|mutation| self.apply(mutation, version))
    }

    /// Applies an acknowledged mutation to the expected keys.
    fn apply(&self, mutation: &Json, version: Version) -> anyhow::Result<()> {
        let keys = &mut self.progress.borrow_mut().keys;
        let (name, fields) =
            mutation.as_object().and_then(|it| it.iter().next()).context("empty")?;
        let text = |field: &str| fields[field].as_str().unwrap_or_default();
        let key = Key::from(text("key"));

        let value = match name.as_str() {
            "set" => Value::from(text("value")),
            "add" => {
                let before = keys.get(&key).map_or(0, |it| i64::from(it.value.as_bytes()[0]));
                Value::from_counter(before + fields["operand"].as_i64().context("no operand")?)
            }
            "clear" => return keys.remove(&key).map(drop).context("no such key"),
            _ => {
                let range = Key::from(text("from"))..Key::from(text("to"));
                keys.retain(|key, _| !range.contains(key));
                return Ok(());
            }
        };
        let kind = match text("ttl") {
            "" => KeyKind::Plain,
            "24h" => KeyKind::Leased,
            _ => KeyKind::Expiring,
        };
        let mod_version = (self.level >= 7).then_some(version);
        keys.insert(key.clone(), RecordedKey { key, value, mod_version, kind });
        Ok(())
    }
}

fn read_directory(
    disk: &SimulatedDisk,
    path: &Path,
    into: &mut RecordedDisk,
) -> anyhow::Result<()> {
    if path.ends_with("store") {
        let tables = plinth_storage::tables::TABLES;
        let store = disk.open(path, &tables).now_or_never().context("it waits")??;
        into.stores.insert(path.to_owned(), read_tables(&*store, &tables)?);
    } else if path.ends_with("journal") {
        let tables = ["entries", "meta", "coordinator", "raft_log", "raft_meta"];
        let opened = disk.open_journal(path, &tables).now_or_never().context("it waits")??;
        into.journals.insert(path.to_owned(), read_tables(&*opened.store, &tables)?);
    } else if let Ok(names) = disk.list(path) {
        for name in names {
            read_directory(disk, &path.join(name), into)?;
        }
    } else {
        into.files.insert(path.to_owned(), Value(disk.read_file(path)?.context("no file")?));
    }
    Ok(())
}

fn read_tables(store: &dyn Store, names: &[Table]) -> anyhow::Result<Tables> {
    let mut tables = Tables::new();
    for name in names {
        for (key, value) in store.scan(name, &[], None, Direction::Forward, usize::MAX)? {
            tables.entry((*name).to_owned()).or_default().push((Value(key), Value(value)));
        }
    }
    Ok(tables)
}
