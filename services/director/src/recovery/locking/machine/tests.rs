mod majority;

use super::*;
use crate::samples::{lock_answer, pid, recorded};
use plinth_types::ConfigVersion;
use proptest::prelude::*;

const START: Duration = Duration::ZERO;
const SOON: Patience = Patience {
    grace: Duration::from_millis(200),
    not_before: Duration::ZERO,
    torn: Duration::from_secs(5),
};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn locked(set: &LockSet<'_>) -> Vec<u128> {
    set.locked().iter().map(|log| log.answer.store.0).collect()
}

#[derive(Clone, Copy)]
enum Log {
    Silent,
    Lost,
    /// (directory, end, known committed version)
    Ends(u128, u64, u64),
}
use Log::{Ends, Lost, Silent};

/// Three logs that hold everything: what they do, which of them count, and whether it is enough.
#[test]
fn enough_is_one_undamaged_holder_of_each_tag() {
    for (name, logs, counting, enough) in [
        ("all", [Ends(1, 900, 800), Ends(2, 950, 900), Ends(3, 900, 900)], vec![1, 2, 3], true),
        ("two of three", [Ends(1, 900, 800), Lost, Ends(3, 950, 900)], vec![1, 3], true),
        ("one of three", [Lost, Ends(2, 900, 800), Lost], vec![2], true),
        ("none", [Lost, Silent, Lost], vec![], false),
        ("idle epoch", [Ends(1, 500, 500), Ends(2, 500, 0), Ends(3, 500, 0)], vec![1, 2, 3], true),
        ("wiped, back with end 0", [Ends(7, 0, 0), Ends(2, 900, 800), Lost], vec![2], true),
        ("only a wiped one", [Ends(7, 0, 0), Lost, Lost], vec![], false),
        ("cut short", [Ends(1, 700, 600), Ends(2, 900, 800), Lost], vec![2], true),
        ("below the epoch's start", [Ends(1, 499, 0), Lost, Lost], vec![], false),
        ("ends below what it knows", [Ends(1, 600, 700), Lost, Lost], vec![], false),
        // It is damaged, yet what it knows to be committed is committed.
        ("a damaged one's word counts", [Ends(1, 600, 700), Ends(2, 650, 0), Lost], vec![], false),
        (
            "a stranger's word does not",
            [Ends(9, 9_000, 9_000), Ends(2, 650, 0), Lost],
            vec![2],
            true,
        ),
    ] {
        let (recorded, suspects) = (recorded(), BTreeSet::new());
        let mut set = LockSet::new(&recorded, &suspects, SOON);
        for (store, log) in (1..).zip(logs) {
            match log {
                Silent => {}
                Lost => set.hope(StoreId(store), Some("gone".to_owned())),
                Ends(answers, end, known) => {
                    let pid = pid("node-1", u64::try_from(store).unwrap());
                    set.answered(StoreId(store), pid, lock_answer(answers, end, known));
                }
            }
        }
        assert_eq!(locked(&set), counting, "{name}");
        let verdict = set.judge(START);
        assert_eq!(matches!(verdict, Verdict::Enough), enough, "{name}: {verdict:?}");
        if !enough {
            assert!(matches!(verdict, Verdict::NotEnough { .. }), "{name}: {verdict:?}");
        }
    }
}

fn torn(store: u128, end: u64) -> LockAnswer {
    LockAnswer { torn_end: true, ..lock_answer(store, end, 500) }
}

/// Which logs count, and the version up to which the epoch recovers.
fn recovered(recorded: &Recorded, answers: &[LockAnswer]) -> (Vec<u128>, u64) {
    let suspects = BTreeSet::new();
    let mut set = LockSet::new(recorded, &suspects, SOON);
    for answer in answers {
        set.answered(answer.store, pid("node-1", 1), answer.clone());
    }
    assert_eq!(locked(&set).len() + set.torn_off().len(), answers.len());
    assert!(set.damaged().is_empty() && set.missing_tags(|_| true).is_empty());
    let end = set.locked().iter().map(|log| log.answer.end.0).min().unwrap();
    (locked(&set), end)
}

