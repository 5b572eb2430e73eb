//! The last row of the bootstrap table: too few storages have a configuration that can be read, and
//! what an operator may decide where the logs don't show which one is the newest.

use std::collections::BTreeSet;

use plinth_system_config::bootstrap::{
    Decision, Doubt, EPOCH_GAP, Held, Inputs, Keeper, Kept, Known, Manifest, Missing, NoOption,
    Obstacle, decide, recovery_option,
};
use plinth_system_config::{
    BootstrapSource, EpochStart, FORMAT_LEVEL, Parameters, Resumption, SERVED_LEVEL, ShardMap,
    encode_stored,
};
use plinth_types::{ConfigVersion, Epoch, ServiceKind, Tag, Version};

use crate::bootstrap_table::{
    With as _, config, coordinator, coordinators, corrupt, keeper, nobody_has_raft, running, stamp,
    valid,
};
use crate::samples::{GROUP, log_store, node, service, storage_store};

fn log_keeper(on: u32) -> Keeper {
    Keeper { service: service(ServiceKind::Log, on), store: log_store(on) }
}

/// Nobody has Raft, no storage's configuration can be read, and each log keeps this one.
fn only_logs(kept: &Known<Kept>) -> Inputs {
    (1..=3)
        .fold(nobody_has_raft(), |inputs, on| inputs.worker(on, corrupt()).log(on, 5, kept.clone()))
}

fn held(inputs: &mut Inputs, kind: ServiceKind, on: u32) -> &mut Held {
    let workers = &mut inputs.foremen.get_mut(&node(on)).unwrap().workers;
    let is_it = |manifest: &&mut Manifest| manifest.service.kind() == kind;
    workers.iter_mut().find(is_it).unwrap().held.as_mut().unwrap()
}

fn obstacle(inputs: &Inputs) -> Obstacle {
    match decide(inputs).decision {
        Decision::Unready { obstacle } => obstacle,
        other => panic!("{other:?}"),
    }
}

#[test]
fn row_6_the_logs_show_the_newest_configuration() {
    let inputs = only_logs(&valid(config(5, 9)));
    let outcome = decide(&inputs);
    let Decision::RebuildFromManifests { recorded, from, members, former, renounce, floor } =
        &outcome.decision
    else {
        panic!("{:?}", outcome.decision)
    };
    assert_eq!(recorded, &config(5, 9));
    assert_eq!(from, &Some(log_keeper(1)));
    assert_eq!((members, former), (&coordinators(), &BTreeSet::new()));
    assert!(renounce.is_empty());
    assert_eq!(floor.epoch, Epoch(5 + EPOCH_GAP));
    assert_eq!(outcome.rejected.len(), 3);
    let status = outcome.status().unwrap();
    assert_eq!((status.source, status.epoch), (BootstrapSource::Manifests, Epoch(5)));
    assert_eq!(status.storage, Some(service(ServiceKind::Log, 1)));
    // The operator has nothing to decide.
    assert_eq!(recovery_option(&inputs, 0), Err(NoOption::Decided));
}

#[test]
fn row_6_a_log_that_a_later_epoch_has_locked_shows_nothing() {
    let mut inputs = only_logs(&valid(config(5, 9)));
    held(&mut inputs, ServiceKind::Log, 2).epoch = Epoch(6);
    let lost = Obstacle::ConfigTeamLost { stamp: stamp(5, 9), valid: 0, members: 3 };
    assert_eq!(obstacle(&inputs), lost);
    let option = recovery_option(&inputs, 0).unwrap();
    assert_eq!(option.recorded, Some(config(5, 9)));
    assert_eq!(
        option.doubts,
        [
            Doubt::TeamLost { valid: 0, members: 3 },
            Doubt::LogUnproven(log_keeper(2)),
            Doubt::LaterEpoch { service: service(ServiceKind::Log, 2), epoch: Epoch(6) },
        ]
    );
    assert_eq!(option.floor.epoch, Epoch(6 + EPOCH_GAP));
}

#[test]
fn row_6_a_storage_that_was_told_of_a_later_epoch_contradicts_the_logs() {
    let mut inputs = only_logs(&valid(config(5, 9)));
    held(&mut inputs, ServiceKind::Storage, 3).epoch = Epoch(6);
    assert!(matches!(obstacle(&inputs), Obstacle::ConfigTeamLost { .. }));
}

