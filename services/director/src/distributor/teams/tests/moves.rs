//! An ordered move outlasts transient trouble, and is withdrawn after lasting trouble.

use tokio::time::Instant;

use super::*;

/// A move of shard 1 from node 1 to the empty node 4, with the time that passes.
struct OrderedMove {
    scene: Scene,
    tracker: MoveTracker,
    now: Instant,
}

impl OrderedMove {
    fn new() -> OrderedMove {
        let mut scene = Scene::new();
        scene.order_move("node-1", "node-4");
        OrderedMove { scene, tracker: MoveTracker::default(), now: Instant::now() }
    }

    /// Observes the scene after so many seconds, and returns the next step.
    fn after(&mut self, seconds: u64) -> Option<Step> {
        self.now += Duration::from_secs(seconds);
        self.scene.blocked = self.scene.look(|view| self.tracker.note(view, self.now));
        self.scene.next()
    }
}

fn destination() -> NodeId {
    "node-4".parse().unwrap()
}

fn has_order(scene: &Scene) -> bool {
    !scene.recorded.config.sharding.moves.is_empty()
}

#[test]
fn an_order_waits_for_its_destination_until_that_counts_as_lost() {
    let troubles: [fn(&mut Scene); 3] = [
        |scene| scene.reports.truncate(3),
        |scene| scene.reports[3].settled = false,
        |scene| scene.unable = [destination()].into(),
    ];
    for trouble in troubles {
        let mut ordered = OrderedMove::new();
        trouble(&mut ordered.scene);
        assert_eq!((ordered.after(100), ordered.after(29)), (None, None));

        ordered.scene.reports = Scene::new().reports;
        ordered.scene.unable.clear();
        assert_eq!(ordered.after(100), Some(Step::Make(service("storage-1@node-4"))));

        // The earlier trouble still counts, but the time in between does not.
        trouble(&mut ordered.scene);
        assert_eq!(ordered.after(100), None);
        assert!(ordered.after(1).is_some());
        let withdrawal = "shard 1 stays: node-4 has been unable to receive it for 30 s";
        assert_eq!(ordered.scene.step(), withdrawal);
        assert!(!has_order(&ordered.scene));
    }
}

#[test]
fn an_order_is_withdrawn_at_once_if_a_copy_to_its_destination_has_failed() {
    let mut scene = OrderedMove::new().scene;
    scene.unfit.insert(destination());
    assert_eq!(scene.step(), "shard 1 stays: node-4 has recently failed to finish a copy");
}

/// Returns the scene while storage 21 on node 4 copies the shard.
fn copying() -> Scene {
    let mut scene = OrderedMove::new().scene;
    scene.made(blank(21));
    scene.step();
    scene.made(Status { tags: vec![tag_status(1, Some(CopyStatus::default()))], ..whole(21) });
    assert_eq!(scene.next(), None);
    scene
}

#[test]
fn an_order_outlasts_the_repair_of_another_shard_but_not_of_its_own() {
    for (replication, config_team, is_kept) in [(3, 4, true), (4, 3, false)] {
        let mut scene = copying();
        fewer_copies(&mut scene, replication, config_team);
        let Some(Step::Change(change)) = scene.next() else { panic!("the copy continues") };
        assert!(change.describe().ends_with("a missing copy comes first"), "{change:?}");

        scene.recorded = change.apply(&scene.recorded, &BTreeMap::new());
        assert_eq!(has_order(&scene), is_kept);
    }
}

#[test]
fn an_order_ends_with_its_own_failed_copy_but_not_with_another() {
    for (to, is_kept) in [("node-4", false), ("node-5", true)] {
        let mut scene = copying();
        scene.recorded.config.sharding.moves[0].to = to.parse().unwrap();
        scene.stalled.insert(StoreId(21), Duration::from_secs(30));
        let Some(Step::Change(change)) = scene.next() else { panic!("the copy continues") };

        scene.recorded = change.apply(&scene.recorded, &BTreeMap::new());
        assert_eq!((scene.team(1).1, has_order(&scene)), (vec![], is_kept));
    }
}