#[test]
fn a_torn_end_never_shortens_what_others_have() {
    let whole = |store, end| lock_answer(store, end, 500);
    let recorded = recorded();
    for (name, answers, expected) in [
        ("one is torn", [torn(1, 890), whole(2, 900), whole(3, 910)], (vec![2, 3], 900)),
        (
            "one is torn and lacks nothing",
            [torn(1, 900), whole(2, 900), whole(3, 910)],
            (vec![1, 2, 3], 900),
        ),
        ("one is whole", [torn(1, 890), torn(2, 950), whole(3, 900)], (vec![2, 3], 900)),
        ("all are torn", [torn(1, 890), torn(2, 910), torn(3, 900)], (vec![2], 910)),
        ("all are torn alike", [torn(1, 900), torn(2, 900), torn(3, 900)], (vec![1, 2, 3], 900)),
    ] {
        assert_eq!(recovered(&recorded, &answers), expected, "{name}");
    }
}

#[test]
fn a_tag_that_is_only_on_torn_logs_goes_as_far_as_the_furthest_of_them() {
    let mut recorded = recorded();
    recorded.config.layout.logs[2].tags = vec![Tag(0)];
    let short = LockAnswer {
        tags: lock_answer(3, 0, 0).tags.into_iter().filter(|extent| extent.tag == Tag(0)).collect(),
        ..lock_answer(3, 950, 500)
    };
    let answers = [torn(1, 890), torn(2, 900), short];
    assert_eq!(recovered(&recorded, &answers), (vec![2, 3], 900));
}

#[test]
fn while_only_torn_logs_hold_a_tag_the_others_get_more_time() {
    let recorded = recorded();
    let suspects = BTreeSet::from(["log-1@node-3".parse().unwrap()]);
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    set.answered(StoreId(1), pid("node-1", 1), torn(1, 900));
    let Verdict::Grace { until } = set.judge(ms(100)) else { panic!("no grace") };
    assert_eq!(until, ms(5_100));
    set.hope(StoreId(2), Some("gone".to_owned()));
    assert!(matches!(set.judge(ms(300)), Verdict::Grace { .. }), "a suspect may have more");
    // Its foreman says that it never comes.
    set.hope(StoreId(3), Some("gone".to_owned()));
    assert!(matches!(set.judge(ms(300)), Verdict::Enough));
}

#[test]
fn a_tag_on_fewer_logs_needs_one_of_those() {
    let mut recorded = recorded();
    recorded.config.layout.logs[2].tags = vec![Tag(0)];
    // What is desired now decides nothing.
    recorded.config.parameters.logs = 1;
    recorded.config.parameters.replication = 1;
    let suspects = BTreeSet::new();
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    set.answered(StoreId(3), pid("node-3", 3), lock_answer(3, 900, 900));
    let Verdict::NotEnough { lacking } = set.judge(START) else { panic!("enough") };
    assert!(lacking.contains("tag 1 is locked: log-1@node-1 has not answered"), "{lacking}");
    set.answered(StoreId(2), pid("node-2", 2), lock_answer(2, 900, 900));
    assert!(matches!(set.judge(START), Verdict::Grace { .. }));
}

/// It took up an epoch that never recorded a layout: it has the layout's directory, its end and a
/// later generation, and nothing of the tag that it was not given then.
#[test]
fn a_log_that_dropped_a_tag_is_no_holder_of_it() {
    let (recorded, suspects) = (recorded(), BTreeSet::new());
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    let mut answer = lock_answer(1, 900, 800);
    answer.tags.retain(|extent| extent.tag == Tag(0));
    set.answered(StoreId(1), pid("node-1", 1), answer);
    assert_eq!(set.locked()[0].tags, [Tag(0)]);
    let Verdict::NotEnough { lacking } = set.judge(START) else { panic!("enough") };
    assert!(lacking.contains("tag 1 is locked: log-1@node-1 holds tag 0 only"), "{lacking}");
    set.answered(StoreId(2), pid("node-2", 2), lock_answer(2, 900, 900));
    assert!(matches!(set.judge(START), Verdict::Grace { .. }));
}