#[test]
fn row_6_every_log_of_a_tag_is_needed() {
    for lost in 1..=3 {
        let whole = only_logs(&valid(config(5, 9)));

        // Its directory is gone.
        let mut inputs = whole.clone();
        inputs.workers.remove(&log_store(lost));
        let workers = &mut inputs.foremen.get_mut(&node(lost)).unwrap().workers;
        workers.retain(|manifest| manifest.store != log_store(lost));
        assert!(matches!(obstacle(&inputs), Obstacle::ConfigTeamLost { .. }));
        let option = recovery_option(&inputs, 0).unwrap();
        assert!(option.doubts.contains(&Doubt::LogUnproven(log_keeper(lost))));

        // What it keeps can't be read.
        let mut inputs = whole.clone();
        inputs.workers.get_mut(&log_store(lost)).unwrap().kept = corrupt();
        assert!(matches!(obstacle(&inputs), Obstacle::ConfigTeamLost { .. }));

        // It keeps it, but does not say which epoch locked it.
        let mut inputs = whole;
        let workers = &mut inputs.foremen.get_mut(&node(lost)).unwrap().workers;
        workers.iter_mut().for_each(|manifest| manifest.held = None);
        assert!(matches!(obstacle(&inputs), Obstacle::ConfigTeamLost { .. }));
    }
}

#[test]
fn row_6_logs_that_hold_one_tag_are_enough() {
    // The log of node 3 holds tag 1 alone, and is lost.
    let mut recorded = config(5, 9);
    let layout = &mut std::sync::Arc::make_mut(&mut recorded).config.layout;
    layout.logs[2].tags = vec![Tag(1)];
    let mut inputs = only_logs(&valid(recorded));
    inputs.workers.remove(&log_store(3));
    let workers = &mut inputs.foremen.get_mut(&node(3)).unwrap().workers;
    workers.retain(|manifest| manifest.store != log_store(3));
    assert!(matches!(decide(&inputs).decision, Decision::RebuildFromManifests { .. }));
}

#[test]
fn row_6_storages_that_may_still_have_it_are_waited_for() {
    let mut inputs = only_logs(&valid(config(5, 9)));
    inputs.workers.get_mut(&storage_store(1)).unwrap().kept = Known::Unknown;
    // Two of three can't be read, so the third one would change nothing.
    let decision = decide(&inputs).decision;
    assert!(matches!(decision, Decision::RebuildFromManifests { .. }), "{decision:?}");
    inputs.workers.get_mut(&storage_store(2)).unwrap().kept = Known::Unknown;
    let missing = [1, 2].map(|on| Missing::Worker(keeper(on))).to_vec();
    assert_eq!(decide(&inputs).decision, Decision::Wait { missing });
}

#[test]
fn row_6_a_log_that_may_still_show_it_is_waited_for() {
    let mut inputs = only_logs(&valid(config(5, 9)));
    inputs.workers.get_mut(&log_store(2)).unwrap().kept = Known::Unknown;
    let missing = vec![Missing::Worker(log_keeper(2))];
    assert_eq!(decide(&inputs).decision, Decision::Wait { missing });
    let option = recovery_option(&inputs, 0).unwrap();
    assert!(option.doubts.contains(&Doubt::Unheard(Missing::Worker(log_keeper(2)))));
    // With another one lost, it would show nothing any more.
    inputs.workers.get_mut(&log_store(3)).unwrap().kept = corrupt();
    assert!(matches!(obstacle(&inputs), Obstacle::ConfigTeamLost { .. }));
}

#[test]
fn row_6_nothing_readable_is_for_the_operator() {
    let mut inputs = only_logs(&corrupt());
    held(&mut inputs, ServiceKind::Log, 1).epoch = Epoch(6);
    for on in 1..=3 {
        let storage = held(&mut inputs, ServiceKind::Storage, on);
        (storage.epoch, storage.generation) = (Epoch(5), Epoch(5));
    }
    assert_eq!(obstacle(&inputs), Obstacle::NothingReadable { workers: 6 });
    let option = recovery_option(&inputs, 0).unwrap();
    assert_eq!(option.source, BootstrapSource::Manifests);
    assert_eq!(
        option.doubts,
        [Doubt::DefaultParameters, Doubt::UsersLost, Doubt::Uncounted(node(1))]
    );
    assert_eq!(option.members, coordinators());
    let recorded = option.recorded.unwrap();
    let config = &recorded.config;
    assert_eq!(
        config.parameters,
        Parameters { majority_commit: 0, ..Parameters::of_new_cluster() }
    );
    assert_eq!(config.stamp().epoch, Epoch(6));
    assert!(config.config_version > ConfigVersion(6));
    // The logs have taken up epoch 5, and are locked as logs of that one.
    assert_eq!(config.layout.epoch, Epoch(5));
    let logs: BTreeSet<_> = config.layout.logs.iter().map(|log| log.store).collect();
    assert_eq!(logs, (1..=3).map(log_store).collect());
    for team in &config.layout.storage_teams {
        let members: Vec<_> = team.members.iter().map(|member| member.store).collect();
        assert_eq!(members, [storage_store(1), storage_store(2), storage_store(3)]);
    }
    assert_eq!(recorded.shards, ShardMap::initial());
    assert_eq!(recorded.validate(), Ok(()));
    assert_eq!(option.floor.epoch, Epoch(6 + EPOCH_GAP));
}

