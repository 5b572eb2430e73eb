//! A node stays away, and the others have little space or no place for its copies.

use plinth_api::common::DiskSpace;

use super::*;

const GIB: u64 = 1 << 30;
const ABSENT: StoreId = StoreId(13);

fn id(number: u32) -> NodeId {
    format!("node-{number}").parse().unwrap()
}

/// Returns a disk of 10 GiB, whose reserve is 1 GiB.
fn disk(free_bytes: u64) -> DiskSpace {
    DiskSpace { free_bytes, total_bytes: 10 * GIB }
}

/// Returns three nodes whose disks are 60 % full, of which the third has been away for `storage_lost_ms`.
fn two_of_three() -> Scene {
    let mut scene = Scene::new();
    scene.reports.truncate(3);
    scene.lose();
    scene.sizes.shards.insert(Tag(1), ShardSize { bytes: 6 * GIB, ..ShardSize::default() });
    scene.sizes.disks = [1, 2].map(|node| (id(node), disk(4 * GIB))).into();
    scene
}

#[test]
fn copies_wait_if_every_running_node_has_one() {
    let mut scene = two_of_three();
    scene.sizes = Sizes::default();
    assert_eq!(scene.next(), None);
    let waiting = "new copies of tag 1 wait for a node that has none".to_owned();
    assert!(scene.look(degraded).contains(&waiting), "{:?}", scene.look(degraded));

    scene.come_back();
    assert_eq!(scene.next(), None);
    assert_eq!(scene.look(degraded), [""; 0]);
}

#[test]
fn absent_member_keeps_only_the_configuration_once_its_backlog_threatens_a_disk() {
    let mut scene = two_of_three();
    scene.backlogs.insert(ABSENT, GIB / 2);
    scene.busy.insert(ABSENT);
    let log = scene.recorded.config.layout.logs[0].service.clone();
    scene.sizes.log_disks.insert(log.clone(), disk(GIB + GIB / 2));
    assert_eq!(scene.next(), None);

    scene.sizes.log_disks.insert(log, disk(GIB + GIB / 2 - 1));
    assert!(scene.step().ends_with("it keeps the configuration"));
    assert_eq!((scene.team(0).0, scene.team(1).0), (vec![11, 12, 13], vec![11, 12]));

    // The configuration's own backlog is bounded too, but only by the parameter.
    assert_eq!(scene.next(), None);
    scene.busy.clear();
    scene.backlogs.insert(ABSENT, GIB + 1);
    scene.step();
    assert_eq!(scene.team(0).0, [11, 12]);
}

#[test]
fn small_backlog_is_dropped_only_if_that_keeps_a_disk_above_its_reserve() {
    const MIB: u64 = 1 << 20;
    for (free_bytes, is_dropped) in [(GIB - MIB, true), (GIB - 100 * MIB, false)] {
        let mut scene = two_of_three();
        scene.backlogs.insert(ABSENT, 2 * MIB);
        let log = scene.recorded.config.layout.logs[0].service.clone();
        scene.sizes.log_disks.insert(log, disk(free_bytes));
        assert_eq!(scene.next().is_some(), is_dropped, "{free_bytes}");
    }
}

#[test]
fn many_small_batches_are_not_kept_for_an_absent_member() {
    let mut scene = two_of_three();
    scene.batches.insert(ABSENT, 1 << 20);
    assert_eq!(scene.next(), None);
    scene.batches.insert(ABSENT, (1 << 20) + 1);
    assert!(scene.step().ends_with("it keeps the configuration"));
}

#[test]
fn responding_member_is_dropped_for_a_nearly_full_disk_only_if_it_alone_is_stuck() {
    let mut scene = Scene::new();
    scene.backlogs.insert(ABSENT, GIB / 2);
    let log = scene.recorded.config.layout.logs[0].service.clone();
    scene.sizes.log_disks.insert(log, disk(GIB));
    assert_eq!(scene.next(), None);

    scene.stuck.extend([11, 12, 13].map(|store| (StoreId(store), Tag(1))));
    assert_eq!(scene.next(), None);

    // The logs' disks are measured only while the teams are unsettled.
    assert!(!scene.look(is_unsettled));
    scene.stuck.retain(|(store, _)| *store == ABSENT);
    assert!(scene.look(is_unsettled));
    scene.step();
    assert_eq!(scene.team(1).0, [11, 12]);
}

#[test]
fn returning_node_deletes_its_stale_copy_only_if_the_new_one_needs_the_space() {
    let mut scene = two_of_three();
    scene.backlogs.insert(ABSENT, GIB + 1);
    scene.step();
    scene.backlogs.clear();

    // It returns as another node fails.
    scene.come_back();
    scene.statuses.get_mut(&ABSENT).unwrap().released.insert(Tag(1));
    scene.reports.remove(0);
    scene.statuses.remove(&StoreId(11));
    scene.sizes.disks.insert(id(3), disk(4 * GIB));
    assert_eq!(scene.next(), None);
    assert_eq!(scene.look(cleanup::unswept), [(ABSENT, BTreeSet::from([Tag::SYSTEM]))]);

    // Without a good copy, the stale one is the last resort.
    let good = scene.statuses.remove(&StoreId(12)).unwrap();
    assert_eq!(scene.look(cleanup::unswept), []);
    scene.statuses.insert(StoreId(12), good);

    scene.sizes.disks.insert(id(3), disk(7 * GIB));
    assert_eq!(scene.look(cleanup::unswept), []);
    assert_eq!(scene.step(), "storage-1@node-3 joins the team of tag 1: there are too few copies");
}

