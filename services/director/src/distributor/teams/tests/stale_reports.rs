//! A shard with one copy moves from storage 11 to storage 12 and back, while assignments arrive late.

use plinth_system_config::Move;

use super::*;

const SHARD: Tag = Tag(1);

impl Scene {
    pub(super) fn order_move(&mut self, from: &str, to: &str) {
        let (from, to) = (from.parse().unwrap(), to.parse().unwrap());
        let order = Move { tag: SHARD, from, to, reason: "by request".to_owned() };
        self.recorded.config.sharding.moves.push(order);
    }

    /// Lets a storage report this status under the assignment of the current configuration.
    fn assigned(&mut self, status: Status) {
        let config_version = Some(self.recorded.config.config_version);
        self.statuses.insert(status.store, Status { config_version, ..status });
    }

    fn state(&self) -> String {
        self.look(|view| listing::shards(view, None)).shards[0].state.clone()
    }
}

fn copying(store: u128) -> Status {
    let tags = vec![tag_status(0, None), tag_status(1, Some(CopyStatus::default()))];
    Status { tags, ..whole(store) }
}

/// Returns the scene right after the first move. Storage 11 has not heard that it has left.
fn moved_away() -> Scene {
    let mut scene = Scene::new();
    fewer_copies(&mut scene, 1, 3);
    scene.recorded.config.layout.storage_teams[1].members.truncate(1);
    scene.assigned(whole(11));
    scene.order_move("node-1", "node-2");
    scene.step();
    scene.assigned(whole(12));
    assert_eq!(scene.step(), "storage-1@node-2 has a whole copy");
    scene
}

#[test]
fn a_leftover_is_not_taken_for_the_new_copy() {
    let mut scene = moved_away();
    scene.order_move("node-2", "node-1");
    assert_eq!(scene.next(), None, "the storage must first hear that it has left");
    // The report does not mark the leftover.
    scene.assigned(whole(11));
    scene.step();
    assert_eq!(scene.team(1), (vec![12], vec![(11, Some(12))]));
    assert_eq!(scene.next(), None, "the report predates the join");
    scene.statuses.insert(StoreId(11), Status { config_version: None, ..whole(11) });
    assert_eq!(scene.next(), None, "the report's assignment is unknown");
    scene.assigned(copying(11));
    assert_eq!(scene.next(), None);
    scene.assigned(whole(11));
    assert_eq!(scene.step(), "storage-1@node-1 has a whole copy");
}

#[test]
fn data_that_is_lacking_in_a_former_team_is_no_reason_to_drop_a_storage() {
    let mut scene = moved_away();
    scene.statuses.get_mut(&StoreId(11)).unwrap().lacks.insert(SHARD);
    assert!(!scene.look(|view| view.lacks_data(StoreId(11))));
}

#[test]
fn the_source_is_not_swept_while_the_only_member_has_no_usable_copy() {
    let mut scene = moved_away();
    scene.assigned(Status { tags: vec![tag_status(0, None)], ..whole(13) });
    assert_eq!(scene.look(cleanup::unswept), [(StoreId(11), [Tag::SYSTEM].into())]);
    assert_eq!(scene.state(), "healthy");
    for status in [copying(12), Status { lacks: [SHARD].into(), ..whole(12) }] {
        scene.assigned(status);
        assert_eq!(scene.look(cleanup::unswept), []);
        assert_eq!(scene.state(), "unavailable");
        assert!(!scene.look(|view| view.has_whole_copy(SHARD)));
    }
}

#[test]
fn a_whole_newcomer_keeps_a_shard_from_being_abandoned() {
    let mut scene = moved_away();
    scene.order_move("node-2", "node-3");
    scene.step();
    scene.statuses.remove(&StoreId(12));
    for (status, has_copy) in [(copying(13), false), (whole(13), true)] {
        scene.assigned(status);
        assert_eq!(scene.look(|view| view.has_whole_copy(SHARD)), has_copy);
    }
}