#[test]
fn a_rebuilt_layout_takes_the_newest_logs_and_the_newest_rows() {
    let mut inputs = only_logs(&corrupt());
    held(&mut inputs, ServiceKind::Log, 3).generation = Epoch(4);
    let mut newer = ShardMap::initial();
    newer.0.insert(1, ("m".into(), Tag(1)));
    for (on, epoch, shards) in
        [(1, 4, ShardMap::initial()), (2, 5, newer.clone()), (3, 5, ShardMap(vec![]))]
    {
        let storage = held(&mut inputs, ServiceKind::Storage, on);
        (storage.generation, storage.shards) = (Epoch(epoch), Some(shards));
        storage.shards_version = Version(epoch * 100);
    }
    let option = recovery_option(&inputs, 0).unwrap();
    let recorded = option.recorded.unwrap();
    assert_eq!(recorded.shards, newer);
    assert_eq!(recorded.config.layout.logs.len(), 2);
    let (epoch, newest) = (Epoch(4), Epoch(5));
    let older = Doubt::OlderLog { log: log_keeper(3), epoch, newest };
    assert!(option.doubts.contains(&older), "{:?}", option.doubts);
    assert_eq!(option.doubts.len(), 5);
}

#[test]
fn the_rebuilt_shards_are_those_of_the_newest_system_shard() {
    let mut inputs = only_logs(&corrupt());
    let mut newer = ShardMap::initial();
    newer.0.insert(1, ("m".into(), Tag(1)));

    // The storage with the outdated rows is ahead in its other tag.
    for (on, version, shards_version, shards) in
        [(1, 900, 800, newer.clone()), (2, 1_000, 100, ShardMap::initial())]
    {
        let storage = held(&mut inputs, ServiceKind::Storage, on);
        (storage.version, storage.shards_version) = (Version(version), Version(shards_version));
        storage.shards = Some(shards);
    }

    assert_eq!(recovery_option(&inputs, 0).unwrap().recorded.unwrap().shards, newer);
}

#[test]
fn a_storage_that_has_left_a_team_returns_only_if_it_is_ahead_of_the_rest() {
    let config_team = |left: &[u32], versions: [u64; 3]| {
        let mut inputs = only_logs(&corrupt());
        for (on, version) in (1..).zip(versions) {
            let storage = held(&mut inputs, ServiceKind::Storage, on);
            storage.tag_versions.insert(Tag(0), Version(version));
            storage.released.extend(left.contains(&on).then_some(Tag(0)));
        }

        let layout = recovery_option(&inputs, 0).unwrap().recorded.unwrap().config.layout.clone();
        assert_eq!(layout.storage_teams[1].members.len(), 3, "nobody has left the other team");
        let is_member =
            |on: &u32| layout.config_team().iter().any(|it| it.store == storage_store(*on));
        (1..=3).filter(is_member).collect::<Vec<_>>()
    };

    assert_eq!(config_team(&[], [100, 200, 300]), [1, 2, 3]);
    assert_eq!(config_team(&[1, 2], [100, 300, 300]), [3]);
    assert_eq!(config_team(&[1, 2], [100, 300, 200]), [2, 3]);
    assert_eq!(config_team(&[1, 2, 3], [100, 200, 300]), [1, 2, 3]);
}

#[test]
fn a_rebuilt_configuration_keeps_the_format_level() {
    let rebuilt = |levels: [Option<u32>; 3]| {
        let mut inputs = only_logs(&corrupt());
        for (on, level) in (1..).zip(levels) {
            held(&mut inputs, ServiceKind::Storage, on).format_level = level;
        }
        let option = recovery_option(&inputs, 0).unwrap();
        let recorded = option.recorded.unwrap();
        encode_stored(&*recorded).unwrap();
        assert!(recorded.config.backups.is_role_unknown);
        recorded.config.clone()
    };
    for level in 1..=FORMAT_LEVEL {
        let config = rebuilt([Some(level - 1), Some(level), None]);
        assert_eq!((config.format_level, config.layout.majority), (level, level >= 20));
    }

    // Storages that have recorded no level are older than standbys.
    let mut config = rebuilt([None; 3]);
    config.migrate();
    assert_eq!((config.format_level, config.parameters.forbid_standbys), (SERVED_LEVEL, 1));
}

