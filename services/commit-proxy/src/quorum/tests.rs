use plinth_api::commit_proxy::LogPeer;
use plinth_api::log::TagMutations;
use plinth_types::{Mutation, Value};

use super::*;
use crate::samples::{EPOCH, assignment, log_failure, peer};

const THREE_LOGS: &[&[u32]] = &[&[0, 1], &[0, 1], &[0, 1]];
const NONE: [u64; 0] = [];

/// A [`Quorum`] whose logs are played by the test. Batch n has version n.
struct Logs {
    quorum: Quorum,
    in_flight: Vec<Push>,
    /// The value that every batch writes, to an empty key.
    value: Value,
    now: Duration,
}

impl Logs {
    fn new(tags: &[&[u32]], majority: bool) -> Logs {
        let logs = tags.iter().enumerate().map(|(log, tags)| LogPeer {
            peer: peer(&format!("log-1@node-{log}")),
            tags: tags.iter().copied().map(Tag).collect(),
        });
        let members = Assignment { logs: logs.collect(), majority, ..assignment(EPOCH) };
        let quorum = Quorum::new(Arc::new(members));
        Logs { quorum, in_flight: Vec::new(), value: Value::default(), now: Duration::ZERO }
    }

    /// Pushes a batch, and returns the logs that get it.
    fn push(&mut self, version: u64) -> Vec<usize> {
        let mutation = Mutation::Set { key: "".into(), value: self.value.clone() };
        let entry = Entry {
            epoch: EPOCH,
            prev: Version(version - 1),
            version: Version(version),
            known_committed: Version::ZERO,
            messages: vec![TagMutations::new(Tag(0), vec![mutation])],
            traceparent: None,
            row_fields: false,
        };

        let entries = vec![entry; self.quorum.members().logs.len()];
        let pushes = self.quorum.push(Work(version), entries);
        let logs = pushes.iter().map(|push| push.log).collect();
        self.in_flight.extend(pushes);
        logs
    }

    /// Begins the retries that are due, and returns their logs and versions.
    fn retry(&mut self) -> Vec<(usize, u64)> {
        let pushes = self.quorum.retries(self.now);
        let retried = pushes.iter().map(|push| (push.log, push.entry.version.0)).collect();
        self.in_flight.extend(pushes);
        retried
    }

    fn respond(
        &mut self,
        log: usize,
        version: u64,
        result: Result<Version, PeerFailure>,
    ) -> Result<(), (Work, PeerFailure)> {
        let is_meant = |push: &Push| push.log == log && push.entry.version == Version(version);
        let position = self.in_flight.iter().position(is_meant).expect("the push is in flight");
        let push = self.in_flight.remove(position);
        self.quorum.responded(push, result, self.now)
    }

    /// Has logs acknowledge a push, and returns the batches that this commits.
    fn acknowledge(&mut self, logs: &[usize], version: u64) -> Vec<u64> {
        for log in logs {
            self.respond(*log, version, Ok(Version(version))).unwrap();
        }
        std::iter::from_fn(|| self.quorum.pop_committed()).map(|batch| batch.0).collect()
    }

    fn fail(&mut self, log: usize, version: u64) -> Result<(), (Work, PeerFailure)> {
        self.respond(log, version, Err(log_failure(log, false)))
    }
}

/// Returns three logs that have committed batch 1, which log 2 has failed.
fn with_failed_log() -> Logs {
    let mut logs = Logs::new(THREE_LOGS, true);
    logs.push(1);
    assert_eq!(logs.fail(2, 1), Ok(()));
    assert_eq!(logs.acknowledge(&[0, 1], 1), [1]);
    logs
}

