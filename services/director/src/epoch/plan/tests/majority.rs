//! Plans of clusters that commit on a majority of the logs.

use super::*;

/// Returns a configuration that asks for the majority. `is_in_force` is true if its layout has it.
fn previous(is_in_force: bool) -> Recorded {
    let mut previous = recorded();
    previous.config.parameters.majority_commit = 1;
    previous.config.layout.majority = is_in_force;
    previous
}

/// Returns the log with directory n, on node n in its own zone.
fn own_node(store: u128, holds: &[u32]) -> LogRecruit {
    log(store, &format!("log-1@node-{store}"), &format!("zone-{store}"), holds)
}

/// Returns a locked log that ends below the recovery version.
fn lagging(store: u128, tags: &[u32]) -> LockedLog {
    LockedLog { answer: lock_answer(store, 650, 600), ..survivor(store, tags) }
}

fn draw_up(previous: &Recorded, survivors: &[LockedLog], logs: Vec<LogRecruit>) -> Plan {
    Plan::draw_up(&frame(), Some(previous), versions(), survivors, recruits(logs)).unwrap()
}

fn tags(plan: &Plan) -> Vec<Vec<u32>> {
    plan.layout().logs.iter().map(|log| log.tags.iter().map(|tag| tag.0).collect()).collect()
}

/// Returns for each log the tags whose data it keeps, or `None` if it keeps all and joins the epoch complete.
fn keeps(plan: &Plan) -> Vec<Option<Vec<Tag>>> {
    plan.log_assignments().into_iter().map(|(_, told)| told.keeps).collect()
}

#[test]
fn a_tag_gets_one_log_per_node_if_the_majority_is_wanted() {
    let survivors = [survivor(1, &[0, 1]), survivor(2, &[0, 1])];
    let logs =
        vec![own_node(1, &[0, 1]), own_node(2, &[0, 1]), log(9, "log-2@node-1", "zone-1", &[])];

    let plan = draw_up(&previous(true), &survivors, logs.clone());
    assert_eq!(tags(&plan), [vec![0, 1], vec![0, 1], vec![]]);
    assert!(!plan.layout().majority, "two logs have no minority");

    assert_eq!(tags(&draw_up(&recorded(), &survivors, logs)), [[0, 1]; 3]);
}

#[test]
fn every_service_is_told_whether_the_layout_has_the_majority() {
    for (majority_commit, zones, expected) in [
        (1, ["a", "b", "c"], true),
        (1, ["a", "a", "a"], true),
        (1, ["a", "a", "b"], false),
        (0, ["a", "b", "c"], false),
    ] {
        let mut previous = recorded();
        previous.config.parameters.majority_commit = majority_commit;
        let logs = (1_u128..)
            .zip(zones)
            .map(|(store, zone)| log(store, &format!("log-1@node-{store}"), zone, &[0, 1]));
        let plan = draw_up(&previous, &[survivor(1, &[0, 1])], logs.collect());

        assert_eq!(plan.layout().majority, expected, "{majority_commit}, {zones:?}");
        assert_eq!(plan.proxy_assignment().majority, expected);
        assert_eq!(plan.storage_assignment(vec![]).majority, expected);
        for (_, told) in plan.log_assignments() {
            assert_eq!(
                (told.majority, told.sources.len()),
                (expected, if expected { 2 } else { 0 })
            );
        }
    }
}

#[test]
fn a_complete_log_needs_nothing_and_a_lagging_or_new_one_catches_up() {
    let survivors = [survivor(1, &[0, 1]), lagging(2, &[0, 1])];
    let logs = vec![own_node(1, &[0, 1]), own_node(2, &[0, 1]), own_node(9, &[])];
    let plan = draw_up(&previous(true), &survivors, logs);

    assert!(plan.layout().majority && copies(&plan).iter().all(Vec::is_empty));
    assert_eq!(keeps(&plan), [None, Some(vec![Tag(0), Tag(1)]), Some(vec![])]);
    assert_eq!([1, 2, 9].map(|store| plan.catches_up(StoreId(store))), [false, true, true]);

    // Only the survivor that reaches the recovery version is a source as such, and it comes first.
    let (_, told) = plan.log_assignments().remove(2);
    let sources: Vec<_> = told.sources.into_iter().map(|it| (it.pid, it.is_survivor)).collect();
    let expected = [(pid("node-1", 1), true), (pid("node-1", 8), false), (pid("node-2", 8), false)];
    assert_eq!(sources, expected);
}

