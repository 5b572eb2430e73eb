//! A newcomer that answers and makes no progress.

use super::*;
use tokio::time::Instant;

/// A newcomer on the fourth node, in the place of the lost member on the third.
struct Copy {
    scene: Scene,
    tracker: CopyTracker,
    now: Instant,
}

impl Copy {
    fn begin() -> Copy {
        let mut scene = Scene::new();
        scene.lose();
        scene.made(blank(21));
        scene.step();
        let mut copy = Copy { scene, tracker: CopyTracker::default(), now: Instant::now() };
        copy.see(0, blank(21));
        copy
    }

    /// So many seconds later the newcomer answers this.
    fn see(&mut self, later: u64, status: Status) {
        self.scene.made(status);
        self.look(later);
    }

    fn look(&mut self, later: u64) {
        self.now += Duration::from_secs(later);
        let (tracker, now) = (&mut self.tracker, self.now);
        self.scene.stalled = self.scene.look(|view| tracker.note_progress(view, now));
        self.scene.unfit = tracker.unfit(now);
    }

    /// Takes the next step, as the director does.
    fn step(&mut self) -> String {
        let Some(Step::Change(change)) = self.scene.next() else { panic!("no change is due") };
        let (tracker, now) = (&mut self.tracker, self.now);
        self.scene.look(|view| tracker.note_change(view, &change, now));
        self.scene.step()
    }

    fn stalled(&self) -> u64 {
        self.scene.stalled[&StoreId(21)].as_secs()
    }
}

/// One tag is whole, of the other one so many keys have come.
fn keys(keys: u64) -> Status {
    let copying = Some(CopyStatus { keys, ..CopyStatus::default() });
    Status { tags: vec![tag_status(0, None), tag_status(1, copying)], ..whole(21) }
}

/// Everything has come, and the logs are followed to here.
fn catching_up(durable: u64) -> Status {
    let copying = Some(CopyStatus { keys: 9, catching_up: true, ..CopyStatus::default() });
    let behind = TagStatus { durable: Version(durable), ..tag_status(1, copying) };
    Status { tags: vec![tag_status(0, None), behind], ..whole(21) }
}

#[test]
fn a_newcomer_that_answers_and_makes_no_progress_is_given_up_and_its_node_passed_over() {
    let mut copy = Copy::begin();
    copy.see(1, keys(5));
    copy.see(29, keys(5));
    assert_eq!(copy.scene.next(), None);
    copy.see(1, keys(5));
    let given_up = "storage-1@node-4 no longer joins: its copy has made no progress for 30 s";
    assert_eq!(copy.step(), given_up);
    assert_eq!(copy.scene.team(1), (vec![11, 12, 13], vec![]));
    // It would be the best place again, also with a blank storage that it has.
    copy.scene.reports.push(report("node-5", vec![]));
    let elsewhere = Some(Step::Make(service("storage-1@node-5")));
    copy.see(60, keys(5));
    assert_eq!(copy.scene.next(), elsewhere);
    copy.see(60, blank(22));
    assert_eq!(copy.scene.next(), elsewhere);
    // Somebody may have made room.
    copy.look(600);
    assert!(copy.step().starts_with("storage-1@node-4 joins"));
}

#[test]
fn a_copy_that_advances_is_never_given_up_however_slow_it_is() {
    let mut copy = Copy::begin();
    let steps = (1..9).map(keys).chain((1..9).map(catching_up));
    for status in steps {
        copy.see(29, status);
        assert_eq!((copy.stalled(), copy.scene.next()), (0, None));
    }
    // It has everything, and only has to be confirmed.
    for _ in 0..3 {
        copy.see(100, whole(21));
        assert_eq!(copy.stalled(), 0);
    }
}

#[test]
fn a_newcomer_that_ends_again_and_again_stands_still() {
    let mut copy = Copy::begin();
    copy.see(1, keys(5));
    for _ in 0..3 {
        copy.scene.statuses.remove(&StoreId(21));
        copy.look(5);
        copy.see(5, keys(5));
    }
    assert_eq!(copy.stalled(), 30);
}

#[test]
fn nobody_is_given_up_while_there_is_nobody_to_copy_from() {
    let mut copy = Copy::begin();
    copy.see(1, keys(5));
    for store in [11, 12] {
        copy.scene.statuses.remove(&StoreId(store));
    }
    copy.look(100);
    assert_eq!(copy.stalled(), 0);
    copy.scene.statuses.insert(StoreId(11), whole(11));
    copy.look(10);
    assert_eq!(copy.stalled(), 10);
}

#[test]
fn a_large_copy_may_pause_for_longer() {
    let mut copy = Copy::begin();
    let copying = Some(CopyStatus { bytes: 2_500_000_000, ..CopyStatus::default() });
    copy.see(1, Status { tags: vec![tag_status(0, None), tag_status(1, copying)], ..whole(21) });
    copy.look(249);
    assert_eq!(copy.scene.next(), None);
    copy.look(1);
    assert!(copy.step().ends_with("its copy has made no progress for 250 s"));
}

#[test]
fn a_copy_that_the_writes_outrun_is_given_up_unless_no_member_is_good() {
    let (mut copy, limit) = (Copy::begin(), Parameters::default().max_log_backlog_bytes);
    let is_outrun = |copy: &mut Copy, status: Status, limits: u64| {
        copy.see(1, status);
        let backlogs = BTreeMap::from([((StoreId(21), Tag(1)), limits * limit)]);
        copy.scene.outrun = copy.scene.look(|view| copy.tracker.note_backlogs(view, &backlogs));
        !copy.scene.outrun.is_empty()
    };

    // The backlog grows while the rows are copied. Afterwards it counts from its lowest point.
    assert!(!is_outrun(&mut copy, keys(1), 0) && !is_outrun(&mut copy, keys(2), 10));
    for (durable, limits) in [(1, 10), (2, 8), (3, 12)] {
        assert!(!is_outrun(&mut copy, catching_up(durable), limits));
    }
    copy.scene.backlogs = [11, 12].map(|store| (StoreId(store), u64::MAX)).into();
    assert!(!is_outrun(&mut copy, catching_up(4), 13));
    copy.scene.backlogs.clear();
    assert!(is_outrun(&mut copy, catching_up(5), 13));

    assert!(copy.step().ends_with("it applies commits more slowly than they arrive"));
    copy.see(1, blank(22));
    assert_eq!(copy.scene.next(), None);
}