#[test]
fn a_log_gets_one_notice_at_a_time_and_none_while_it_is_skipped() {
    fn notified(logs: &mut Logs, version: u64) -> Vec<usize> {
        logs.quorum.notices(Version(version)).iter().map(|notice| notice.log).collect()
    }

    let mut logs = with_failed_log();
    assert_eq!(notified(&mut logs, 1), [0, 1]);
    logs.quorum.notice_ended(0);
    assert_eq!(notified(&mut logs, 1).len(), 0, "a version is sent once");

    logs.push(2);
    assert_eq!(logs.acknowledge(&[0, 1], 2), [2]);
    assert_eq!(notified(&mut logs, 2), [0]);
    logs.quorum.notice_ended(1);
    assert_eq!(notified(&mut logs, 2), [1]);

    // The entry that the skipped log gets is older than the last commit.
    logs.now += RETRY_PAUSE;
    assert_eq!(logs.retry(), [(2, 2)]);
    logs.acknowledge(&[2], 2);
    assert_eq!(notified(&mut logs, 2), [2]);
}

#[test]
fn a_batch_commits_once_at_a_majority() {
    let mut logs = Logs::new(THREE_LOGS, true);
    assert_eq!(logs.push(1), [0, 1, 2]);

    assert_eq!(logs.acknowledge(&[2], 1), NONE);
    assert_eq!(logs.acknowledge(&[0], 1), [1]);
    assert_eq!(logs.acknowledge(&[1], 1), NONE);
    assert_eq!(logs.quorum.next_retry(), None);
}

#[test]
fn a_batch_needs_a_majority_of_every_tag_and_not_of_all_logs() {
    let tags: &[&[u32]] = &[&[0], &[0], &[0, 1], &[1], &[1], &[]];
    let mut logs = Logs::new(tags, true);

    // Four logs of six include only one of tag 1, which the batch does not even write.
    logs.push(1);
    assert_eq!(logs.acknowledge(&[0, 1, 2, 5], 1), NONE);
    assert_eq!(logs.acknowledge(&[4], 1), [1]);

    // Three of six are enough if they include two of each tag.
    logs.push(2);
    assert_eq!(logs.acknowledge(&[1, 2, 3], 2), [2]);
}

#[test]
fn an_acknowledgement_covers_earlier_batches_which_commit_first() {
    let mut logs = Logs::new(THREE_LOGS, true);
    for version in 1..=3 {
        logs.push(version);
    }

    assert_eq!(logs.acknowledge(&[0], 3), NONE);
    assert_eq!(logs.acknowledge(&[1], 2), [1, 2]);

    // A late response does not set its log back.
    assert_eq!(logs.acknowledge(&[0], 1), NONE);
    assert_eq!(logs.acknowledge(&[2], 3), [3]);
}

#[test]
fn a_frozen_log_is_skipped_at_the_limit_of_bytes_or_pushes() {
    for (bytes, limit) in [(MAX_BYTES / 8, 8), (1, MAX_PUSHES)] {
        let mut logs = Logs::new(THREE_LOGS, true);
        logs.value = Value::from(vec![0_u8; bytes]);
        let last = 2 * limit as u64;
        for version in 1..=last {
            assert_eq!(logs.push(version).contains(&2), version <= limit as u64);
            assert_eq!(logs.acknowledge(&[0, 1], version), [version]);
        }
        assert_eq!((logs.in_flight.len(), logs.quorum.bytes_in_flight()), (limit, limit * bytes));
        assert_eq!(logs.quorum.next_retry(), None);

        // The log resumes, and gets only the newest of the entries that it has missed.
        assert_eq!(logs.acknowledge(&[2], 1), NONE);
        assert_eq!(logs.quorum.next_retry(), Some(Duration::ZERO));
        assert_eq!(logs.retry(), [(2, last)]);
        assert_eq!(logs.quorum.next_retry(), None);
    }
}

#[test]
fn a_failed_log_is_retried_with_the_newest_entry_until_it_responds() {
    let mut logs = with_failed_log();
    for version in [2, 3] {
        assert_eq!(logs.push(version), [0, 1]);
        assert_eq!(logs.acknowledge(&[0, 1], version), [version]);
    }
    assert!(logs.retry().is_empty(), "the pause is not over");

    // No further batch comes, so the same entry is tried after each pause.
    for attempt in 1..=2_u32 {
        logs.now = RETRY_PAUSE * attempt;
        assert_eq!(logs.quorum.next_retry(), Some(logs.now));
        assert_eq!(logs.retry(), [(2, 3)]);
        assert_eq!(logs.fail(2, 3), Ok(()));
    }

    // Only one retry is in flight at a time.
    logs.now += RETRY_PAUSE;
    assert_eq!(logs.retry(), [(2, 3)]);
    assert_eq!(logs.push(4), [0, 1]);
    assert_eq!(logs.quorum.next_retry(), None);

    // After a response, the log gets every batch again. The next one makes the unsent entry unnecessary.
    assert_eq!(logs.acknowledge(&[2], 3), NONE);
    assert_eq!(logs.push(5), [0, 1, 2]);
    assert_eq!(logs.quorum.next_retry(), None);
}

