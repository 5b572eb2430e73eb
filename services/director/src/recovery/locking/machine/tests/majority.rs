//! Locking the logs of a layout that committed on a majority.

use plinth_system_config::LogEntry;

use super::*;
use crate::recovery::locking::Locked;
use crate::samples::service;

/// Returns a layout with the majority. Log n has directory n, and the n-th list of tags.
fn layout_of(tags: &[&[u32]]) -> Recorded {
    let logs = (1_u128..).zip(tags).map(|(store, tags)| LogEntry {
        store: StoreId(store),
        service: service(&format!("log-1@node-{store}")),
        tags: tags.iter().copied().map(Tag).collect(),
    });

    let mut recorded = recorded();
    recorded.config.layout.logs = logs.collect();
    recorded.config.layout.majority = true;
    recorded
}

/// Returns a layout with the majority, whose logs all hold every tag.
fn with_logs(count: usize) -> Recorded {
    let tags: &[u32] = &[0, 1];
    layout_of(&vec![tags; count])
}

fn lock(set: &mut LockSet<'_>, answer: LockAnswer) {
    set.answered(answer.store, pid("node-1", 1), answer);
}

fn version(set: &LockSet<'_>) -> u64 {
    recovery_version(true, &set.locked()).unwrap().0
}

fn lacking(set: &mut LockSet<'_>) -> String {
    match set.judge(START) {
        Verdict::NotEnough { lacking } => lacking,
        other => panic!("the locks are enough: {other:?}"),
    }
}

#[test]
fn all_but_a_minority_must_be_locked() {
    for (logs, needed) in [(3, 2_u128), (4, 2), (5, 3)] {
        let (recorded, suspects) = (with_logs(logs), BTreeSet::new());
        let mut set = LockSet::new(&recorded, &suspects, SOON);
        for store in 1..=needed {
            let lacking = lacking(&mut set);
            assert!(lacking.starts_with("too few undamaged logs that hold tag 0, 1"), "{lacking}");
            lock(&mut set, lock_answer(store, 900, 800));
        }

        assert!(matches!(set.judge(START), Verdict::Grace { .. }), "{logs} logs");
        assert!(matches!(set.judge(SOON.grace), Verdict::Enough), "{logs} logs");
    }
}

#[test]
fn a_lagging_log_counts_and_a_wiped_one_does_not() {
    let (recorded, suspects) = (with_logs(3), BTreeSet::new());
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    lock(&mut set, lock_answer(1, 900, 800));
    set.answered(StoreId(2), pid("node-2", 2), lock_answer(7, 0, 0));
    assert!(lacking(&mut set).contains("log-1@node-2 is damaged"));

    // This log has not even reached the version at which its epoch began.
    lock(&mut set, lock_answer(3, 400, 400));
    assert!(matches!(set.judge(START), Verdict::Enough));
    assert_eq!((locked(&set), version(&set), set.damaged().len()), (vec![1, 3], 900, 1));
}

#[test]
fn the_recovery_version_is_the_lowest_of_the_tags_highest_ends() {
    let (recorded, suspects) =
        (layout_of(&[&[0], &[0], &[0, 1], &[1], &[1], &[]]), BTreeSet::new());
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    for (store, end) in [(1, 950), (2, 600), (4, 700), (6, 510)] {
        lock(&mut set, lock_answer(store, end, 500));
    }
    assert!(lacking(&mut set).contains("hold tag 1 are locked"), "each tag is counted apart");

    lock(&mut set, lock_answer(5, 900, 500));
    assert!(matches!(set.judge(START), Verdict::Grace { .. }));
    assert_eq!(version(&set), 900);
    assert_eq!(recovery_version(false, &set.locked()), Some(Version(510)));
}

