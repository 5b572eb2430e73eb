//! Copies: a log that lacks data takes it from those that have it.

use plinth_api::log::{Assignment, CopySource, TagExtent, TagMembers};
use plinth_log::machine::{Copied, Sizes};
use plinth_log::{Limits, Refusal};
use plinth_types::{NodeId, Pid, Tag, Version};

use crate::fixture::{Log, MEMBERS, USER, assignment, versions};

fn source(tags: &[Tag]) -> CopySource {
    let node: NodeId = "node-2".parse().unwrap();
    let pid = Pid {
        node,
        os_pid: 1,
        incarnation: plinth_types::Incarnation(1),
        address: "there:1".to_owned(),
    };
    CopySource { pid, tags: tags.to_vec() }
}

fn copying(epoch: u64, recovery_version: Version, tags: &[Tag]) -> Assignment {
    Assignment { copy: vec![source(tags)], ..assignment(epoch, recovery_version) }
}

fn copy(from: &Log, tag: Tag, popped: Version) -> Copied {
    let answer = from.pull(tag, 9, popped).unwrap();
    Copied {
        tag,
        popped,
        after: Version::ZERO,
        known_committed: answer.known_committed,
        entries: answer.entries,
        sizes: Sizes::default(),
    }
}

/// Failure 15: each tag comes from a log that holds it.
#[test]
fn a_new_log_takes_each_tag_from_a_log_that_holds_it() {
    let (mut system, mut user) = (Log::of_epoch_1(), Log::of_epoch_1());
    let first = system.append(&[Tag::SYSTEM]);
    user.append(&[]);
    system.append(&[]);
    let second = user.append(&[USER]);
    // Above the recovery version: not taken.
    system.append(&[Tag::SYSTEM]);
    let mut new = Log::new();
    new.lock(2).unwrap();
    let copies = vec![copy(&system, Tag::SYSTEM, Version::ZERO), copy(&user, USER, Version::ZERO)];
    new.take_up_with(&copying(2, second, &[Tag::SYSTEM, USER]), copies).unwrap();
    for _ in 0..2 {
        assert_eq!(new.machine.end(), second);
        assert_eq!(versions(&new.pull(Tag::SYSTEM, 2, Version::ZERO).unwrap()), [first]);
        assert_eq!(versions(&new.pull(USER, 2, Version::ZERO).unwrap()), [second]);
        assert_eq!(new.machine.known_committed(), second);
        new.crash(0);
    }
}

/// An operator has given the earlier logs up: the storages have all that there is.
#[test]
fn a_log_begins_where_the_storages_end_if_it_is_told_so() {
    let mut old = Log::of_epoch_1();
    let version = old.append(&[Tag::SYSTEM, USER]);
    for mut log in [Log::new(), old] {
        log.lock(2).unwrap();
        let end = version.plus(100);
        let extent = |tag, popped| TagExtent { tag, popped, bytes: 0 };
        let given_up = vec![extent(Tag::SYSTEM, Version::ZERO), extent(USER, version.plus(50))];
        let assignment = Assignment { given_up, ..assignment(2, end) };
        log.take_up_with(&assignment, vec![]).unwrap();
        for _ in 0..2 {
            assert_eq!(log.machine.end(), end);
            let answer = log.pull(Tag::SYSTEM, 2, Version::ZERO).unwrap();
            assert_eq!((versions(&answer), answer.end), (vec![], end));
            let answer = log.pull(USER, 2, version.plus(50)).unwrap();
            assert_eq!((versions(&answer), answer.end), (vec![], end));
            // It lacks a commit that another storage has, and must take a copy.
            assert!(matches!(log.pull(USER, 2, version), Err(Refusal::Dropped { .. })));
            log.crash(0);
        }
    }
}

/// A log that serves epoch 1 and holds this tag as well.
fn holding(tag: Tag) -> Log {
    let mut log = Log::new();
    log.lock(1).unwrap();
    let mut wider = assignment(1, Version::ZERO);
    wider.tags.push(TagMembers { tag, members: MEMBERS.to_vec() });
    log.take_up_with(&wider, vec![]).unwrap();
    log
}