#[test]
fn a_skipped_log_gets_a_batch_that_has_no_quorum_without_it() {
    let mut logs = with_failed_log();

    // Log 1 has synced batch 2, although that push fails. It is now skipped too.
    logs.push(2);
    logs.push(3);
    assert_eq!(logs.acknowledge(&[0, 1], 3), [2, 3]);
    assert_eq!(logs.fail(1, 2), Ok(()));

    assert_eq!(logs.push(4), [0, 1, 2]);
    assert_eq!(logs.acknowledge(&[0, 2], 4), [4]);
}

#[test]
fn a_skipped_log_counts_once_it_has_caught_up() {
    let mut logs = with_failed_log();
    assert_eq!(logs.push(2), [0, 1]);
    assert_eq!(logs.acknowledge(&[0], 2), NONE);

    // Log 1 has frozen.
    logs.now = RETRY_PAUSE;
    assert_eq!(logs.retry(), [(2, 2)]);
    assert_eq!(logs.acknowledge(&[2], 2), [2]);
    assert_eq!(logs.fail(1, 2), Ok(()));
}

#[test]
fn a_batch_fails_only_when_some_tag_can_have_no_quorum() {
    let tags: &[&[u32]] = &[&[0], &[0], &[0], &[1], &[1], &[1]];
    let mut logs = Logs::new(tags, true);
    logs.push(1);

    assert_eq!(logs.fail(0, 1), Ok(()));
    assert_eq!(logs.fail(3, 1), Ok(()));
    assert_eq!(logs.acknowledge(&[1, 2, 4], 1), NONE);
    assert_eq!(logs.fail(5, 1), Err((Work(1), log_failure(5, false))));
}

#[test]
fn a_batch_does_not_wait_for_a_skipped_log_when_another_fails() {
    let mut logs = with_failed_log();
    assert_eq!(logs.push(2), [0, 1]);
    assert_eq!(logs.fail(1, 2), Err((Work(2), log_failure(1, false))));
}

#[test]
fn a_superseded_log_fails_a_batch_unless_that_has_committed() {
    let mut logs = Logs::new(THREE_LOGS, true);
    logs.push(1);
    logs.push(2);
    assert_eq!(logs.acknowledge(&[0, 1], 1), [1]);

    let locked = log_failure(2, true);
    assert_eq!(logs.respond(2, 1, Err(locked.clone())), Ok(()));
    assert_eq!(logs.respond(2, 2, Err(locked.clone())), Err((Work(2), locked)));
}

#[test]
fn without_the_majority_every_log_is_awaited_and_none_is_skipped() {
    let tags: &[&[u32]] = &[&[0, 1], &[0, 1], &[0, 1], &[]];
    let mut logs = Logs::new(tags, false);
    logs.value = Value::from(vec![0_u8; MAX_BYTES]);

    for version in 1..=3 {
        assert_eq!(logs.push(version), [0, 1, 2, 3]);
        assert_eq!(logs.acknowledge(&[0, 1, 2], version), NONE);
    }
    assert_eq!(logs.acknowledge(&[3], 2), [1, 2]);
    assert_eq!(logs.fail(3, 3), Err((Work(3), log_failure(3, false))));
}

#[test]
fn the_logs_of_a_retired_tag_confirm_no_read_version() {
    let (quorums, _) =
        Logs::new(&[&[0, 1], &[0, 1], &[0, 1, 9], &[9], &[9]], true).quorum.confirmers();
    assert!(quorums.cover_some_tag(|log| log == 1 || log == 2));
    assert!(!quorums.cover_some_tag(|log| log >= 2));
}