#[test]
fn a_rebuilt_layout_that_may_have_committed_on_a_majority_keeps_the_highest_end() {
    let rebuilt = |change: fn(&mut Inputs)| {
        let mut inputs = only_logs(&corrupt());
        for (on, end) in [(1, 900), (2, 1_200), (3, 1_100)] {
            held(&mut inputs, ServiceKind::Log, on).version = Version(end);
            held(&mut inputs, ServiceKind::Storage, on).format_level = Some(FORMAT_LEVEL);
        }
        change(&mut inputs);
        recovery_option(&inputs, 0).unwrap().recorded.unwrap().config.layout.clone()
    };

    let layout = rebuilt(|_| {});
    assert_eq!((layout.majority, layout.recovery_version), (true, Version(1_200)));

    // No recovery may go back behind a storage.
    let layout = rebuilt(|inputs| held(inputs, ServiceKind::Storage, 1).version = Version(1_300));
    assert_eq!(layout.recovery_version, Version(1_300));

    // The first node has a second log, which reaches further than its first.
    let layout = rebuilt(|inputs| {
        let mut second = inputs.foremen.get_mut(&node(2)).unwrap().workers.pop().unwrap();
        second.service = "log-2@node-1".parse().unwrap();
        inputs.foremen.get_mut(&node(1)).unwrap().workers.push(second);
    });
    let holders: BTreeSet<_> = layout.logs_of(Tag(1)).map(|log| log.store).collect();
    assert_eq!(holders, BTreeSet::from([log_store(2), log_store(3)]));
}

#[test]
fn only_a_founding_that_may_lose_commits_begins_an_era() {
    let era = |inputs: &Inputs| {
        let option = recovery_option(inputs, 0).unwrap();
        (option.resumption.is_some(), option.floor.version.era_start())
    };
    let lossy = (true, Version::ZERO.next_era());
    assert_eq!(era(&only_logs(&corrupt())), lossy);

    // Two coordinators are gone. The configuration is proven once a majority of its team responds.
    let mut inputs = nobody_has_raft().worker(1, valid(config(5, 9)));
    inputs.own = running(GROUP, 5, Some(config(5, 9)));
    inputs.peers.clear();
    assert_eq!(era(&inputs), lossy);
    assert_eq!(era(&inputs.worker(2, valid(config(5, 9)))), (false, Version::ZERO));
}

#[test]
fn a_rebuilt_configuration_resumes_by_the_newest_epoch_start() {
    const DAY_MS: u64 = 86_400_000;
    let resumption = |level| {
        let mut inputs = only_logs(&corrupt());
        for (on, version, day) in [(1, 1, 0), (2, 5_000_000_000_000, 90)] {
            let storage = held(&mut inputs, ServiceKind::Storage, on);
            storage.format_level = Some(level);
            storage.epoch_start =
                Some(EpochStart { version: Version(version), unix_ms: day * DAY_MS });
        }
        let option = recovery_option(&inputs, 100 * DAY_MS).unwrap();
        assert_eq!(option.resumption.map(Resumption::version), Some(option.floor.version));
        let kept = option.recorded.unwrap().config.versions.epoch_start;
        (option.resumption.unwrap(), kept.map(|start| start.unix_ms / DAY_MS))
    };
    assert_eq!(resumption(16), (Resumption::Floor(Version(7_100_000_000_000)), Some(90)));
}

#[test]
fn a_layout_that_lacks_a_tag_is_not_rebuilt() {
    let mut inputs = only_logs(&corrupt());
    for on in 1..=3 {
        held(&mut inputs, ServiceKind::Log, on).tags = vec![Tag(0)];
    }
    let Err(NoOption::NothingLeft(why)) = recovery_option(&inputs, 0) else { panic!() };
    assert!(why.contains("holds tag 1"), "{why}");

    let mut inputs = only_logs(&corrupt());
    for on in 1..=3 {
        held(&mut inputs, ServiceKind::Storage, on).tags = vec![Tag(0), Tag(1), Tag(2)];
        held(&mut inputs, ServiceKind::Log, on).tags = vec![Tag(0), Tag(1), Tag(2)];
    }
    let Err(NoOption::NothingLeft(why)) = recovery_option(&inputs, 0) else { panic!() };
    assert!(why.contains("which keys"), "{why}");
}

