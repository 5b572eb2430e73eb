//! The notices by which a proxy reports a commit without another batch.

use plinth_api::log::CommitNotice;
use plinth_log::Refusal;
use plinth_types::{Epoch, Version};

use crate::fixture::{Log, USER};
use crate::quorum::{BOTH, Quorum};

fn notice(epoch: u64, version: Version) -> CommitNotice {
    CommitNotice { epoch: Epoch(epoch), version }
}

#[test]
fn a_notice_reaches_pulls_without_a_write_and_only_an_entry_stores_it() {
    let mut log = Log::of_epoch_1();
    let versions = [0; 3].map(|_| log.append(&[USER]));
    assert_eq!(log.pull(USER, 1, versions[2]).unwrap().known_committed, versions[1]);

    log.machine.take_notice(notice(1, versions[2])).unwrap();
    log.machine.take_notice(notice(1, versions[0])).unwrap();
    assert_eq!(log.pull(USER, 1, versions[2]).unwrap().known_committed, versions[2]);
    assert!(log.machine.take_rows().is_none());

    log.crash(0);
    let locked = log.lock(2).unwrap();
    assert_eq!((locked.known_committed, locked.end), (versions[1], versions[2]));
}

#[test]
fn a_log_that_every_commit_needs_refuses_a_notice_of_what_it_lacks() {
    let mut log = Log::of_epoch_1();
    let version = log.append(&[USER]);

    let refused = log.machine.take_notice(notice(1, version.plus(10)));
    assert!(matches!(refused, Err(Refusal::Misfit { .. })), "{refused:?}");
    assert!(log.machine.known_committed() < version);
}

#[test]
fn a_notice_of_another_epoch_changes_nothing() {
    let mut log = Log::of_epoch_1();
    let kept = log.append(&[USER]);
    let void = log.append(&[USER]);
    let early = log.machine.take_notice(notice(2, void));
    assert!(matches!(early, Err(Refusal::NotOpen { .. })), "{early:?}");

    log.lock(2).unwrap();
    let locked_out = log.machine.take_notice(notice(1, void));
    assert!(matches!(locked_out, Err(Refusal::Stale { .. })), "{locked_out:?}");

    log.take_up(2, kept).unwrap();
    log.append(&[USER]);
    let late = log.machine.take_notice(notice(1, void));
    assert!(matches!(late, Err(Refusal::Stale { .. })), "{late:?}");
    assert_eq!(log.machine.known_committed(), kept);
}

#[test]
fn a_notice_tells_a_log_that_it_has_missed_a_batch() {
    let mut quorum = Quorum::new(&[BOTH, BOTH, BOTH], u64::MAX);
    quorum.commit(2, BOTH, &[0, 1, 2]);
    let missed = quorum.commit(1, BOTH, &[0, 1]).version;

    let log = &mut quorum.logs[2];
    log.machine.take_notice(notice(1, missed)).unwrap();
    assert!(log.machine.lacks_commits());
    assert_eq!(log.pull(USER, 1, Version::ZERO).unwrap().known_committed, log.machine.end());

    quorum.catch_up(2);
    assert_eq!(quorum.logs[2].pull(USER, 1, Version::ZERO).unwrap().known_committed, missed);
}
