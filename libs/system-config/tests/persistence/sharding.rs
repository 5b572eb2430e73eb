//! Orders about shards, and the configurations that they lead to.

use std::collections::{BTreeMap, BTreeSet};

use plinth_system_config::{Move, NodeEntry, Recorded, ShardChange, ShardError};
use plinth_types::{Key, NodeId, Tag};
use proptest::prelude::*;

use crate::samples::{node, recorded};

fn keys(keys: &[&str]) -> BTreeSet<Key> {
    keys.iter().map(|key| Key::from(*key)).collect()
}

fn order(recorded: &Recorded, change: ShardChange) -> Result<Option<Recorded>, ShardError> {
    let mut nodes: BTreeMap<NodeId, NodeEntry> = recorded.config.nodes.clone();
    let zone = "another-zone".parse().unwrap();
    nodes.insert(node(4), NodeEntry { zone, ..nodes[&node(1)].clone() });
    // This one shares its zone with node 1.
    nodes.insert(node(5), nodes[&node(1)].clone());
    recorded.with_shards(&change, &nodes)
}

/// Does what a recovery does.
pub(crate) fn reshaped(mut recorded: Recorded) -> Recorded {
    recorded.reshape();
    let layout = &mut recorded.config.layout;
    for log in &mut layout.logs {
        log.tags = layout.storage_teams.iter().map(|team| team.tag).collect();
    }
    recorded
}

fn carried_out(recorded: &Recorded, change: ShardChange) -> Recorded {
    reshaped(order(recorded, change).unwrap().unwrap_or_else(|| recorded.clone()))
}

/// Does what the distributor does once every storage has finished the parents.
fn settled(mut recorded: Recorded) -> Recorded {
    let config = &mut recorded.config;
    config.layout.storage_teams.retain(|team| !config.sharding.is_retired(team.tag));
    recorded.prune_sharding();
    recorded
}

fn starts(recorded: &Recorded) -> Vec<(Key, u32)> {
    recorded.shards.user_shards().map(|(range, tag)| (range.from, tag.0)).collect()
}

/// Turns the result of a first split into that of level 11, whose last shard kept the service keys.
pub(crate) fn without_service_shard(recorded: Recorded) -> Recorded {
    let service = recorded.shards.service_shard().unwrap();
    let (_, last) = recorded.shards.user_shards().last().unwrap();
    let Recorded { mut config, mut shards } = recorded;

    shards.0.last_mut().unwrap().1 = last;
    shards.0.retain(|(_, tag)| *tag != service);
    config.sharding.origins.retain(|origin| origin.tag != service);
    config.layout.storage_teams.retain(|team| team.tag != service);
    for log in &mut config.layout.logs {
        log.tags.retain(|tag| *tag != service);
    }
    Recorded::new(config, shards)
}

/// Returns a configuration that has every kind of record about shards.
pub(crate) fn in_the_middle(mut recorded: Recorded) -> Recorded {
    recorded.config.layout.storage_teams[1].joining.clear();
    recorded.config.sharding.splits = keys(&["g", "p"]);
    let mut recorded = reshaped(recorded);
    let sharding = &mut recorded.config.sharding;
    (sharding.paused, sharding.pinned) = (true, keys(&["g"]));
    (sharding.splits, sharding.merges) = (keys(&["c"]), keys(&["p"]));
    sharding.abandoned.insert(Tag(4));
    sharding.moves.push(Move {
        tag: Tag(3),
        from: node(1),
        to: node(4),
        reason: "by request".into(),
    });
    recorded
}

#[test]
fn a_split_retires_the_parent_and_keeps_its_storages() {
    let before = recorded(7, 42);
    let after = carried_out(&before, ShardChange::Split(keys(&["m"])));
    assert_eq!(starts(&after), [("".into(), 2), ("m".into(), 3)]);
    assert_eq!(after.ranges_of(Tag(1)), before.ranges_of(Tag(1)));
    for child in [Tag(2), Tag(3)] {
        assert_eq!(after.stores_of(child), before.stores_of(Tag(1)));
        assert!(!after.is_settled(child));
    }
    assert_eq!(order(&after, ShardChange::Split(keys(&["m"]))), Ok(None));
}

#[test]
fn a_child_is_not_split_before_its_parent_is_finished() {
    let once = carried_out(&recorded(7, 42), ShardChange::Split(keys(&["m"])));
    let waiting = carried_out(&once, ShardChange::Split(keys(&["t"])));
    assert_eq!(starts(&waiting), starts(&once));
    assert_eq!(
        starts(&reshaped(settled(waiting))),
        [("".into(), 2), ("m".into(), 5), ("t".into(), 6)]
    );
}