#[test]
fn a_known_commit_that_no_locked_log_reaches_needs_another_log() {
    let (recorded, suspects) = (with_logs(3), BTreeSet::new());
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    lock(&mut set, lock_answer(1, 700, 800));
    lock(&mut set, lock_answer(2, 750, 600));
    let lacking = lacking(&mut set);
    assert!(
        lacking.contains("log-1@node-2 ends at 750, below the committed version 800"),
        "{lacking}"
    );

    lock(&mut set, lock_answer(3, 800, 600));
    assert!(matches!(set.judge(START), Verdict::Enough));
    assert_eq!(version(&set), 800);
}

#[test]
fn a_suspect_is_awaited_only_if_the_locks_rest_on_a_restarted_or_torn_log() {
    let recorded = with_logs(3);
    let suspects = BTreeSet::from([service("log-1@node-3")]);
    for (second, grace) in [
        (lock_answer(2, 850, 500), None),
        (LockAnswer { restarted: true, ..lock_answer(2, 850, 500) }, Some(SOON.grace)),
        (LockAnswer { restarted: true, ..torn(2, 850) }, Some(SOON.torn)),
    ] {
        let mut set = LockSet::new(&recorded, &suspects, SOON);
        lock(&mut set, lock_answer(1, 900, 800));
        lock(&mut set, second);

        let until = match set.judge(START) {
            Verdict::Grace { until } => Some(until),
            Verdict::Enough => None,
            other => panic!("{other:?}"),
        };
        assert_eq!(until, grace);
        assert!(matches!(set.judge(grace.unwrap_or_default()), Verdict::Enough));
        assert_eq!((locked(&set), version(&set)), (vec![1, 2], 900));
    }
}

#[test]
fn a_restarted_log_beside_enough_others_causes_no_wait() {
    let recorded = with_logs(4);
    let suspects = BTreeSet::from([service("log-1@node-4")]);
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    lock(&mut set, LockAnswer { restarted: true, ..torn(1, 850) });
    lock(&mut set, lock_answer(2, 900, 800));
    lock(&mut set, lock_answer(3, 900, 800));
    assert!(matches!(set.judge(START), Verdict::Enough));
}

#[test]
fn a_late_log_supplies_what_a_torn_one_has_lost() {
    let (recorded, suspects) = (with_logs(3), BTreeSet::new());
    let mut set = LockSet::new(&recorded, &suspects, SOON);

    // Version 900 was acknowledged by logs 1 and 3.
    lock(&mut set, LockAnswer { restarted: true, ..torn(1, 850) });
    lock(&mut set, lock_answer(2, 800, 700));
    assert!(matches!(set.judge(START), Verdict::Grace { .. }));
    assert!(matches!(set.judge(ms(4_000)), Verdict::Grace { .. }));
    assert_eq!(version(&set), 850);

    lock(&mut set, lock_answer(3, 900, 700));
    assert!(matches!(set.judge(ms(4_000)), Verdict::Enough));
    assert_eq!((locked(&set), version(&set)), (vec![1, 2, 3], 900));
}

#[test]
fn a_log_that_responds_after_the_recovery_version_is_chosen_keeps_its_tags() {
    let (recorded, suspects) = (with_logs(3), BTreeSet::new());
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    lock(&mut set, lock_answer(1, 900, 800));
    lock(&mut set, lock_answer(2, 700, 600));
    let logs = set.locked();
    let chosen = Locked { recorded: Some(recorded.clone()), logs, damaged: vec![], given_up: None };
    let late = |answer: LockAnswer| chosen.late(answer.store, &pid("node-3", 1), answer);

    for (end, known) in [(600, 500), (900, 900), (950, 900)] {
        assert_eq!(late(lock_answer(3, end, known)), Ok(vec![Tag(0), Tag(1)]), "{end}");
    }
    assert_eq!(late(lock_answer(9, 9_000, 9_000)), Ok(vec![]), "the layout does not name it");

    // A commit above the recovery version shows that a locked log has lost data.
    let error = late(lock_answer(3, 950, 950)).unwrap_err().reason;
    assert!(error.contains("lack version 950"), "{error}");
}

