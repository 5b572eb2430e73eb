//! What users do, a workload a module. Each has an invariant of its own, and leaves what it did and
//! saw in the history for the [`crate::invariants`].

mod check;
mod config;
mod counters;
mod etcd;
mod etcd_updates;
mod heartbeats;
mod members;
mod nodes;
mod parameters;
mod quiet_ranges;
mod recorded;
mod registers;
mod selectors;
mod shards;
mod sideband;
mod status;
mod stores;
mod tenants;
mod transactions;
mod watches;

use anyhow::bail;
use futures::future::{BoxFuture, FutureExt as _};
use plinth_runtime::Random;
use plinth_simulation::Simulation;
use plinth_test_histories::model::Model;
use plinth_test_histories::workloads as histories;

use self::heartbeats::WatchKind;
use self::registers::Mix;
use self::tenants::Tenants;
use crate::scene::Scene;
use crate::setup::Setup;

pub(crate) use config::{CONFIG, look as look_at_config};
pub(crate) use parameters::change as change_parameters;
pub(crate) use shards::{order as order_shards, random_map as random_shards};
pub(crate) use stores::LAYOUT;
pub(crate) use tenants::limit_gateways;
pub(crate) use transactions::user;
pub(crate) use watches::fires as watch_fires;

/// How many workloads of single keys a seed has, and how many of transactions.
const SINGLE: usize = 2;
const TRANSACTIONS: usize = 3;

/// The workload that is chosen most often.
const LISTS: &str = "lists";
/// The workloads of single keys.
const SINGLES: [&str; 3] = ["registers", "counters", "sideband"];
/// Users of the registers who only read, or only write. Only scenarios have them.
const READS: &str = "reads";
const WRITES: &str = "writes";
/// The workload that keeps replica checks running, which every seed has.
const CHECK: &str = "check";
/// Other kinds of reads. A seed has one of them or none.
const OTHERS: [&str; 2] = [WATCHES, SELECTORS];
/// A check that watches fire promptly once the cluster has healed.
const WATCHES: &str = "watches";
const SELECTORS: &str = "selectors";
/// The clients of the model of the public API, which every seed has.
const MODEL: &str = "model";
/// The clients of etcd's API, which half of the seeds have.
const ETCD: &str = "etcd";
/// Watchers that must not stall. One seed in three lacks them, because a watched shard is never idle.
const HEARTBEATS: &str = "heartbeats";
/// Watches that resume from old versions, which every seed has.
const QUIET_RANGES: &str = "quiet_ranges";
/// A greedy and a modest tenant, which replace all other users.
const TENANTS: &str = "tenants";

/// What the users of a seed do.
#[derive(Clone, Debug, Default)]
pub struct Workloads {
    singles: Vec<&'static str>,
    transactions: Vec<&'static str>,
    other: Option<&'static str>,
    /// How many sets of the model's clients run.
    models: usize,
    /// How many sets of etcd clients run.
    etcd: usize,
    /// Whether watchers follow heartbeats.
    heartbeats: bool,
    /// Whether the backup must keep up with the heartbeats too.
    pub(crate) has_prompt_backup: bool,
    /// Whether watches of quiet ranges are resumed.
    quiet_ranges: bool,
    /// Whether replica checks run at full speed.
    checks: bool,
    /// Whether the model's clients use leases.
    leases: bool,
    /// Whether parameters are changed.
    changes: bool,
    /// Whether nodes are drained and removed.
    drains: bool,
    /// Whether coordinators join and leave.
    joins: bool,
    /// Whether shards are split, merged and moved.
    reshapes: bool,
    /// Whether two tenants share the gateways.
    pub(crate) has_tenants: bool,
}

/// The model's lease holders.
const LEASES: &str = "leases";
/// The workload that changes parameters.
const PARAMETERS: &str = "parameters";
/// The workload that drains and removes nodes.
const DRAINING: &str = "draining";
/// The workload that lets coordinators join and leave.
const MEMBERS: &str = "members";
/// The workload that splits, merges and moves shards.
const SHARDS: &str = "shards";
/// One seed in so many has parameters changed.
const CHANGING: u64 = 3;