#[test]
fn repair_waits_for_space_but_the_configuration_does_not() {
    let mut scene = two_of_three();
    scene.made(blank(21));
    scene.sizes.disks.insert(id(4), disk(7 * GIB - 1));
    assert!(scene.step().starts_with("storage-1@node-4 joins the team of tag 0: "));
    assert_eq!(scene.next(), None);
    assert!(scene.look(degraded).iter().any(|it| it.contains("6443 MB of free space")));
}

#[test]
fn compressed_data_needs_no_more_space_than_its_source_uses() {
    let mut scene = two_of_three();
    scene.sizes.shards.insert(Tag(1), ShardSize { bytes: 50 * GIB, ..ShardSize::default() });
    scene.sizes.stored.insert(StoreId(11), 6 * GIB);
    scene.made(blank(21));
    scene.sizes.disks.insert(id(4), disk(7 * GIB));
    assert!(scene.step().starts_with("storage-1@node-4 joins the team of tag 0, 1: "));
}

#[test]
fn copy_is_given_up_before_it_fills_its_disk() {
    let mut scene = two_of_three();
    scene.made(blank(21));
    scene.step();
    let tags = vec![tag_status(0, None), tag_status(1, Some(CopyStatus::default()))];
    scene.made(Status { tags, ..whole(21) });
    scene.sizes.disks.insert(id(4), disk(GIB + 1));
    assert_eq!(scene.next(), None);

    scene.sizes.disks.insert(id(4), disk(GIB));
    assert!(scene.step().ends_with("no longer joins: its disk is too small for the copy"));
    assert_eq!(scene.look(cleanup::leftovers), [(StoreId(21), service("storage-1@node-4"))]);
}

#[test]
fn member_with_a_damaged_directory_makes_way_if_its_replacement_does_not_fit() {
    let mut scene = two_of_three();
    scene.reports.push(report("node-3", vec![storage(2, 33)]));
    scene.statuses.insert(StoreId(33), blank(33));
    scene.sizes.disks.insert(id(3), disk(4 * GIB));

    assert!(scene.step().starts_with("storage-1@node-3 is dropped: it has lost its directory"));
    assert!(scene.step().starts_with("storage-2@node-3 joins the team of tag 0: "));
}

#[test]
fn absent_member_does_not_hold_up_the_rebuild_of_another() {
    let mut scene = Scene::new();
    scene.recorded.config.parameters.config_team = 5;
    for number in [4, 5] {
        let member = StorageMember {
            store: StoreId(10 + number),
            service: service(&format!("storage-1@node-{number}")),
        };
        scene.recorded.config.layout.storage_teams[0].members.push(member);
    }
    scene.made(whole(14));
    scene.lose();

    // The fifth node has a new disk.
    scene.reports.push(report("node-5", vec![]));
    scene.gone.insert(StoreId(15), Duration::ZERO);
    assert!(scene.step().starts_with("storage-1@node-4 joins the team of tag 1: "));
    let tags = vec![tag_status(0, None), tag_status(1, Some(CopyStatus::default()))];
    scene.made(Status { tags, ..whole(14) });
    assert_eq!(scene.next(), Some(Step::Make(service("storage-2@node-5"))));
}

#[test]
fn node_that_announced_its_stop_has_time_to_reboot() {
    let mut scene = Scene::new();
    scene.lose();
    scene.expired.push(NodeReport { stopping: true, ..report("node-3", vec![]) });
    scene.gone.insert(ABSENT, Duration::from_secs(599));
    assert_eq!(scene.next(), None);

    // A second failure ends the wait.
    scene.gone.insert(StoreId(12), Duration::ZERO);
    assert!(scene.look(|view| view.is_lost(ABSENT)));
    scene.gone.remove(&StoreId(12));

    scene.gone.insert(ABSENT, Duration::from_secs(600));
    assert_eq!(scene.next(), Some(Step::Make(service("storage-1@node-4"))));
}

/// Release 0.4.0 replaced the absent member on a node that had a copy already.
#[test]
fn two_copies_on_one_node_are_corrected() {
    for is_one_zone in [false, true] {
        let mut scene = two_of_three();
        scene.gone.clear();
        scene.reports[0].workers.push(storage(2, 21));
        scene.statuses.insert(StoreId(21), whole(21));
        for team in &mut scene.recorded.config.layout.storage_teams {
            team.members[2] =
                StorageMember { store: StoreId(21), service: service("storage-2@node-1") };
        }

        // The data's space is freed at once, but the config team keeps its three votes.
        assert!(scene.step().starts_with("storage-2@node-1 leaves the team of tag 1"));
        assert_eq!(scene.look(cleanup::unswept), [(StoreId(21), BTreeSet::from([Tag::SYSTEM]))]);
        assert_eq!(scene.next(), None);

        scene.made(blank(22));
        for report in scene.reports.iter_mut().filter(|_| is_one_zone) {
            report.zone = "rack".parse().unwrap();
        }
        assert!(scene.step().starts_with("storage-1@node-4 joins the team of tag 1, 0: "));
        scene.made(whole(22));
        scene.step();
        assert_eq!((scene.team(0).0, scene.team(1).0), (vec![11, 12, 22], vec![11, 12, 22]));
        assert_eq!(scene.next(), None);
    }
}