proptest! {
    /// Whichever logs respond: if they are enough, the recovery keeps all that a quorum has, and each tag has a source for it.
    #[test]
    fn enough_locks_recover_every_acknowledged_commit(
        logs in proptest::collection::vec((500u64..520, any::<bool>()), 5),
    ) {
        let recorded = layout_of(&[&[0], &[0], &[0, 1], &[1], &[1]]);
        let suspects = BTreeSet::new();
        let mut set = LockSet::new(&recorded, &suspects, SOON);
        for (store, (end, responds)) in (1_u128..).zip(&logs) {
            if *responds {
                lock(&mut set, lock_answer(store, *end, 500));
            }
        }

        let quorums = recorded.config.layout.log_quorums();
        let is_enough = !matches!(set.judge(START), Verdict::NotEnough { .. });
        prop_assert_eq!(is_enough, quorums.cover_every_tag(|log| logs[log].1));
        if is_enough {
            let (recovered, locked) = (version(&set), set.locked());
            prop_assert!(!quorums.cover_every_tag(|log| logs[log].0 > recovered));
            for tag in [Tag(0), Tag(1)] {
                let mut holders = locked.iter().filter(|log| log.tags.contains(&tag));
                prop_assert!(holders.any(|log| log.answer.end.0 >= recovered));
            }
        }
    }
}

fn testimony(epoch: u64, version: u64) -> Testimony {
    let storage = service("storage-1@node-2");
    Testimony { storage, epoch: Epoch(epoch), version: Version(version) }
}

#[test]
fn a_commit_that_only_a_storage_knows_needs_another_log() {
    let (recorded, suspects) = (with_logs(3), BTreeSet::new());
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    lock(&mut set, lock_answer(1, 700, 600));
    lock(&mut set, lock_answer(2, 750, 600));
    set.heard(StoreId(12), testimony(3, 800));

    let lacking = lacking(&mut set);
    assert!(lacking.ends_with("storage-1@node-2 knows that version 800 is committed"), "{lacking}");
    assert_eq!(set.unaware_of(Version(800)).len(), 2);

    lock(&mut set, lock_answer(3, 800, 600));
    assert!(matches!(set.judge(START), Verdict::Enough));
}

#[test]
fn a_commit_that_an_earlier_recovery_has_lost_stops_no_later_one() {
    let (recorded, suspects) = (with_logs(3), BTreeSet::new());
    let end = recorded.config.layout.first_version.0;
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    for store in 1..=3 {
        lock(&mut set, lock_answer(store, end, end));
    }

    set.heard(StoreId(12), testimony(2, end + 1));
    assert!(matches!(set.judge(START), Verdict::Enough));
}

#[test]
fn restarted_logs_wait_only_for_a_majority_of_the_config_team() {
    let (recorded, suspects) = (with_logs(3), BTreeSet::new());
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    for store in 1..=3 {
        lock(&mut set, LockAnswer { restarted: true, ..lock_answer(store, 900, 800) });
    }
    set.expect_storages([11, 12, 13].map(StoreId).into());

    set.heard(StoreId(11), testimony(3, 800));
    assert!(matches!(set.judge(START), Verdict::Grace { until } if until == SOON.torn));
    set.heard(StoreId(12), testimony(3, 800));
    assert!(matches!(set.judge(START), Verdict::Enough));
}

#[test]
fn the_storages_are_asked_again_after_an_interrupted_recovery() {
    let (recorded, suspects) = (with_logs(3), BTreeSet::new());
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    lock(&mut set, lock_answer(1, 900, 800));
    assert!(!set.wants_testimony());

    let mut joined = lock_answer(2, 900, 800);
    joined.generation.as_mut().unwrap().epoch = Epoch(4);
    lock(&mut set, joined);
    assert!(set.wants_testimony());
}
