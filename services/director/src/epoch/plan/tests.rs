mod majority;

use super::*;
use crate::samples::{lock_answer, pid, recorded, service};
use plinth_types::{VERSION_GAP, Version};
use proptest::prelude::*;

fn frame() -> Frame {
    let config = recorded().config;
    Frame {
        cluster: config.cluster_id,
        group: config.group_id,
        coordinators: config.coordinators,
        next_coordinators: config.next_coordinators,
        epoch: Epoch(9),
        director: service("director-2@node-2"),
        incarnation: Incarnation(42),
        follows: ConfigVersion(4),
        first_shards: ShardMap::initial(),
        first_level: config.format_level,
        first_restore: None,
        first_users: Arc::default(),
        first_authentication: Default::default(),
        marks: Default::default(),
        given_up: vec![],
        premature_merges: BTreeSet::new(),
    }
}

fn versions() -> Versions {
    let first = Version(700 + 3 * VERSION_GAP);
    Versions { recovery: Version(700), known_committed: Version(600), first }
}

fn peer(name: &str) -> Peer {
    let service = service(name);
    Peer { pid: pid(service.node.as_str(), 8), service }
}

fn log(store: u128, name: &str, zone: &str, holds: &[u32]) -> LogRecruit {
    LogRecruit {
        peer: peer(name),
        store: StoreId(store),
        zone: zone.parse().unwrap(),
        holds: holds.iter().map(|tag| Tag(*tag)).collect(),
    }
}

fn recruits(logs: Vec<LogRecruit>) -> Recruits {
    let recorded = recorded();
    Recruits {
        parameters: Parameters { resolvers: 2, ..Parameters::default() },
        sequencer: peer("sequencer-1@node-1"),
        commit_proxies: vec![peer("commit-proxy-1@node-1")],
        resolvers: vec![peer("resolver-1@node-1"), peer("resolver-1@node-2")],
        logs,
        teams: recorded.config.layout.storage_teams.clone(),
        nodes: recorded.config.nodes,
        reused: vec![],
        made: vec![],
    }
}

fn survivor(store: u128, tags: &[u32]) -> LockedLog {
    LockedLog {
        service: service(&format!("log-1@node-{store}")),
        pid: pid("node-1", u64::try_from(store).unwrap()),
        tags: tags.iter().map(|tag| Tag(*tag)).collect(),
        answer: lock_answer(store, 900, 800),
    }
}

#[test]
fn a_tag_is_on_two_nodes_even_within_one_zone() {
    let logs = [
        log(1, "log-1@node-1", "a", &[1]),
        log(2, "log-2@node-1", "a", &[1]),
        log(3, "log-1@node-2", "a", &[]),
    ];
    let assigned = assign_tags(&logs, &[Tag(1)], TagRules { copies: 2, ..TagRules::default() });
    assert_eq!(assigned, [vec![Tag(1)], vec![], vec![Tag(1)]]);
}

fn copies(plan: &Plan) -> Vec<Vec<(u64, Vec<u32>)>> {
    let of = |source: &log::CopySource| {
        (source.pid.incarnation.0, source.tags.iter().map(|tag| tag.0).collect())
    };
    let assignments = plan.log_assignments();
    assignments.iter().map(|(_, told)| told.copy.iter().map(of).collect()).collect()
}

#[test]
fn a_kept_log_copies_nothing_and_a_new_one_each_tag_from_a_log_that_holds_it() {
    let previous = recorded();
    let logs = vec![
        log(1, "log-1@node-1", "a", &[0]),
        log(2, "log-1@node-2", "b", &[1]),
        log(9, "log-1@node-3", "c", &[]),
    ];
    let survivors = [survivor(1, &[0]), survivor(2, &[1])];
    let plan =
        Plan::draw_up(&frame(), Some(&previous), versions(), &survivors, recruits(logs.clone()))
            .unwrap();
    // Each now holds both tags: the kept ones lack one, the new one lacks both.
    assert_eq!(
        copies(&plan),
        [vec![(2, vec![1])], vec![(1, vec![0])], vec![(1, vec![0]), (2, vec![1])]]
    );
    let alone =
        Plan::draw_up(&frame(), Some(&previous), versions(), &survivors[..1], recruits(logs));
    assert_eq!(alone.unwrap_err(), PlanError::NoSource(Tag(1)));
}