#[test]
fn a_kept_log_takes_only_the_tag_that_it_lacks() {
    let third = Tag(3);
    let (mut kept, mut other) = (Log::of_epoch_1(), holding(third));
    let first = kept.append(&[USER]);
    other.append(&[third]);
    let second = kept.append(&[]);
    other.append(&[third]);
    let behind = |log: &Log, tag: Tag| {
        let backlogs = log.machine.status().backlogs;
        backlogs.iter().find(|of| of.tag == tag && of.store == MEMBERS[0]).unwrap().bytes
    };
    let user_bytes = behind(&kept, USER);
    kept.lock(2).unwrap();
    let mut assignment = copying(2, second, &[third]);
    assignment.tags.push(TagMembers { tag: third, members: MEMBERS.to_vec() });
    let entries = other.disk.0.entries.clone();
    let copied = Copied {
        tag: third,
        popped: Version::ZERO,
        after: Version::ZERO,
        known_committed: first,
        entries,
        sizes: Sizes::default(),
    };
    kept.take_up_with(&assignment, vec![copied]).unwrap();
    for _ in 0..2 {
        assert_eq!(versions(&kept.pull(USER, 2, Version::ZERO).unwrap()), [first]);
        assert_eq!(versions(&kept.pull(third, 2, Version::ZERO).unwrap()), [first, second]);
        // What the copy has come in between of is not counted twice, and neither is left out.
        assert_eq!(behind(&kept, USER), user_bytes);
        assert!(behind(&kept, third) > 0);
        kept.crash(0);
    }
}

const GAINED: Tag = Tag(3);

/// Returns a log that keeps no committed entry in memory, a log with [`GAINED`], and the versions of their `count` batches.
fn spilled_and_source(count: usize) -> (Log, Log, Vec<Version>) {
    let mut kept = Log::of_epoch_1_with(Limits { memory_bytes: 0, ..Limits::default() });
    let mut other = holding(GAINED);
    let all: Vec<Version> = (0..count).map(|_| other.append(&[GAINED])).collect();
    for _ in &all {
        kept.append(&[USER]);
    }
    (kept, other, all)
}

fn gaining(epoch: u64, recovery_version: Version) -> Assignment {
    let mut assignment = copying(epoch, recovery_version, &[GAINED]);
    assignment.tags.push(TagMembers { tag: GAINED, members: MEMBERS.to_vec() });
    assignment
}

/// Returns a copy of all entries that a log has on disk.
fn whole_copy(from: &Log) -> Copied {
    Copied { entries: from.disk.0.entries.clone(), ..copy(from, GAINED, Version::ZERO) }
}

/// Returns the versions of a tag's entries, from as many pulls as they need.
fn all_versions(log: &Log, tag: Tag) -> Vec<Version> {
    let (mut found, mut after) = (Vec::new(), Version::ZERO);
    while after < log.machine.end() {
        let answer = log.pull(tag, log.machine.locked().0, after).unwrap();
        found.extend(versions(&answer));
        after = answer.end;
    }
    found
}

#[test]
fn a_backlog_is_merged_in_several_writes_and_stays_on_disk() {
    let (mut kept, other, all) = spilled_and_source(1_500);
    kept.lock(2).unwrap();
    let (assignment, mut copied) = (gaining(2, all[1_499]), [whole_copy(&other)]);
    let in_memory = kept.machine.status().queue_bytes;

    assert_eq!(kept.merge_pages(&assignment, &mut copied).unwrap(), 2);
    assert_eq!(kept.machine.status().queue_bytes, in_memory);
    assert_eq!(copied[0].entries.len(), 1, "only the uncommitted entry remains");

    kept.take_up_with(&assignment, copied.into()).unwrap();
    for _ in 0..2 {
        assert_eq!(all_versions(&kept, USER), all);
        assert_eq!(all_versions(&kept, GAINED), all);
        kept.crash(0);
    }
}

#[test]
fn an_interrupted_merge_changes_nothing_that_a_recovery_counts_on_and_can_be_repeated() {
    let (mut kept, other, all) = spilled_and_source(5);
    let before = kept.lock(2).unwrap();
    kept.merge_pages(&gaining(2, all[4]), &mut [whole_copy(&other)]).unwrap();
    kept.crash(0);

    let after = kept.lock(3).unwrap();
    assert_eq!(
        (after.end, after.generation, after.tags),
        (before.end, before.generation, before.tags)
    );
    assert_eq!(all_versions(&kept, USER), all);
    assert!(matches!(kept.pull(GAINED, 3, Version::ZERO), Err(Refusal::UnknownTag(GAINED))));

    kept.take_up_with(&gaining(3, all[4]), vec![whole_copy(&other)]).unwrap();
    assert_eq!(all_versions(&kept, GAINED), all);
    assert!(kept.disk.0.entries.iter().all(|entry| entry.messages.len() == 2));
}

