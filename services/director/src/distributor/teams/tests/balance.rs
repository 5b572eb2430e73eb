//! Automatic splits and moves, with every order carried out at once.

use plinth_api::common::DiskSpace;
use plinth_system_config::{Move, NodeState, Sharding};
use plinth_types::{Key, NodeId};

use super::*;
use crate::distributor::teams::{ShardSize, balance, listing};
use crate::epoch::history::premature_merges;

const GIB: u64 = 1 << 30;
const OLD_EPOCH: Duration = Duration::from_secs(3_600);

/// Returns a cluster of `nodes` nodes whose first three hold `shards` shards of 1 GiB.
pub(super) fn cluster(nodes: u128, shards: u32) -> Scene {
    let mut scene = Scene::new();
    scene.reports =
        (1..=nodes).map(|on| report(&format!("node-{on}"), vec![storage(1, 10 + on)])).collect();
    let boundaries = (1..shards).map(|it| Key::from(format!("{it:03}").as_str()));
    scene.recorded.config.sharding.splits = boundaries.collect();
    scene.reshape();
    for (_, tag) in scene.recorded.shards.user_shards() {
        scene.sizes.shards.insert(tag, ShardSize { bytes: GIB, ..ShardSize::default() });
    }
    let idle = scene.sizes.shards.keys().map(|tag| (*tag, Reading { load: 0, keys: Vec::new() }));
    scene.sizes.load.record(OLD_EPOCH, idle.collect(), 1);
    scene
}

fn id(number: u128) -> NodeId {
    format!("node-{number}").parse().unwrap()
}

impl Scene {
    pub(super) fn reshape(&mut self) {
        self.recorded.reshape();
        let config = &mut self.recorded.config;
        config.layout.storage_teams.retain(|team| !config.sharding.is_retired(team.tag));
        self.recorded.prune_sharding();
    }

    pub(super) fn carry_out(&mut self, order: &Move) {
        let teams = self.recorded.config.layout.storage_teams.iter_mut();
        let members = teams.filter(|team| team.tag == order.tag).flat_map(|team| &mut team.members);
        for member in members.filter(|member| member.service.node == order.from) {
            member.store = StoreId(10 + order.to.as_str()[5..].parse::<u128>().unwrap());
            member.service.node = order.to.clone();
        }
    }

    fn next_orders(&mut self) -> Option<Sharding> {
        self.orders_at(OLD_EPOCH)
    }

    pub(super) fn orders_at(&mut self, epoch_age: Duration) -> Option<Sharding> {
        let held: Vec<_> =
            self.recorded.current_teams().map(|team| tag_status(team.tag.0, None)).collect();
        for store in 11..11 + self.reports.len() as u128 {
            self.statuses.insert(StoreId(store), Status { tags: held.clone(), ..whole(store) });
        }
        match self.look(|view| balance::next(view, epoch_age))? {
            Step::Change(Change::Orders { sharding, .. }) => Some(*sharding),
            other => panic!("{other:?}"),
        }
    }

    /// Carries out moves until none is ordered, and returns their number.
    fn balance(&mut self) -> usize {
        for count in 0..500 {
            let Some(orders) = self.next_orders() else { return count };
            let [order] = &orders.moves[..] else { panic!("{orders:?}") };
            self.carry_out(order);
        }
        panic!("the balancer does not stop");
    }

    fn shards_on(&self, node: u128) -> usize {
        let shards = self.recorded.shards.user_shards();
        let teams = shards.map(|(_, tag)| self.recorded.config.layout.team(tag));
        teams.filter(|team| team.iter().any(|it| it.service.node == id(node))).count()
    }
}

#[test]
fn a_large_shard_splits_only_if_there_is_somewhere_to_move() {
    for (nodes, splits) in [(3, None), (4, Some(2))] {
        let mut scene = cluster(nodes, 1);
        scene.sizes.shards.get_mut(&Tag(1)).unwrap().cuts = vec!["g".into(), "p".into()];
        assert_eq!(scene.next_orders().map(|it| it.splits.len()), splits);
        scene.recorded.config.sharding.paused = true;
        assert_eq!(scene.next_orders(), None);
    }
}

#[test]
fn new_nodes_get_an_equal_share_with_no_needless_move() {
    let mut scene = cluster(6, 16);
    assert_eq!(scene.balance(), 24);
    assert!((1..=6).all(|node| scene.shards_on(node) == 8));
}

#[test]
fn copies_stay_in_different_zones() {
    let mut scene = cluster(4, 10);
    scene.reports[3].zone = scene.recorded.config.nodes[&id(1)].zone.clone();
    scene.balance();
    assert_eq!([1, 2, 3, 4].map(|node| scene.shards_on(node)), [5, 10, 10, 5]);
}

