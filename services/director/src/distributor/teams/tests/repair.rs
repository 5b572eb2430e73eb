//! Replicas that failed the check, and replicas that are merely behind.

use plinth_api::check::DamageKind::{self, Differs, NoMajority, Unreadable};
use plinth_api::check::{CheckPass, ReplicaDamage};
use plinth_types::KeyRange;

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
        assert_eq!(scene.look(|view| view.leftovers()), []);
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