#[test]
fn a_log_that_was_locked_too_late_gets_back_what_the_layout_before_gave_it() {
    let mut previous = recorded();
    previous.config.parameters.replication = 1;
    previous.config.layout.logs[0].tags = vec![Tag(0), Tag(1)];
    let late = previous.config.layout.logs[0].store;
    let logs = vec![
        log(late.0, "log-1@node-1", "a", &[]),
        log(8, "log-1@node-2", "b", &[0, 1]),
        log(9, "log-1@node-3", "c", &[]),
    ];
    let survivors = [survivor(8, &[0, 1])];
    let plan = Plan::draw_up(&frame(), Some(&previous), versions(), &survivors, recruits(logs));
    let plan = plan.unwrap();
    assert_eq!(copies(&plan), [vec![(8, vec![0, 1])], vec![], vec![]]);
    let told: Vec<usize> = plan.layout().logs.iter().map(|log| log.tags.len()).collect();
    assert_eq!(told, [0, 2, 0], "it need not hold them once this layout is recorded");
}

#[test]
fn the_plan_follows_what_was_recorded() {
    let mut previous = recorded();
    previous.config.parameters.failure_timeout_ms = 777;
    let logs = (1..)
        .zip(["a", "b", "c"])
        .map(|(store, zone)| log(store, &format!("log-1@node-{store}"), zone, &[0, 1]));
    let survivors = [survivor(1, &[0, 1])];
    let recruits = recruits(logs.collect());
    let plan = Plan::draw_up(&frame(), Some(&previous), versions(), &survivors, recruits);
    let plan = plan.unwrap();
    plan.recorded.validate_after(&previous).unwrap();
    assert_eq!(plan.parameters().failure_timeout_ms, 777);
    assert!(copies(&plan).iter().all(Vec::is_empty));
    assert_eq!(plan.components().count(), 7);
    assert_eq!(plan.storages().len(), 3);
    let tags = plan.tags_of(StoreId(11), &Registry::default());
    let storage = plan.storage_assignment(tags);
    assert_eq!(storage.tags[0].ranges, [KeyRange::system_shard()]);
    assert_eq!((storage.tags.len(), storage.logs.len()), (2, 3));
    let (_, told) = &plan.log_assignments()[0];
    assert_eq!(told.tags[1].members, [StoreId(11), StoreId(12), StoreId(13)]);
    assert_eq!(told.director, Incarnation(42));
}

#[test]
fn a_new_cluster_is_founded_at_a_level_that_serves_and_allows_standbys() {
    let frame = Frame { first_level: 17, ..frame() };
    let config = carry_over(&frame, None, versions(), &recruits(vec![])).config;
    assert_eq!((config.format_level, config.parameters.forbid_standbys), (SERVED_LEVEL, 0));
}

#[test]
fn each_shard_of_a_new_cluster_has_storages_of_its_own() {
    let shards = ShardMap(vec![
        (Key::default(), Tag(1)),
        (Key::from("k"), Tag(2)),
        (Key::from_static(plinth_types::SYSTEM_SHARD), Tag::SYSTEM),
        (Key::from_static(plinth_types::SYSTEM_SHARD_END), Tag(3)),
    ]);
    let parameters = Parameters { replication: 2, config_team: 3, ..Parameters::default() };
    let member = |number: u32| StorageMember {
        store: StoreId(number.into()),
        service: service(&format!("storage-1@node-{number}")),
    };
    let wanted = u32::try_from(first_storages(&parameters, &shards)).unwrap();
    assert_eq!(wanted, 6);
    let stores = |storages: u32, is_rotated| {
        let storages: Vec<_> = (1..=storages).map(member).collect();
        let teams = first_teams(&parameters, &shards, &storages, is_rotated);
        let stores = |team: &StorageTeam<_>| team.members.iter().map(|m| m.store.0).collect();
        teams.iter().map(stores).collect::<Vec<Vec<u128>>>()
    };
    assert_eq!(stores(wanted, true), [vec![1, 2, 3], vec![1, 2], vec![3, 4], vec![5, 6]]);
    assert_eq!(stores(3, false), [vec![1, 2, 3], vec![1, 2], vec![1, 2], vec![1, 2]]);
    assert_eq!(stores(3, true), [vec![1, 2, 3], vec![1, 2], vec![3, 1], vec![2, 3]]);
    assert_eq!(first_storages(&parameters, &ShardMap::initial()), 3);
}

