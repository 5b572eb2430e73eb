//! Hours of balancing by load, with modelled measurements and every order carried out at once.

use plinth_types::Key;

use super::balance::cluster;
use super::*;
use crate::distributor::teams::{LoadHistory, Loads, Reading, ShardSize};

const KEYS: u64 = 1_000_000;
const STEP: Duration = Duration::from_secs(10);
/// Accesses that are drawn in each step, and the load that each stands for.
const DRAWS: u64 = 600;
const LOAD_PER_DRAW: u64 = 40;

/// Maps the time in seconds and a random number to the accessed key, if any.
type Pattern = fn(u64, u64) -> Option<u64>;
const IDLE: Pattern = |_, _| None;
const SKEWED: Pattern =
    |_, random| Some(if random % 10 == 0 { random / 10 % KEYS } else { 500_000 + random % 10_000 });

struct Model {
    scene: Scene,
    key_bytes: u64,
    seconds: u64,
    random: u64,
    /// The number of shards after each recovery.
    reshapes: Vec<usize>,
    moves: usize,
}

impl Model {
    fn new(nodes: u128, key_bytes: u64) -> Model {
        let mut scene = cluster(nodes, 1);
        scene.sizes = Sizes::default();
        Model { scene, key_bytes, seconds: 0, random: 1, reshapes: Vec::new(), moves: 0 }
    }

    fn run(&mut self, minutes: u64, pattern: Pattern) {
        for _ in 0..minutes * 60 / STEP.as_secs() {
            self.measure(pattern);
            while let Some(orders) = self.scene.orders_at(self.scene.sizes.load.age) {
                self.scene.recorded.config.sharding = orders;
                if let Some(order) = self.scene.recorded.config.sharding.moves.pop() {
                    self.scene.carry_out(&order);
                    self.moves += 1;
                    assert!(self.moves < 1_000, "the balancer does not stop: {order:?}");
                }
            }
            if self.scene.recorded.can_reshape() {
                self.recover();
            }
        }
    }

    fn recover(&mut self) {
        // The scene's epoch is fixed, so the earlier origins are dated back instead.
        self.scene.recorded.config.sharding.origins.iter_mut().for_each(|it| it.epoch = Epoch(1));
        self.scene.reshape();
        self.scene.sizes.load = LoadHistory::default();
        self.reshapes.push(self.scene.recorded.shards.user_shards().count());
    }

    fn measure(&mut self, pattern: Pattern) {
        self.seconds += STEP.as_secs();
        let draw = |_| {
            self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            Some(Key::from(format!("{:06}", pattern(self.seconds, self.random >> 32)?).as_str()))
        };
        let accessed: Vec<Key> = (0..DRAWS).filter_map(draw).collect();
        let (sampled, warm) =
            self.scene.look(|view| (Loads::latest(view).hot_shards(), Loads::latest(view).warm()));

        let number = |key: &Key| {
            format!("{:0<6}", String::from_utf8_lossy(key.as_bytes())).parse().unwrap_or(KEYS)
        };
        let mut readings = Vec::new();
        for (range, tag) in self.scene.recorded.shards.user_shards() {
            let own = accessed.iter().filter(|key| range.contains(key.as_bytes()));
            let load = own.clone().count() as u64 * LOAD_PER_DRAW;
            let keys = own.filter(|_| sampled.contains(&tag)).cloned().collect();
            readings.push((tag, Reading { load, keys }));

            let bytes =
                (range.to.as_ref().map_or(KEYS, number) - number(&range.from)) * self.key_bytes;
            self.scene.sizes.shards.insert(tag, ShardSize { bytes, ..ShardSize::default() });
        }
        self.scene.sizes.load.record(STEP, readings, warm);
        let overloaded = self.scene.look(|view| Loads::sustained(view).overloaded());
        self.scene.sizes.load.record_overloaded(overloaded);
    }

    /// Returns the busiest node's load in percent of the mean.
    fn imbalance(&self) -> u64 {
        self.scene.look(|view| {
            let loads =
                placement::node_totals(view, |tag| view.sizes.load.sustained(tag).unwrap_or(0));
            100 * loads.values().max().unwrap() * loads.len() as u64 / loads.values().sum::<u64>()
        })
    }
}