impl Workloads {
    /// Some, at random.
    #[must_use]
    pub fn choose(random: &dyn Random) -> Workloads {
        let mut names: Vec<&str> = histories::ALL.iter().map(|workload| workload.name).collect();
        let mut transactions = Vec::new();
        if random.next_u64().is_multiple_of(2) {
            // It tells most of what is wrong.
            transactions.push(LISTS);
            names.retain(|name| *name != LISTS);
        }
        transactions.extend(some(random, names, TRANSACTIONS - transactions.len()));
        let other = usize::try_from(random.next_u64() % 3).unwrap_or(0);
        let singles = some(random, SINGLES.to_vec(), SINGLE);
        let changes = random.next_u64().is_multiple_of(CHANGING);
        let other = OTHERS.get(other).copied();
        let leases = random.next_u64().is_multiple_of(3);
        Workloads {
            singles,
            transactions,
            other,
            models: 1,
            etcd: usize::from(random.next_u64().is_multiple_of(2)),
            heartbeats: !random.next_u64().is_multiple_of(3),
            has_prompt_backup: false,
            quiet_ranges: true,
            checks: true,
            leases,
            changes,
            drains: false,
            joins: false,
            reshapes: false,
            has_tenants: false,
        }
    }

    /// Returns the workloads with these names. Repeating `registers`, `reads`, `writes`, `model`, `etcd` or a workload of transactions
    /// other than `lists` adds users.
    pub(crate) fn named(names: &[&str]) -> anyhow::Result<Workloads> {
        let mut workloads = Workloads::default();
        for &name in names {
            let among = |all: &[&'static str]| all.iter().copied().find(|known| *known == name);
            match name {
                MODEL => workloads.models += 1,
                ETCD => workloads.etcd += 1,
                HEARTBEATS => workloads.heartbeats = true,
                QUIET_RANGES => workloads.quiet_ranges = true,
                CHECK => workloads.checks = true,
                LEASES => workloads.leases = true,
                MEMBERS => workloads.joins = true,
                TENANTS => workloads.has_tenants = true,
                READS | WRITES => workloads.singles.extend(among(&[READS, WRITES])),
                WATCHES | SELECTORS if workloads.other.is_some() => {
                    bail!("only one of {OTHERS:?} can run")
                }
                WATCHES | SELECTORS => workloads.other = among(&OTHERS),
                _ => match (among(&SINGLES), histories::by_name(name)) {
                    (Some(single), _) => workloads.singles.push(single),
                    (None, Some(workload)) => workloads.transactions.push(workload.name),
                    (None, None) => bail!("unknown workload {name}"),
                },
            }
        }
        Ok(workloads)
    }

    /// Adds the orders that a setup asks for.
    #[must_use]
    pub fn within(self, setup: &Setup) -> Workloads {
        if setup.has_tenants() {
            return Workloads { has_tenants: true, ..Workloads::default() };
        }
        if setup.replaces_workloads() {
            return Workloads { checks: true, ..Workloads::default() };
        }
        Workloads {
            changes: setup.changes_parameters.unwrap_or(self.changes),
            drains: setup.drains_nodes,
            joins: setup.changes_members,
            reshapes: setup.changes_shards,
            ..self
        }
    }

    /// Whether parameters are changed.
    #[must_use]
    pub fn changes_parameters(&self) -> bool {
        self.changes
    }

    /// Their names.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        let changes = self.changes.then_some(PARAMETERS);
        let both = self.singles.iter().chain(&self.transactions).chain(&self.other).copied();
        let both =
            both.chain((self.models > 0).then_some(MODEL)).chain((self.etcd > 0).then_some(ETCD));
        let both = both.chain(self.heartbeats.then_some(HEARTBEATS));
        let both = both.chain(self.quiet_ranges.then_some(QUIET_RANGES));
        let both = both.chain(self.has_tenants.then_some(TENANTS));
        let orders = [
            self.drains.then_some(DRAINING),
            self.joins.then_some(MEMBERS),
            self.reshapes.then_some(SHARDS),
        ];
        both.chain(self.leases.then_some(LEASES)).chain(changes).chain(orders.into_iter().flatten())
    }

    /// Prepares the model's clients.
    pub(crate) fn model(&self, scene: &Scene) -> Model {
        transactions::model(scene, self.leases)
    }

    /// Adds the tenants of a run that has any, before its faults begin. Returns their task.
    pub(crate) async fn add_tenants(
        &self,
        scene: &Scene,
        world: &Simulation,
    ) -> Option<(&'static str, BoxFuture<'static, ()>)> {
        if !self.has_tenants {
            return None;
        }
        let tenants = Tenants::add(scene, world).await?;
        Some((TENANTS, tenants.run().boxed()))
    }