#[test]
fn the_grace_is_for_logs_that_may_still_answer() {
    let recorded = recorded();
    let suspects = BTreeSet::from(["log-1@node-3".parse().unwrap()]);
    let mut set = LockSet::new(&recorded, &suspects, SOON);
    assert!(matches!(set.judge(ms(50)), Verdict::NotEnough { .. }));
    set.answered(StoreId(1), pid("node-1", 1), lock_answer(1, 900, 800));
    let Verdict::Grace { until } = set.judge(ms(100)) else { panic!("no grace") };
    assert_eq!(until, ms(300));
    assert!(matches!(set.judge(ms(299)), Verdict::Grace { .. }));
    assert!(matches!(set.judge(ms(300)), Verdict::Enough));
    // Nobody waits for a suspect, nor for what a foreman reports lost.
    set.hope(StoreId(2), Some("gone".to_owned()));
    assert!(matches!(set.judge(ms(101)), Verdict::Enough));
    set.hope(StoreId(2), None);
    assert!(matches!(set.judge(ms(101)), Verdict::Grace { .. }));
}

#[test]
fn a_cluster_that_has_just_started_gets_more_time() {
    let (recorded, suspects) = (recorded(), BTreeSet::new());
    let patience = Patience::new(&recorded, ms(1_500));
    assert_eq!(patience, Patience { grace: ms(200), not_before: ms(3_500), torn: ms(5_000) });
    let mut set = LockSet::new(&recorded, &suspects, patience);
    set.answered(StoreId(1), pid("node-1", 1), lock_answer(1, 900, 800));
    let Verdict::Grace { until } = set.judge(START) else { panic!("no grace") };
    assert_eq!(until, ms(3_500));
    assert_eq!(Patience::new(&recorded, ms(6_000)).not_before, Duration::ZERO);
}

#[test]
fn a_newer_configuration_is_taken_up_and_an_older_or_foreign_one_is_not() {
    let (recorded, suspects) = (recorded(), BTreeSet::new());
    for (epoch, cluster, newer) in [(2, 1, false), (3, 1, false), (4, 1, true), (4, 2, false)] {
        let mut kept = recorded.clone();
        kept.config.epoch.0 = epoch;
        kept.config.cluster_id.0 = cluster;
        kept.config.config_version = ConfigVersion(4);
        let mut set = LockSet::new(&recorded, &suspects, SOON);
        let answer = LockAnswer { config: Some(kept), ..lock_answer(1, 900, 800) };
        set.answered(StoreId(1), pid("node-1", 1), answer);
        assert_eq!(matches!(set.judge(START), Verdict::Newer(_)), newer, "{epoch} {cluster}");
    }
}

proptest! {
    /// Whatever the logs answer: where it is enough, each tag has a holder, and no log that
    /// counts lacks what any log of the layout knows to be committed.
    #[test]
    fn what_counts_has_everything_committed(
        logs in proptest::collection::vec((0u128..5, 400u64..1_000, 0u64..1_000, any::<bool>()), 3),
        heard in proptest::collection::vec(any::<bool>(), 3),
    ) {
        let (recorded, suspects) = (recorded(), BTreeSet::new());
        let mut set = LockSet::new(&recorded, &suspects, SOON);
        let mut known = Version(500);
        for (index, ((directory, end, kcv, torn_end), heard)) in logs.iter().zip(&heard).enumerate() {
            if !heard { continue; }
            let store = StoreId(index as u128 + 1);
            if store.0 == *directory {
                known = known.max(Version(*kcv));
            }
            let answer = LockAnswer { torn_end: *torn_end, ..lock_answer(*directory, *end, *kcv) };
            set.answered(store, pid("node-1", 1), answer);
        }
        let locked = set.locked();
        prop_assert!(locked.iter().all(|log| log.answer.end >= known));
        // What every whole log has is recovered, whatever the torn ones lack; without one, all that is there.
        let ends = |torn| {
            let logs = set.undamaged().filter(move |(_, _, answer)| answer.torn_end == torn);
            logs.map(|(_, _, answer)| answer.end)
        };
        let reached = ends(false).min().or_else(|| ends(true).max());
        prop_assert_eq!(locked.iter().map(|log| log.answer.end).min(), reached);
        set.judge(START);
        // The grace is over.
        let enough = matches!(set.judge(ms(5_000)), Verdict::Enough);
        prop_assert_eq!(enough, !locked.is_empty());
        let answered = heard.iter().filter(|heard| **heard).count();
        let missing = set.damaged().len() + set.torn_off().len();
        prop_assert_eq!(locked.len() + missing, answered);
    }
}