#[test]
fn the_first_epoch_has_defaults_and_copies_nothing() {
    let shards = ShardMap::initial();
    let members: Vec<_> = recorded().config.layout.storage_teams[0].members.clone();
    let parameters = Parameters { config_team: 2, ..Parameters::default() };
    let teams = first_teams(&parameters, &shards, &members, true);
    assert_eq!((teams[0].tag, teams[0].members.len()), (Tag::SYSTEM, 2));
    assert_eq!((teams[1].tag, teams[1].members.len()), (Tag(1), 3));
    let logs = vec![log(1, "log-1@node-1", "a", &[])];
    let recruits = Recruits { teams, ..recruits(logs) };
    let first = Versions {
        recovery: Version::ZERO,
        known_committed: Version::ZERO,
        first: Version(VERSION_GAP),
    };
    let plan = Plan::draw_up(&frame(), None, first, &[], recruits).unwrap();
    assert_eq!(plan.parameters(), &plan.recruits.parameters);
    assert_eq!(copies(&plan), [vec![]]);
    assert_eq!(plan.layout().logs[0].tags, [Tag(0), Tag(1)]);
}

proptest! {
    #[test]
    fn resolvers_cover_every_key_once(count in 1usize..=100) {
        let ranges = resolver_ranges(count, &ShardMap::initial());
        prop_assert_eq!(ranges.len(), count);
        prop_assert_eq!(&ranges[0].from, &Key::default());
        prop_assert_eq!(&ranges[count - 1].to, &None);
        prop_assert!(ranges.iter().all(|range| !range.is_empty()));
        prop_assert!(ranges.windows(2).all(|pair| pair[0].to.as_ref() == Some(&pair[1].from)));
    }

    /// Every tag gets as many logs as it should, never one twice, over as many zones as can be.
    #[test]
    fn tags_are_spread(
        zones in proptest::collection::vec(0u8..4, 1..7),
        holds in proptest::collection::vec(proptest::collection::btree_set(0u32..4, 0..4), 7),
        copies in 1usize..6,
        evens_out: bool,
    ) {
        let logs: Vec<LogRecruit> = zones
            .iter()
            .zip(&holds)
            .zip(1..)
            .map(|((zone, holds), store)| {
                let holds: Vec<u32> = holds.iter().copied().collect();
                log(store, "log-1@node-1", &format!("z{zone}"), &holds)
            })
            .collect();
        let tags: Vec<Tag> = (0..4).map(Tag).collect();
        let assigned = assign_tags(&logs, &tags, TagRules { copies, evens_out, ..TagRules::default() });
        let all_zones: BTreeSet<u8> = zones.iter().copied().collect();
        for tag in tags {
            let holders: Vec<usize> =
                (0..logs.len()).filter(|index| assigned[*index].contains(&tag)).collect();
            prop_assert_eq!(holders.len(), copies.min(logs.len()));
            let zones: BTreeSet<u8> = holders.iter().map(|index| zones[*index]).collect();
            prop_assert_eq!(zones.len(), holders.len().min(all_zones.len()));
        }
        prop_assert!(assigned.iter().all(|tags| tags.is_sorted_by(|a, b| a < b)));
    }
}

#[test]
fn a_drain_of_shards_is_paced_only_while_every_copy_is_available() {
    let logs = (1..=3).map(|n| log(n, &format!("log-1@node-{n}"), "a", &[0, 1])).collect();
    let survivors = [survivor(1, &[0, 1])];
    let plan = Plan::draw_up(&frame(), Some(&recorded()), versions(), &survivors, recruits(logs));
    let mut plan = plan.unwrap();
    let team = plan.layout().storage_teams[1].clone();
    let shards = ShardMap::of_users([("".into(), Tag(1)), ("m".into(), Tag(2))].into());
    let single = std::mem::replace(&mut plan.recorded.shards, shards);
    assert!(!plan.is_only_draining(&team, 3), "no node is draining");

    let node = plan.recorded.config.nodes.get_mut(&team.members[0].service.node).unwrap();
    node.standing = plinth_system_config::NodeState::Draining;
    assert!(plan.is_only_draining(&team, 3));
    assert!(!plan.is_only_draining(&team, 2), "a member is down");
    plan.recorded.shards = single;
    assert!(!plan.is_only_draining(&team, 3), "the cluster has one shard");
}