#[test]
fn a_hot_range_is_split_once_and_merged_long_after_it_has_cooled() {
    let mut model = Model::new(12, 1);
    model.run(2, SKEWED);
    assert!(model.imbalance() <= 125, "{} %", model.imbalance());
    model.run(40, SKEWED);
    assert_eq!(model.reshapes, [24]);

    // After a restart, the clients take a while to return.
    model.recover();
    model.run(25, IDLE);
    model.run(1, SKEWED);
    model.run(25, IDLE);
    assert_eq!(model.reshapes, [24, 24]);
    model.run(10, IDLE);
    assert_eq!(model.reshapes, [24, 24, 1]);
}

/// Returns six nodes with 16 evenly spread shards of 1.25 GB.
fn large_store() -> Model {
    let mut model = Model::new(6, 20_000);
    let boundaries = (1..16).map(|it| Key::from(format!("{:06}", it * KEYS / 16).as_str()));
    model.scene.recorded.config.sharding.splits = boundaries.collect();
    model.recover();
    model.run(3, IDLE);
    model.moves = 0;
    model
}

#[test]
fn large_shards_do_not_move_for_a_short_overload() {
    let mut model = large_store();
    let hot_key: Pattern = |_, random| Some(if random % 2 == 0 { random % KEYS } else { 7 });
    model.run(1, hot_key);
    assert_eq!(model.moves, 0);
    model.run(10, hot_key);
    assert!(model.moves > 0);
}

#[test]
fn moves_for_size_and_for_load_come_to_rest() {
    let mut model = large_store();
    model.run(10, SKEWED);
    assert!(model.imbalance() <= 125, "{} %", model.imbalance());

    // Noise can still tip a node over a threshold. Rules that undid each other would move shards in each of the 120 steps.
    let moves = model.moves;
    model.run(20, SKEWED);
    assert!(model.moves - moves <= 4, "{} more moves", model.moves - moves);
    assert_eq!(model.reshapes.len(), 2);
}

#[test]
fn a_shard_is_not_split_where_that_cannot_help() {
    let cases: [(&str, u128, Pattern); 7] = [
        ("every node has a copy", 3, SKEWED),
        ("little load", 12, |_, random| (random % 20 == 0).then_some(random % KEYS)),
        ("bursts", 12, |time, random| (time % 60 < 20).then_some(random % KEYS)),
        ("one key", 12, |_, random| Some(if random % 10 == 0 { random % KEYS } else { 7 })),
        ("a queue's tail", 12, |time, random| Some(time * 100 + random % 1_000)),
        ("both ends", 12, |time, random| Some(time * 100 + random % 1_000 + random % 2 * 500_000)),
        ("a fast hot spot", 12, |time, random| Some(time / 20 * 10_000 + random % 10_000)),
    ];
    for (name, nodes, pattern) in cases {
        let mut model = Model::new(nodes, 1);
        model.run(20, pattern);
        assert_eq!((model.reshapes.len(), model.moves), (0, 0), "{name}");
    }
}

#[test]
fn a_hot_key_among_others_causes_one_split() {
    let mut model = Model::new(12, 1);
    model.run(40, |_, random| Some(if random % 2 == 0 { random % KEYS } else { 500_000 }));
    assert_eq!(model.reshapes.len(), 1, "{:?}", model.reshapes);
}

#[test]
#[ignore = "long: make test-long"]
fn a_hot_spot_that_keeps_moving_is_no_longer_followed() {
    let patterns: [Pattern; 2] = [
        |time, random| Some(time / 60 * 1_000 + random % 1_000),
        |time, random| Some(time / 300 * 1_000 + random % 1_000),
    ];
    for pattern in patterns {
        let mut model = Model::new(6, 1);
        model.run(180, pattern);
        let reshapes = &model.reshapes;
        assert!(reshapes.len() <= 5 && reshapes.last() <= Some(&2), "{reshapes:?}");
    }
}

#[test]
fn a_pause_stops_balancing_by_load() {
    let mut model = Model::new(6, 1);
    model.scene.recorded.config.sharding.paused = true;
    model.run(5, SKEWED);
    assert_eq!((model.reshapes.len(), model.moves), (0, 0));
}