#[test]
fn a_full_node_sheds_shards_and_receives_none() {
    let mut scene = cluster(6, 16);
    scene.sizes.disks.insert(id(6), DiskSpace { free_bytes: GIB / 100, total_bytes: 100 * GIB });
    scene.balance();
    assert_eq!(scene.shards_on(6), 0);
    scene.sizes.disks.insert(id(1), DiskSpace { free_bytes: GIB / 100, total_bytes: 100 * GIB });
    let orders = scene.next_orders().unwrap();
    assert_eq!(orders.moves[0].reason, "the disk of node-1 is nearly full");
}

fn free(gib: u64) -> DiskSpace {
    DiskSpace { free_bytes: gib * GIB, total_bytes: 100 * GIB }
}

#[test]
fn a_storage_that_is_stalled_on_a_full_disk_still_gives_shards_away() {
    let mut scene = cluster(4, 4);
    scene.sizes.disks.insert(id(1), free(0));
    scene.next_orders();
    let stalled = |is_full| Status { epoch: Epoch(2), is_full, ..whole(11) };
    scene.statuses.insert(StoreId(11), stalled(false));
    assert_eq!(scene.look(|view| balance::next(view, OLD_EPOCH)), None, "a copy is missing");
    scene.statuses.insert(StoreId(11), stalled(true));
    let step = scene.look(|view| balance::next(view, OLD_EPOCH));
    let Some(Step::Change(Change::Orders { sharding, .. })) = step else { panic!("{step:?}") };
    assert_eq!(sharding.moves[0].from, id(1));
    let listed = scene.look(|view| listing::shards(view, None));
    assert!(listed.shards.iter().all(|shard| shard.state == "degraded"), "{listed:?}");
}

#[test]
fn a_nearly_full_node_sheds_to_one_that_is_clearly_better_off() {
    for (gib, moves) in [(5, false), (6, true)] {
        let mut scene = cluster(4, 10);
        scene.sizes.disks = [(id(1), free(3)), (id(4), free(gib))].into();
        assert_eq!(scene.next_orders().is_some(), moves, "{gib} GiB");
    }
}

#[test]
fn a_drain_waits_instead_of_using_up_a_reserve() {
    let mut scene = cluster(4, 2);
    scene.sizes.disks.insert(id(4), free(2));
    assert_eq!(scene.next_orders(), None);
    scene.recorded.config.nodes.get_mut(&id(1)).unwrap().standing = NodeState::Draining;
    // The configuration and the service shard are small, and have left already.
    let teams = &mut scene.recorded.config.layout.storage_teams;
    for index in [0, teams.len() - 1] {
        teams[index].members[0] =
            StorageMember { store: StoreId(14), service: service("storage-1@node-4") };
    }
    assert_eq!(scene.next(), None);
    let waiting =
        "new copies of tag 2 wait for a node with 1074 MB of free space above its reserve";
    assert!(scene.look(degraded).iter().any(|it| it == waiting), "{:?}", scene.look(degraded));
    scene.sizes.disks.insert(id(4), free(3));
    assert!(matches!(scene.next(), Some(Step::Change(Change::Join { store: StoreId(14), .. }))));
}

/// The parent waits for its lost member to be replaced, and the only node for that is another of its members.
#[test]
fn a_parent_is_forgotten_if_it_blocks_the_repair_of_its_child() {
    let mut scene = cluster(4, 1);
    scene.recorded.config.sharding.splits.insert("m".into());
    scene.recorded.reshape();
    assert_eq!(scene.next_orders(), None);
    let teams = &mut scene.recorded.config.layout.storage_teams;
    teams.iter_mut().find(|team| team.tag == Tag(3)).unwrap().members[1] =
        StorageMember { store: StoreId(14), service: service("storage-1@node-4") };
    scene.statuses.remove(&StoreId(13));
    scene.reports.remove(2);
    let forgets = |scene: &Scene| matches!(scene.next(), Some(Step::Change(Change::Forget { .. })));
    assert!(!forgets(&scene), "the member is not lost yet");
    scene.gone.insert(StoreId(13), Duration::from_secs(60));
    assert!(forgets(&scene), "{:?}", scene.next());
}

