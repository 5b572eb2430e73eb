//! The space that a log needs while the members of one tag are away.

use plinth_log::Limits;
use plinth_log::machine::Pushed;
use plinth_types::{Tag, Version};

use crate::fixture::{Log, MEMBERS, USER, entry};

/// The tag whose members pop nothing.
const LOST: Tag = Tag::SYSTEM;

/// Runs a compaction if the log asks for one, and returns whether it did.
fn compact_if_needed(log: &mut Log) -> bool {
    let mut position = log.machine.begin_compaction().filter(|_| log.machine.check_garbage());
    let is_needed = position.is_some();
    while let Some(next) = position {
        position = log.machine.compact(next, &log.disk).unwrap();
        log.sync();
    }
    is_needed
}

fn pop_by_members(log: &mut Log, tag: Tag, version: Version) {
    MEMBERS.iter().for_each(|member| log.pop(tag, *member, version).unwrap());
}

fn pull_all(log: &Log, tag: Tag) -> Vec<Version> {
    let (mut after, mut versions) = (Version::ZERO, Vec::new());
    while after < log.machine.durable() {
        let answer = log.pull(tag, 1, after).unwrap();
        versions.extend(answer.entries.iter().map(|entry| entry.version));
        after = answer.end;
    }
    versions
}

#[test]
fn a_log_grows_only_by_the_writes_of_a_lost_tag() {
    // The limits make compaction work on disk alone, and mostly in memory.
    for memory_bytes in [0, 4_000] {
        let mut log = Log::of_epoch_1_with(Limits { memory_bytes, ..Limits::default() });
        let (mut waiting, mut most_stored) = (Vec::new(), 0);
        for number in 0..1_000 {
            let is_mixed = number % 100 == 0;
            let version = log.append(if is_mixed { &[LOST, USER] } else { &[USER] });
            waiting.extend(is_mixed.then_some(version));
            pop_by_members(&mut log, USER, version);
            compact_if_needed(&mut log);
            most_stored = most_stored.max(log.disk.0.entries.len());
        }
        assert!(most_stored <= 35, "{most_stored} entries for {} writes", waiting.len());
        assert_eq!(
            log.disk.0.entries[0].messages.len(),
            1,
            "a mixed entry keeps only the lost tag"
        );
        assert_eq!(pull_all(&log, LOST), waiting);

        // A proxy's late retry no longer matches what is stored.
        let retry = entry(1, Version::ZERO, waiting[0], Version::ZERO, &[LOST, USER]);
        assert_eq!(log.machine.push(retry), Ok(Pushed::Duplicate));

        let end = log.machine.end();
        pop_by_members(&mut log, LOST, end);
        assert!(log.disk.0.entries.len() <= 1, "{:?}", log.disk.0.entries);
    }
}

#[test]
fn a_backlog_that_is_all_needed_is_not_compacted() {
    let mut log = Log::of_epoch_1_with(Limits { memory_bytes: 1_000, ..Limits::default() });
    for _ in 0..500 {
        log.append(&[USER]);
        assert!(!compact_if_needed(&mut log));
    }
}

#[test]
fn a_compaction_ends_when_the_log_is_locked() {
    let mut log = Log::of_epoch_1();
    log.append(&[LOST]);
    let popped = log.append(&[USER]);
    let end = log.append(&[]);
    pop_by_members(&mut log, USER, popped);
    let position = log.machine.begin_compaction().unwrap();
    log.lock(2).unwrap();
    assert!(log.machine.begin_compaction().is_none());
    log.take_up(2, end).unwrap();
    assert!(log.machine.begin_compaction().is_none(), "no entry of the new epoch is durable");
    assert!(log.machine.compact(position, &log.disk).unwrap().is_none());
    log.sync();
    assert_eq!(log.disk.0.entries.len(), 3);
}