#[test]
fn a_lagging_log_merges_only_up_to_its_own_end() {
    let (mut kept, mut other, all) = spilled_and_source(3);
    let recovery_version = other.append(&[GAINED]);
    kept.lock(2).unwrap();

    let keeps = Some(vec![Tag::SYSTEM, USER]);
    let assignment = Assignment { keeps, majority: true, ..gaining(2, recovery_version) };
    kept.take_up_with(&assignment, vec![whole_copy(&other)]).unwrap();

    assert!(kept.machine.lacks_recovered());
    assert_eq!(all_versions(&kept, USER), all);
    assert_eq!(all_versions(&kept, GAINED), all);
}

/// Other logs catch up from a log as soon as it has joined, which is before the last merged entries are on disk.
#[test]
fn merged_entries_stay_in_memory_until_they_are_written() {
    let (mut kept, other, all) = spilled_and_source(3);
    let assignment = gaining(2, all[2]);
    let mut copied = [Copied { known_committed: all[2], ..whole_copy(&other) }];
    kept.merge_pages(&assignment, &mut copied).unwrap();

    // An earlier write is still in flight when the log joins.
    kept.machine.rewrite_state();
    let (rows, mark) = kept.machine.take_rows().unwrap();
    kept.machine.take_up(&assignment, copied.into()).unwrap();
    kept.disk.write(&rows);
    kept.machine.synced(mark);

    assert_eq!(all_versions(&kept, GAINED), all);
}

/// If the recovery is interrupted, the next one must still doubt this log's end.
#[test]
fn a_log_counts_as_restarted_until_it_reaches_a_recovery_version() {
    let mut log = Log::of_epoch_1();
    let end = log.append(&[USER]);
    log.crash(0);

    let keeps = Some(vec![Tag::SYSTEM, USER]);
    let behind = Assignment { keeps, majority: true, ..assignment(2, end.plus(10)) };
    log.take_up_with(&behind, vec![]).unwrap();
    assert!(log.lock(3).unwrap().restarted);

    log.take_up(3, end).unwrap();
    assert!(!log.lock(4).unwrap().restarted);
}

/// A store that holds many deleted ranges, each of which covers those before it, takes a second to read
/// anything: a log that had run for minutes took that long to open again.
#[test]
fn what_is_dropped_is_deleted_once_and_so_is_what_a_copy_brings_back() {
    let third = Tag(3);
    let (mut kept, mut other) = (Log::of_epoch_1(), holding(third));
    for _ in 0..4 {
        let version = kept.append(&[USER]);
        other.append(&[third]);
        MEMBERS.iter().for_each(|member| kept.pop(USER, *member, version).unwrap());
    }
    assert_eq!(kept.deleted.len(), 3);
    assert_eq!(kept.deleted[0].0, Version::ZERO);
    assert!(kept.deleted.iter().all(|(after, through)| after < through));
    assert!(kept.deleted.windows(2).all(|pair| pair[0].1 == pair[1].0));
    let end = kept.machine.end();
    assert_eq!(kept.disk.0.entries.len(), 1);

    kept.lock(2).unwrap();
    let mut assignment = copying(2, end, &[third]);
    assignment.tags.push(TagMembers { tag: third, members: MEMBERS.to_vec() });
    let entries = other.disk.0.entries.clone();
    let copied = Copied {
        tag: third,
        popped: Version::ZERO,
        after: Version::ZERO,
        known_committed: end,
        entries,
        sizes: Sizes::default(),
    };
    kept.take_up_with(&assignment, vec![copied]).unwrap();
    assert_eq!(kept.disk.0.entries.len(), 4);
    MEMBERS.iter().for_each(|member| kept.pop(third, *member, end).unwrap());
    assert!(kept.disk.0.entries.is_empty(), "{:?}", kept.disk.0.entries);
}

/// A log that was away for epochs has data that nobody knows the worth of.
#[test]
fn what_a_log_had_before_it_was_away_gives_way_to_the_copy() {
    let (mut away, mut there) = (Log::of_epoch_1(), Log::of_epoch_1());
    let first = there.append(&[USER]);
    away.append(&[USER]);
    away.append(&[USER, Tag::SYSTEM]);
    there.lock(2).unwrap();
    there.take_up(2, first).unwrap();
    let second = there.append(&[USER]);
    away.lock(3).unwrap();
    let copies = vec![copy(&there, USER, Version::ZERO), copy(&there, Tag::SYSTEM, Version::ZERO)];
    away.take_up_with(&copying(3, second, &[USER, Tag::SYSTEM]), copies).unwrap();
    for _ in 0..2 {
        assert_eq!(versions(&away.pull(USER, 3, Version::ZERO).unwrap()), [first, second]);
        assert_eq!(versions(&away.pull(Tag::SYSTEM, 3, Version::ZERO).unwrap()), []);
        assert_eq!(away.machine.end(), second);
        away.crash(0);
    }
}