    /// Everything that users do. Each task ends by itself once they no longer work.
    pub(crate) fn start(
        &self,
        scene: &Scene,
        model: &Model,
    ) -> Vec<(&'static str, BoxFuture<'static, ()>)> {
        let mut tasks: Vec<(&str, BoxFuture<'static, ()>)> = Vec::new();
        let sharing = self.singles.iter().filter_map(|&name| match name {
            "registers" => Some((name, Mix::Both)),
            READS => Some((name, Mix::Reads)),
            WRITES => Some((name, Mix::Writes)),
            _ => None,
        });
        for (number, (name, mix)) in sharing.flat_map(|user| [user; registers::USERS]).enumerate() {
            tasks.push((name, registers::run(scene.clone(), number, mix).boxed()));
        }
        if self.singles.contains(&"counters") {
            for number in 0..counters::USERS {
                tasks.push(("counters", counters::run(scene.clone(), number).boxed()));
            }
        }
        if self.singles.contains(&"sideband") {
            tasks.push(("sideband", sideband::run(scene.clone()).boxed()));
        }
        if self.other == Some(SELECTORS) {
            let users = (0..selectors::USERS).map(|_| selectors::run(scene.clone()));
            tasks.extend(users.map(|task| (SELECTORS, task.boxed())));
        }
        let user = user(scene);
        for name in &self.transactions {
            if let Some(workload) = histories::by_name(name) {
                tasks.extend((workload.start)(user.clone()).into_iter().map(|task| (*name, task)));
            }
        }
        tasks.extend((0..self.models).flat_map(|_| model.clients()).map(|task| (MODEL, task)));
        if self.etcd > 0 {
            tasks.push((ETCD, etcd::run(scene.clone(), model.clone(), self.etcd).boxed()));
        }
        if self.heartbeats {
            let mut kinds = vec![WatchKind::Range, WatchKind::Key, WatchKind::Etcd];
            kinds.extend(self.has_prompt_backup.then_some(WatchKind::Backup));
            tasks.push((HEARTBEATS, heartbeats::run(scene.clone(), kinds).boxed()));
        }
        if self.quiet_ranges {
            tasks.push((QUIET_RANGES, quiet_ranges::run(scene.clone()).boxed()));
        }
        if self.changes {
            tasks.push((PARAMETERS, parameters::run(scene.clone()).boxed()));
        }
        if self.drains {
            tasks.push((DRAINING, nodes::run(scene.clone()).boxed()));
        }
        if self.joins {
            tasks.push((MEMBERS, members::run(scene.clone()).boxed()));
        }
        if self.reshapes {
            tasks.push((SHARDS, shards::run(scene.clone()).boxed()));
        }
        if self.checks {
            tasks.push((CHECK, check::run(scene.clone()).boxed()));
        }
        tasks.push(("config", config::run(scene.clone()).boxed()));
        tasks.push(("stores", stores::run(scene.clone()).boxed()));
        tasks.push(("recorded", recorded::run(scene.clone()).boxed()));
        for gateway in 0..scene.gateways.len() {
            tasks.push(("status", status::run(scene.clone(), gateway).boxed()));
        }
        tasks
    }

    /// Whether the seed checks that watches fire promptly.
    #[must_use]
    pub(crate) fn watch(&self) -> bool {
        self.other == Some(WATCHES)
    }

    /// The single keys that users write.
    #[must_use]
    pub(crate) fn keys(&self) -> Vec<String> {
        let of = |name: &&str| match *name {
            "registers" | READS | WRITES => registers::keys(),
            "counters" => (0..counters::USERS).map(counters::key).collect(),
            _ => vec![sideband::KEY.to_owned()],
        };
        self.singles.iter().flat_map(of).collect()
    }
}

/// So many of them, at random.
fn some(random: &dyn Random, mut from: Vec<&'static str>, count: usize) -> Vec<&'static str> {
    let mut chosen = Vec::new();
    while chosen.len() < count && !from.is_empty() {
        let bound = u64::try_from(from.len()).unwrap_or(1);
        let index = usize::try_from(random.next_u64() % bound).unwrap_or(0);
        chosen.push(from.remove(index));
    }
    chosen
}
