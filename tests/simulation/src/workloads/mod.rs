//! What users do, a workload a module. Each has an invariant of its own, and leaves what it did and
//! saw in the history for the [`crate::invariants`].

mod check;
mod config;
mod counters;
mod members;
mod nodes;
mod parameters;
mod recorded;
mod registers;
mod selectors;
mod shards;
mod sideband;
mod status;
mod stores;
mod transactions;
mod watches;

use futures::future::{BoxFuture, FutureExt as _};
use plinth_runtime::Random;
use plinth_test_histories::model::Model;
use plinth_test_histories::workloads as histories;

use crate::scene::Scene;
use crate::setup::Setup;

pub(crate) use config::{CONFIG, look as look_at_config};
pub(crate) use shards::random_map as random_shards;
pub(crate) use stores::LAYOUT;
pub(crate) use transactions::user;
pub(crate) use watches::fires as watch_fires;

/// How many workloads of single keys a seed has, and how many of transactions.
const SINGLE: usize = 2;
const TRANSACTIONS: usize = 3;

/// The workload that is chosen most often.
const LISTS: &str = "lists";
/// The workloads of single keys.
const SINGLES: [&str; 3] = ["registers", "counters", "sideband"];
/// Other kinds of reads. A seed has one of them or none.
const OTHERS: [&str; 2] = [WATCHES, SELECTORS];
/// A check that watches fire promptly once the cluster has healed.
const WATCHES: &str = "watches";
const SELECTORS: &str = "selectors";
/// The clients of the model of the public API, which every seed has.
const MODEL: &str = "model";

/// What the users of a seed do.
#[derive(Clone, Debug)]
pub struct Workloads {
    singles: Vec<&'static str>,
    transactions: Vec<&'static str>,
    other: Option<&'static str>,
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
            leases,
            changes,
            drains: false,
            joins: false,
            reshapes: false,
        }
    }

    /// Adds the orders that a setup asks for.
    #[must_use]
    pub fn within(self, setup: &Setup) -> Workloads {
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
        let both = both.chain([MODEL]);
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

    /// Everything that users do. Each task ends by itself once they no longer work.
    pub(crate) fn start(
        &self,
        scene: &Scene,
        model: &Model,
    ) -> Vec<(&'static str, BoxFuture<'static, ()>)> {
        let mut tasks: Vec<(&str, BoxFuture<'static, ()>)> = Vec::new();
        if self.singles.contains(&"registers") {
            for number in 0..registers::USERS {
                tasks.push(("registers", registers::run(scene.clone(), number).boxed()));
            }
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
        tasks.extend(model.clients().into_iter().map(|task| (MODEL, task)));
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
        tasks.push(("check", check::run(scene.clone()).boxed()));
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
            "registers" => registers::keys(),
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
