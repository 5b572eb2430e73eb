//! The only copy of a shard, on storage 11, is replaced by one on storage 12.

use plinth_system_config::NodeState;
use plinth_types::{VERSION_GAP, VERSIONS_PER_SECOND};

use super::*;

/// The version at which the new copy was taken.
const COPIED: Version = Version(2 * VERSION_GAP + 7 * VERSIONS_PER_SECOND);

fn replacement(is_drain: bool) -> Scene {
    let mut scene = Scene::new();
    fewer_copies(&mut scene, 1, 3);
    let team = &mut scene.recorded.config.layout.storage_teams[1];
    team.members.truncate(1);
    let (store, service) = (StoreId(12), service("storage-1@node-2"));
    team.joining.push(JoiningMember { store, service, replaces: Some(StoreId(11)) });
    if is_drain {
        let node = scene.recorded.config.nodes.get_mut(&"node-1".parse::<NodeId>().unwrap());
        node.unwrap().standing = NodeState::Draining;
    } else {
        scene.order_move("node-1", "node-2");
    }
    scene
}

impl Scene {
    /// Sets the time since the copy, in which there were this many recoveries.
    fn age(&mut self, seconds: u64, recoveries: u64) {
        let first_version = COPIED.plus(recoveries * VERSION_GAP);
        self.recorded.config.layout.first_version = first_version;
        let version = first_version.plus(seconds * VERSIONS_PER_SECOND);
        for (store, history) in [(11, Version::ZERO), (12, COPIED)] {
            let tags =
                vec![tag_status(0, None), TagStatus { version, history, ..tag_status(1, None) }];
            self.statuses.insert(StoreId(store), Status { tags, ..whole(store) });
        }
    }

    fn completes(&self) -> bool {
        matches!(self.next(), Some(Step::Change(Change::Complete { .. })))
    }
}

#[test]
fn moves_and_drains_wait_a_minute_however_many_recoveries_there_are() {
    for is_drain in [false, true] {
        let mut scene = replacement(is_drain);
        for recoveries in 0..3 {
            for (seconds, completes) in [(1, false), (59, false), (60, true), (110, true)] {
                scene.age(seconds, recoveries);
                assert_eq!(scene.completes(), completes, "{seconds} s, {recoveries} recoveries");
            }
        }
    }
}

#[test]
fn a_missed_response_of_the_source_does_not_end_the_wait() {
    let mut scene = replacement(false);
    scene.age(1, 1);
    scene.statuses.remove(&StoreId(11));
    for (seconds, completes) in [(1, false), (5, true)] {
        scene.gone.insert(StoreId(11), Duration::from_secs(seconds));
        assert_eq!(scene.completes(), completes);
    }
}

#[test]
fn a_copy_with_as_much_history_as_its_source_does_not_wait() {
    let mut scene = replacement(false);
    scene.age(1, 0);
    scene.statuses.get_mut(&StoreId(11)).unwrap().tags[1].history = COPIED;
    assert!(scene.completes());
}

#[test]
fn a_move_waits_while_history_is_copied_unless_its_source_is_gone() {
    let mut scene = replacement(false);
    scene.age(110, 0);
    scene.statuses.get_mut(&StoreId(12)).unwrap().tags[1].is_copying_history = true;
    assert!(!scene.completes());
    scene.statuses.remove(&StoreId(11));
    scene.gone.insert(StoreId(11), Duration::from_secs(5));
    assert!(scene.completes());
}

#[test]
fn fewer_copies_keep_the_one_with_the_longest_history() {
    let mut scene = Scene::new();
    fewer_copies(&mut scene, 1, 3);
    for store in [11, 12] {
        let tags = vec![tag_status(0, None), TagStatus { history: COPIED, ..tag_status(1, None) }];
        scene.statuses.insert(StoreId(store), Status { tags, ..whole(store) });
    }
    scene.step();
    scene.step();
    assert_eq!(scene.team(1).0, [13]);
}