/// A manual recovery has given up commits that this log has, and has even spilled.
#[test]
fn a_log_outside_the_previous_layout_starts_over_even_if_it_is_ahead() {
    let mut away = Log::of_epoch_1_with(Limits { memory_bytes: 0, ..Limits::default() });
    let mut there = Log::of_epoch_1();
    let first = there.append(&[USER]);
    let recovery_version = there.append(&[]);
    for _ in 0..5 {
        away.append(&[USER]);
    }

    away.lock(3).unwrap();
    let keeps = Some(Vec::new());
    let assignment = Assignment { keeps, ..copying(3, recovery_version, &[USER, Tag::SYSTEM]) };
    let copies = vec![copy(&there, USER, Version::ZERO), copy(&there, Tag::SYSTEM, Version::ZERO)];
    away.take_up_with(&assignment, copies).unwrap();
    for _ in 0..2 {
        assert_eq!(away.machine.end(), recovery_version);
        assert_eq!(all_versions(&away, USER), [first]);
        away.crash(0);
    }
}

#[test]
fn a_copy_that_ends_after_a_later_lock_is_not_taken_up() {
    let mut there = Log::of_epoch_1();
    let first = there.append(&[USER]);
    let mut new = Log::new();
    new.lock(2).unwrap();
    let assignment = copying(2, first, &[Tag::SYSTEM, USER]);
    new.machine.assign(&assignment).unwrap();
    new.lock(3).unwrap();
    let copies = vec![copy(&there, USER, Version::ZERO), copy(&there, Tag::SYSTEM, Version::ZERO)];
    assert!(new.machine.take_up(&assignment, copies).is_err());
    assert_eq!(new.machine.end(), Version::ZERO);
}

/// The part of a copy above `after`.
fn rest(from: &Log, tag: Tag, after: Version) -> Copied {
    Copied { popped: Version::ZERO, after, ..copy(from, tag, after) }
}

#[test]
fn a_log_that_missed_the_last_batches_keeps_the_others() {
    let (mut late, mut there) = (Log::of_epoch_1(), Log::of_epoch_1());
    let first = there.append(&[USER]);
    late.append(&[USER]);
    let second = there.append(&[USER, Tag::SYSTEM]);
    late.lock(2).unwrap();
    let copies = vec![rest(&there, USER, first), rest(&there, Tag::SYSTEM, first)];
    late.take_up_with(&copying(2, second, &[USER, Tag::SYSTEM]), copies).unwrap();
    for _ in 0..2 {
        assert_eq!(versions(&late.pull(USER, 2, Version::ZERO).unwrap()), [first, second]);
        assert_eq!(versions(&late.pull(Tag::SYSTEM, 2, Version::ZERO).unwrap()), [second]);
        late.crash(0);
    }
}

#[test]
fn a_staged_copy_takes_no_memory_and_counts_only_when_it_is_complete() {
    let mut there = Log::of_epoch_1();
    let all: Vec<Version> = (0..4).map(|_| there.append(&[USER])).collect();
    let assignment = copying(2, all[3], &[USER, Tag::SYSTEM]);
    let staged = || {
        let mut new = Log::new();
        new.lock(2).unwrap();
        for (index, page) in there.disk.0.entries[..3].chunks(2).enumerate() {
            new.machine.stage(&assignment, page.to_vec(), index == 0).unwrap();
            new.sync();
        }
        assert_eq!(new.machine.status().queue_bytes, 0);
        new
    };

    let mut new = staged();
    let copies = vec![rest(&there, USER, all[2]), rest(&there, Tag::SYSTEM, all[2])];
    new.take_up_with(&assignment, copies).unwrap();
    assert_eq!(versions(&new.pull(USER, 2, Version::ZERO).unwrap()), all[..3]);
    assert_eq!(versions(&new.pull(USER, 2, all[2]).unwrap()), all[3..]);

    let mut interrupted = staged();
    interrupted.crash(0);
    let answer = interrupted.lock(3).unwrap();
    assert_eq!((answer.generation, answer.tags), (None, vec![]));
    let copies = vec![copy(&there, USER, all[0]), copy(&there, Tag::SYSTEM, Version::ZERO)];
    interrupted.take_up_with(&copying(3, all[1], &[USER, Tag::SYSTEM]), copies).unwrap();
    assert_eq!(
        interrupted.disk.0.entries.iter().map(|entry| entry.version).collect::<Vec<_>>(),
        [all[1]]
    );
}