#[test]
fn a_new_log_copies_from_a_complete_one_if_the_layout_waits_for_all_logs() {
    let mut previous = previous(true);
    previous.config.parameters.majority_commit = 0;
    let survivors = [lagging(1, &[0, 1]), survivor(2, &[0, 1])];
    let logs = vec![own_node(1, &[0, 1]), own_node(2, &[0, 1]), own_node(9, &[])];
    let plan = draw_up(&previous, &survivors, logs);

    assert!(!plan.layout().majority);
    assert_eq!(copies(&plan), [vec![], vec![], vec![(2, vec![0, 1])]]);
    assert_eq!(keeps(&plan), [Some(vec![Tag(0), Tag(1)]), None, Some(vec![])]);
}

#[test]
fn a_kept_log_that_gains_a_tag_merges_a_copy() {
    let mut previous = previous(false);
    previous.config.layout.logs[2].tags = vec![Tag(0)];
    let survivors = [survivor(1, &[0, 1]), survivor(2, &[0, 1]), survivor(3, &[0])];
    let logs = vec![own_node(1, &[0, 1]), own_node(2, &[0, 1]), own_node(3, &[0])];
    let plan = draw_up(&previous, &survivors, logs);

    assert!(plan.layout().majority);
    assert_eq!(copies(&plan), [vec![], vec![], vec![(1, vec![1])]]);
    assert_eq!(keeps(&plan), [None, None, None]);
}

#[test]
fn a_lagging_log_that_gains_a_tag_copies_only_that_one_and_then_catches_up() {
    let mut previous = previous(true);
    previous.config.layout.logs[2].tags = vec![Tag(0)];
    let survivors = [survivor(1, &[0, 1]), survivor(2, &[0, 1]), lagging(3, &[0])];
    let logs = vec![own_node(1, &[0, 1]), own_node(2, &[0, 1]), own_node(3, &[0])];
    let plan = draw_up(&previous, &survivors, logs);

    assert_eq!(copies(&plan), [vec![], vec![], vec![(1, vec![1])]]);
    assert_eq!(keeps(&plan), [None, None, Some(vec![Tag(0)])]);
    assert!(plan.catches_up(StoreId(3)));
}

/// Until the new layout is recorded, the log may be needed as a holder of the previous one.
#[test]
fn a_previous_log_that_holds_nothing_gets_its_tags_back_by_a_copy() {
    let survivors = [survivor(1, &[0, 1]), survivor(2, &[0, 1])];
    let logs = vec![own_node(1, &[0, 1]), own_node(2, &[0, 1]), own_node(3, &[])];
    let plan = draw_up(&previous(true), &survivors, logs);

    assert_eq!(copies(&plan), [vec![], vec![], vec![(1, vec![0, 1])]]);
    assert_eq!(keeps(&plan), [None, None, None]);
}

#[test]
fn a_dead_logs_tags_go_to_the_new_log_and_not_to_a_kept_one() {
    let mut previous = previous(true);
    previous.config.parameters.logs = 4;
    let before = &mut previous.config.layout.logs;
    before[0].tags = vec![Tag(0)];
    before.push(LogEntry {
        store: StoreId(4),
        service: service("log-1@node-4"),
        tags: vec![Tag(1)],
    });

    // Log 3 held both tags.
    let survivors = [survivor(1, &[0]), survivor(2, &[0, 1]), survivor(4, &[1])];
    let logs = vec![own_node(1, &[0]), own_node(2, &[0, 1]), own_node(4, &[1]), own_node(9, &[])];
    let plan = draw_up(&previous, &survivors, logs);

    assert_eq!(tags(&plan), [vec![0], vec![0, 1], vec![1], vec![0, 1]]);
    assert!(plan.layout().majority && copies(&plan).iter().all(Vec::is_empty));
    assert_eq!(keeps(&plan), [None, None, None, Some(vec![])]);
}

#[test]
fn added_logs_take_tags_without_making_a_kept_log_merge() {
    let holds: [&[u32]; 6] = [&[0, 1], &[0, 1], &[0], &[1], &[2], &[]];
    let logs: Vec<LogRecruit> =
        (1_u128..).zip(holds).map(|(store, holds)| own_node(store, holds)).collect();
    let rules = TagRules { copies: 3, evens_out: true, one_per_node: true, new_tags: &[] };
    let assigned = assign_tags(&logs, &[Tag(0), Tag(1)], rules);

    // Log 5 has the least to do, but would have to merge.
    let [zero, one] = [Tag(0), Tag(1)];
    assert_eq!(assigned, [vec![zero, one], vec![zero], vec![zero], vec![one], vec![], vec![one]]);
}