#[test]
fn workers_that_never_served_are_for_the_operator() {
    let inputs = nobody_has_raft().worker(1, Known::None).empty_node(2).empty_node(3);
    let unrecorded = Obstacle::UnrecordedWorkers(service(ServiceKind::Storage, 1));
    assert_eq!(obstacle(&inputs), unrecorded);

    let mut served = inputs.clone();
    held(&mut served, ServiceKind::Storage, 1).epoch = Epoch(3);
    assert_eq!(obstacle(&served), Obstacle::NothingReadable { workers: 1 });
    // A worker that does not say may have served.
    served.foremen.get_mut(&node(1)).unwrap().workers[0].held = None;
    assert_eq!(obstacle(&served), Obstacle::NothingReadable { workers: 1 });
    assert!(matches!(recovery_option(&served, 0), Err(NoOption::NothingLeft(_))));
}

#[test]
fn a_living_group_leaves_nothing_to_decide() {
    let alive = || running(GROUP, 5, Some(config(5, 9)));
    let inputs = nobody_has_raft().peer(2, alive()).peer(3, alive());
    assert_eq!(recovery_option(&inputs, 0), Err(NoOption::Alive(GROUP)));
}

/// Two machines of three are gone for good: nobody will ever say so, except the operator.
#[test]
fn coordinators_that_never_answer_again_are_left_out_by_the_operator() {
    let mut inputs = nobody_has_raft().worker(1, valid(config(5, 9)));
    inputs.own = running(GROUP, 5, Some(config(5, 9)));
    inputs.peers.clear();
    let option = recovery_option(&inputs, 0).unwrap();
    assert_eq!(option.recorded, Some(config(5, 9)));
    assert_eq!(option.members, BTreeSet::from([coordinator(1)]));
    assert_eq!(option.renounce, BTreeSet::from([GROUP]));
    for doubt in [
        Doubt::GivenUp(GROUP),
        Doubt::LeftOut(coordinator(2)),
        Doubt::LeftOut(coordinator(3)),
        Doubt::Unheard(Missing::Foreman(node(2))),
        Doubt::TeamLost { valid: 1, members: 3 },
        Doubt::LogUnproven(log_keeper(1)),
    ] {
        assert!(option.doubts.contains(&doubt), "{doubt:?} is not in {:?}", option.doubts);
        assert!(!doubt.to_string().is_empty());
    }
}

#[test]
fn a_cluster_is_begun_anew_only_where_everybody_has_nothing() {
    let mut inputs = nobody_has_raft().empty_node(1).empty_node(2).empty_node(3);
    inputs.foremen.get_mut(&node(2)).unwrap().cluster_id = Some(crate::samples::CLUSTER);
    assert!(matches!(obstacle(&inputs), Obstacle::NodeInUse { .. }));
    let option = recovery_option(&inputs, 0).unwrap();
    assert_eq!((option.recorded, option.source), (None, BootstrapSource::Default));
    // Nodes that were added since the cluster file was written may be down, with all the data.
    assert_eq!(option.doubts, [Doubt::Uncounted(node(2)), Doubt::BeginsAnew]);
    assert_eq!(option.floor.version, Version::ZERO.next_era());

    let mut silent = inputs.clone();
    silent.foremen.remove(&node(3));
    assert!(matches!(recovery_option(&silent, 0), Err(NoOption::NothingLeft(_))));
    let silent = inputs.peer(3, Known::Unknown);
    assert!(matches!(recovery_option(&silent, 0), Err(NoOption::NothingLeft(_))));
}

#[test]
fn a_plan_names_every_worker_that_its_rebuilt_layout_omits() {
    for kind in [ServiceKind::Log, ServiceKind::Storage] {
        for kept in [corrupt(), Known::None, Known::Unknown] {
            let (mut inputs, slow) = (only_logs(&corrupt()), service(kind, 2));
            let workers = &mut inputs.foremen.get_mut(&node(2)).unwrap().workers;
            let manifest = workers.iter_mut().find(|it| it.service == slow).unwrap();
            manifest.held = None;
            let store = manifest.store;
            inputs.workers.get_mut(&store).unwrap().kept = kept;

            let option = recovery_option(&inputs, 0).unwrap();
            assert!(!option.recorded.unwrap().config.layout.names_store(store));
            let risks = option.doubts.iter().map(ToString::to_string);
            let mentions = risks.filter(|risk| risk.starts_with(&slow.to_string()));
            assert_eq!(mentions.count(), 1, "{:?}", option.doubts);
        }
    }
}
