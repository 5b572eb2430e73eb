//! Replicas that failed the check, and replicas that are merely behind.

use plinth_api::check::DamageKind::{self, Differs, NoMajority, Unreadable};
use plinth_api::check::{CheckPass, ReplicaDamage};
use plinth_types::{Key, KeyRange};

use super::*;

/// Three nodes, after a pass that found this damage and verified the other replicas.
fn checked(found: &[(u128, DamageKind)]) -> Scene {
    let mut scene = Scene::new();
    scene.reports.truncate(3);
    let mut pass = CheckPass { verified: (11..=13).map(StoreId).collect(), ..CheckPass::default() };
    for &(number, kind) in found {
        let (store, service) =
            (StoreId(number), service(&format!("storage-1@node-{}", number - 10)));
        pass.verified.remove(&store);
        pass.damaged.push(ReplicaDamage {
            service,
            store,
            tag: Tag(1),
            kind,
            range: KeyRange::all(),
        });
    }
    scene.check = CheckStatus { running: None, damaged: pass.damaged.clone(), last: Some(pass) };
    scene
}

#[test]
fn damaged_replicas_are_rebuilt_one_at_a_time_on_their_own_node() {
    for found in [
        &[(13, Differs)][..],
        &[(13, Unreadable), (12, Unreadable)],
        &[(12, Unreadable), (13, Differs)],
    ] {
        let mut scene = checked(found);
        assert!(scene.step().starts_with("storage-1@node-3 is dropped: the replica check"));
        assert_eq!(scene.next(), Some(Step::Make(service("storage-2@node-3"))));
        assert_eq!(scene.look(cleanup::leftovers), []);
    }
}

#[test]
fn nothing_is_dropped_without_a_verified_source() {
    assert_eq!(checked(&[(11, NoMajority), (12, NoMajority)]).next(), None);
    assert_eq!(checked(&[(11, Differs), (12, Differs)]).next(), None);
    assert_eq!(checked(&[(11, Unreadable), (12, Unreadable), (13, Unreadable)]).next(), None);
    let mut unfinished = checked(&[(13, Differs)]);
    unfinished.check.running = unfinished.check.last.take();
    assert_eq!(unfinished.next(), None);
}

/// Adds damage outside the rows of some members.
fn damage_history(scene: &mut Scene, stores: &[u128], is_in_pass: bool) {
    for &number in stores {
        let service = service(&format!("storage-1@node-{}", number - 10));
        let damage = ReplicaDamage::of_store(service, StoreId(number), Tag(1));
        scene.check.last.as_mut().unwrap().damaged.extend(is_in_pass.then(|| damage.clone()));
        scene.check.damaged.push(damage);
    }
}

#[test]
fn a_member_with_damage_only_in_its_history_is_rebuilt_last_and_serves_as_a_source() {
    let mut scene = checked(&[]);
    damage_history(&mut scene, &[11, 12, 13], true);
    assert!(scene.step().starts_with("storage-1@node-1 is dropped"));
    assert_eq!(scene.next(), Some(Step::Make(service("storage-2@node-1"))));

    let mut scene = checked(&[(13, Unreadable)]);
    damage_history(&mut scene, &[11, 12], true);
    scene.check.last.as_mut().unwrap().damaged.reverse();
    assert!(scene.step().starts_with("storage-1@node-3 is dropped"));

    let mut scene = checked(&[(13, Unreadable)]);
    damage_history(&mut scene, &[11, 12], false);
    assert_eq!(scene.next(), None);
}

#[test]
fn a_replica_with_several_shards_is_rebuilt_in_a_new_directory() {
    let mut scene = checked(&[(13, Unreadable)]);
    scene.recorded.config.sharding.splits = ["g", "p"].map(Key::from).into_iter().collect();
    scene.recorded.reshape();
    let config = &mut scene.recorded.config;
    config.layout.storage_teams.retain(|team| !config.sharding.is_retired(team.tag));
    scene.recorded.prune_sharding();
    let tags: Vec<_> =
        scene.recorded.current_teams().map(|it| tag_status(it.tag.0, None)).collect();
    scene.statuses.values_mut().for_each(|status| status.tags.clone_from(&tags));

    let Some(Step::Change(drop @ Change::Drop { .. })) = scene.next() else { panic!("no drop") };
    scene.recorded = drop.apply(&scene.recorded, &BTreeMap::new());
    scene.check.damaged.clear();

    // The old storage still runs. Without a sweep it never becomes blank, so it is not recruited again.
    assert!(!scene.recorded.config.layout.names_store(StoreId(13)));
    assert_eq!(scene.look(cleanup::unswept), []);
    assert_eq!(scene.next(), Some(Step::Make(service("storage-2@node-3"))));
}

#[test]
fn the_last_good_copy_is_not_dropped_for_its_backlog_or_as_surplus() {
    let mut scene = checked(&[(11, Differs), (12, Differs)]);
    scene.backlogs.insert(StoreId(13), u64::MAX);
    assert_eq!(scene.next(), None);
    scene.backlogs.clear();
    fewer_copies(&mut scene, 1, 3);
    scene.step();
    scene.step();
    assert_eq!(scene.team(1).0, [13]);
}

#[test]
fn a_busy_member_keeps_its_place_up_to_four_times_the_backlog_limit() {
    let limit = Parameters::default().max_log_backlog_bytes;
    let mut scene = Scene::new();
    scene.busy.insert(StoreId(13));
    scene.backlogs.insert(StoreId(13), 4 * limit);
    assert_eq!(scene.next(), None);
    scene.backlogs.insert(StoreId(13), 4 * limit + 1);
    assert!(scene.step().starts_with("storage-1@node-3 is dropped"));
}