#[test]
fn a_newcomer_is_not_whole_while_its_disk_lacks_what_a_log_has_dropped() {
    let mut scene = cluster(4, 2);
    scene.next_orders();
    let team = scene.recorded.config.layout.storage_teams.last_mut().unwrap();
    team.joining.push(JoiningMember {
        store: StoreId(14),
        service: service("storage-1@node-4"),
        replaces: None,
    });
    let durable = tag_status(0, None).durable;
    for (retained, is_whole) in
        [(None, false), (Some(durable.plus(1)), false), (Some(durable), true)]
    {
        scene.retained = retained;
        assert_eq!(scene.look(|view| view.is_whole(StoreId(14))), is_whole);
    }
}

#[test]
fn a_full_node_does_not_shed_empty_shards() {
    let mut scene = cluster(4, 3);
    scene.recorded.config.sharding.pinned = ["001".into(), "002".into()].into();
    for empty in [Tag(2), Tag(4)] {
        scene.sizes.shards.insert(empty, ShardSize::default());
    }
    scene.sizes.disks.insert(id(1), DiskSpace { free_bytes: GIB, total_bytes: 100 * GIB });
    assert_eq!(scene.next_orders().unwrap().moves[0].tag, Tag(3));
}

#[test]
fn a_split_does_not_wait_for_its_interval_while_disks_fill_up() {
    let mut scene = cluster(4, 10);
    scene.balance();
    let large = ShardSize { bytes: 2 * GIB, cuts: vec!["0001".into()], ..ShardSize::default() };
    scene.sizes.shards.insert(Tag(2), large);
    let orders_a_split = |scene: &Scene| {
        let step = scene.look(|view| balance::next(view, Duration::from_secs(10)));
        matches!(step, Some(Step::Change(Change::Orders { sharding, .. })) if !sharding.splits.is_empty())
    };
    assert!(!orders_a_split(&scene));
    scene.sizes.disks.insert(id(1), DiskSpace { free_bytes: 8 * GIB, total_bytes: 100 * GIB });
    assert!(orders_a_split(&scene));
}

#[test]
fn small_neighbours_merge_unless_an_operator_split_them() {
    let mut scene = cluster(3, 3);
    scene.sizes.shards.values_mut().for_each(|size| size.bytes = 1_000);
    scene.recorded.config.sharding.pinned.insert("002".into());
    assert_eq!(scene.next_orders().unwrap().merges, ["001".into()].into());
}

#[test]
fn a_merge_waits_until_one_storage_has_the_held_history_of_both_shards() {
    let mut scene = cluster(3, 2);
    scene.recorded.config.sharding.merges.insert("001".into());
    let tags: Vec<Tag> = scene.recorded.shards.user_shards().map(|(_, tag)| tag).collect();
    let first = scene.recorded.config.layout.first_version;
    let version = first.plus(3_600 * plinth_types::VERSIONS_PER_SECOND);
    let recent = version.minus(120 * plinth_types::VERSIONS_PER_SECOND);

    // Storage 11 has an hour of one shard, and storage 12 of the other. All other copies have two minutes.
    for (held_version, waits) in [(None, false), (Some(first), true), (Some(recent), false)] {
        for store in 11..=13 {
            let status = |(tag, oldest): (&Tag, u128)| {
                let history = if store == oldest { first } else { recent };
                TagStatus { version, history, ..tag_status(tag.0, None) }
            };
            let tags = tags.iter().zip([11, 12]).map(status).collect();
            scene.statuses.insert(StoreId(store), Status { tags, held_version, ..whole(store) });
        }
        let premature = premature_merges(&scene.recorded, &scene.statuses);
        assert_eq!(!premature.is_empty(), waits, "{held_version:?}");
    }
}

#[test]
fn the_service_shard_follows_the_config_team_and_nothing_else_moves_it() {
    let mut scene = cluster(6, 16);
    let tag = scene.recorded.shards.service_shard().unwrap();
    let nodes = |scene: &Scene, tag| -> BTreeSet<NodeId> {
        scene.recorded.config.layout.team(tag).iter().map(|it| it.service.node.clone()).collect()
    };
    scene.sizes.shards.insert(tag, ShardSize { bytes: GIB, ..ShardSize::default() });
    scene.balance();
    assert_eq!(nodes(&scene, tag), nodes(&scene, Tag::SYSTEM));

    // Neither a pause nor another shard's missing copy holds it back.
    scene.recorded.config.sharding.paused = true;
    scene.recorded.config.layout.storage_teams[1].members.pop();
    scene.recorded.config.layout.storage_teams[0].members[0] =
        StorageMember { store: StoreId(16), service: service("storage-1@node-6") };
    assert_eq!(scene.balance(), 1);
    assert_eq!(nodes(&scene, tag), nodes(&scene, Tag::SYSTEM));
}