#[test]
fn only_shards_on_the_same_storages_merge() {
    let mut split = settled(carried_out(&recorded(7, 42), ShardChange::Split(keys(&["g", "p"]))));
    let teams = &mut split.config.layout.storage_teams;
    teams.iter_mut().find(|team| team.tag == Tag(4)).unwrap().members.pop();
    let merged = carried_out(&split, ShardChange::Merge(keys(&["g", "p"])));
    assert_eq!(starts(&merged), [("".into(), 6), ("p".into(), 4)]);
    assert_eq!(merged.config.sharding.merges, keys(&["p"]));
    assert_eq!(merged.config.sharding.origin(Tag(6)).unwrap().parents, [Tag(2), Tag(3)]);
}

#[test]
fn the_first_split_or_the_first_recovery_of_older_shards_separates_the_service_keys() {
    let split = carried_out(&recorded(7, 42), ShardChange::Split(keys(&["m"])));
    let old = settled(without_service_shard(split));
    assert_eq!((old.shards.service_shard(), old.can_reshape()), (None, true));
    let upgraded = settled(reshaped(old));
    let new = settled(carried_out(&recorded(7, 42), ShardChange::Split(keys(&["m"]))));
    assert!(!recorded(7, 42).can_reshape(), "a single shard needs no other");

    for recorded in [upgraded, new] {
        let (shards, tag) = (&recorded.shards, recorded.shards.service_shard().unwrap());
        assert_eq!((recorded.validate(), recorded.can_reshape()), (Ok(()), false));
        for key in
            [&b"\xff/idempotency/x"[..], b"\xff/backup/x", b"\xff/leases/a", b"\xff/leases/z"]
        {
            assert_eq!(shards.tag_of(key), Some(tag), "{key:?}");
        }
        for key in ["a", "z"].map(Key::from) {
            assert_ne!(shards.tag_of(key.as_bytes()), Some(tag));
            assert_eq!(shards.tag_of(key.lease_row().as_bytes()), shards.tag_of(key.as_bytes()));
        }
        let moving = ShardChange::Move { tag, from: node(1), to: node(4) };
        assert!(order(&recorded, moving).unwrap_err().to_string().contains("service shard"));
        let replaced = carried_out(&recorded, ShardChange::Abandon(tag));
        assert_eq!(starts(&replaced), starts(&recorded));
        assert!(replaced.shards.service_shard() > Some(tag));
    }
}

#[test]
fn impossible_orders_are_refused() {
    let sample = recorded(7, 42);
    let refusal = |sample: &Recorded, change| order(sample, change).unwrap_err().to_string();
    let moving =
        |tag, from, to| ShardChange::Move { tag: Tag(tag), from: node(from), to: node(to) };
    let many = (0..512).map(|it| Key::from(format!("{it}").as_str())).collect();
    for (change, words) in [
        (ShardChange::Split(keys(&[""])), "1 to 1024 bytes"),
        (ShardChange::Split([Key::from_static(b"\xff/x")].into()), "not begin with"),
        (ShardChange::Split(many), "the limit is 512"),
        (ShardChange::Merge(keys(&["m"])), "no two shards meet"),
        (ShardChange::Abandon(Tag::SYSTEM), "no shard 0"),
        (moving(1, 1, 2), "already has a copy"),
        (moving(1, 5, 4), "has no copy"),
        (moving(1, 1, 9), "no node node-9"),
        (moving(1, 2, 5), "zone"),
    ] {
        let refusal = refusal(&sample, change);
        assert!(refusal.contains(words), "{refusal}");
    }
    assert!(order(&sample, moving(1, 1, 5)).is_ok());
}

proptest! {
    #[test]
    fn any_orders_give_valid_configurations_and_never_reuse_a_tag(
        steps in prop::collection::vec((0..4u8, "[a-e]"), 0..25),
    ) {
        let (mut current, mut ranges) = (recorded(7, 42), BTreeMap::new());
        for (kind, key) in steps {
            let key = Key::from(key.as_str());
            let (_, tag) = current.shards.user_shards().find(|(range, _)| range.contains(key.as_bytes())).unwrap();
            current = match kind {
                0 => carried_out(&current, ShardChange::Split([key].into())),
                1 if current.shards.is_boundary(&key) => carried_out(&current, ShardChange::Merge([key].into())),
                2 => carried_out(&current, ShardChange::Abandon(tag)),
                _ => reshaped(settled(current)),
            };
            prop_assert_eq!(current.validate(), Ok(()));
            for team in &current.config.layout.storage_teams {
                let now = current.ranges_of(team.tag);
                prop_assert_eq!(&*ranges.entry(team.tag).or_insert_with(|| now.clone()), &now);
            }
        }
    }
}
