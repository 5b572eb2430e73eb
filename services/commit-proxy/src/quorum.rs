//! Tracks each log's progress, decides which logs get a batch, and finds the batches that are committed. No I/O.
//!
//! A batch is committed once a quorum of every tag's logs has synced it, including the tags that it does not write
//! (invariant 4). A log acknowledges a version only with all earlier ones, so one number per log is enough.
//!
//! A log is *skipped* while too much is in flight to it, or after a push to it has failed, unless the quorum needs it. The proxy
//! then keeps only the newest skipped entry, and pushes it when the log may be able to take it. That entry reveals the gap, which
//! the log fills from the other logs. A frozen log therefore costs the proxy a bounded amount of memory.
//!
//! A log hears of a commit from the next entry, or earlier from a *notice*. It has at most one notice in flight, and gets none
//! while it is skipped.

pub(crate) mod faults;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::Assignment;
use plinth_api::log::Entry;
use plinth_system_config::LogQuorums;
use plinth_types::{Tag, Version};

use crate::command::{PeerFailure, Work};

/// A log with this many bytes or pushes in flight is skipped.
const MAX_BYTES: usize = 8 << 20;
const MAX_PUSHES: usize = 256;
/// The pause before a log that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// An entry on its way to a log.
#[derive(Debug)]
pub(crate) struct Push {
    /// The log's position in the assignment.
    pub(crate) log: usize,
    pub(crate) entry: Entry,
    bytes: usize,
}

/// A committed version on its way to a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Notice {
    /// The log's position in the assignment.
    pub(crate) log: usize,
    pub(crate) version: Version,
}

#[derive(Debug, Default)]
struct LogProgress {
    /// The log has synced everything up to here.
    durable: Version,
    pushes: usize,
    bytes: usize,
    /// Set while the log's last response was a failure.
    retry_at: Option<Duration>,
    /// The newest entry, if it is neither in flight nor acknowledged.
    unsent: Option<Entry>,
    /// The newest committed version that the log was sent, in a notice or with an entry.
    notified: Version,
    is_notice_in_flight: bool,
}

impl LogProgress {
    const fn has_capacity(&self) -> bool {
        self.pushes < MAX_PUSHES && self.bytes < MAX_BYTES
    }

    const fn is_skipped(&self) -> bool {
        self.retry_at.is_some() || !self.has_capacity()
    }

    /// Returns when the unsent entry may be pushed, unless that depends on a response.
    fn unsent_due(&self) -> Option<Duration> {
        self.unsent.as_ref()?;
        match self.retry_at {
            // A log that has failed is tried with one push at a time.
            Some(at) if self.pushes == 0 => Some(at),
            None if self.has_capacity() => Some(Duration::ZERO),
            Some(_) | None => None,
        }
    }

    fn begin(&mut self, log: usize, entry: Entry) -> Push {
        let mutations = entry.messages.iter().flat_map(|message| &message.mutations);
        let bytes = mutations.map(plinth_types::Mutation::size).sum();
        self.pushes += 1;
        self.bytes += bytes;
        self.notified = self.notified.max(entry.known_committed);
        Push { log, entry, bytes }
    }
}

/// A batch that is not committed yet.
#[derive(Debug)]
struct PendingBatch {
    batch: Work,
    /// For each log, true until its first push of the batch has failed. Each push has a time limit, and so has the batch.
    is_awaited: Vec<bool>,
}

/// The state of one epoch's logs, as this proxy sees it.
#[derive(Debug)]
pub(crate) struct Quorum {
    members: Arc<Assignment>,
    quorums: LogQuorums,
    /// The quorums that can confirm the epoch.
    confirming: Arc<LogQuorums>,
    logs: Vec<LogProgress>,
    pending: BTreeMap<Version, PendingBatch>,
    /// The version of the newest batch that was pushed.
    newest: Version,
    /// The logs that were first to confirm the epoch for the last read version.
    fastest: Arc<[usize]>,
}

impl Quorum {
    pub(crate) fn new(members: Arc<Assignment>) -> Quorum {
        let tags = members.logs.iter().map(|log| log.tags.as_slice());

        // A retired tag may leave the layout within the epoch, and a recovery then need not lock its logs (invariant 8).
        let current = BTreeSet::from_iter(members.shards.tags());
        let current: Vec<Vec<Tag>> = tags
            .clone()
            .map(|tags| tags.iter().copied().filter(|tag| current.contains(tag)).collect())
            .collect();
        let confirming = LogQuorums::new(current.iter().map(Vec::as_slice), members.majority);

        Quorum {
            quorums: LogQuorums::new(tags, members.majority),
            confirming: Arc::new(confirming),
            logs: members.logs.iter().map(|_| LogProgress::default()).collect(),
            pending: BTreeMap::new(),
            newest: Version::ZERO,
            fastest: (0..members.logs.len()).collect(),
            members,
        }
    }

    pub(crate) const fn members(&self) -> &Arc<Assignment> {
        &self.members
    }

    /// Returns the quorums, and the logs that a read round should ask first.
    pub(crate) fn confirmers(&self) -> (Arc<LogQuorums>, Arc<[usize]>) {
        (Arc::clone(&self.confirming), Arc::clone(&self.fastest))
    }

    pub(crate) fn set_fastest(&mut self, logs: Arc<[usize]>) {
        self.fastest = logs;
    }

    /// Returns the bytes in flight to the log that has the most.
    pub(crate) fn bytes_in_flight(&self) -> usize {
        self.logs.iter().map(|log| log.bytes).max().unwrap_or(0)
    }

    /// Returns the bytes in flight to one log.
    pub(crate) fn backlog_of(&self, log: usize) -> usize {
        self.logs[log].bytes
    }

    /// Returns the median of the logs' bytes in flight, which one slow log of three does not affect.
    pub(crate) fn typical_backlog(&self) -> usize {
        let mut bytes: Vec<usize> = self.logs.iter().map(|log| log.bytes).collect();
        bytes.sort_unstable();
        bytes.get(bytes.len() / 2).copied().unwrap_or(0)
    }

    /// Takes a batch's entries, one for each log, and returns the pushes to begin.
    pub(crate) fn push(&mut self, batch: Work, entries: Vec<Entry>) -> Vec<Push> {
        assert_eq!(entries.len(), self.logs.len(), "a batch has an entry for each log");
        let Some(version) = entries.first().map(|entry| entry.version) else { return Vec::new() };
        self.newest = self.newest.max(version);

        // Skip the logs that have failed or are congested. If the others are no quorum, the batch needs them all the same.
        let mut is_awaited: Vec<bool> = self.logs.iter().map(|log| !log.is_skipped()).collect();
        if !self.quorums.cover_every_tag(|log| is_awaited[log]) {
            is_awaited.fill(true);
        }

        // Only the newest entry is kept for a skipped log. Batches may be resolved out of order, so this may not be that one.
        let mut pushes = Vec::with_capacity(entries.len());
        for ((index, log), entry) in self.logs.iter_mut().enumerate().zip(entries) {
            if is_awaited[index] {
                log.unsent.take_if(|unsent| unsent.version < version);
                pushes.push(log.begin(index, entry));
            } else if version == self.newest {
                log.unsent = Some(entry);
            }
        }

        self.pending.insert(version, PendingBatch { batch, is_awaited });
        pushes
    }

    /// Records the result of a push: the log's durable version, or why there is none.
    ///
    /// # Errors
    /// A batch can no longer be committed, so the epoch must end.
    pub(crate) fn responded(
        &mut self,
        push: Push,
        result: Result<Version, PeerFailure>,
        now: Duration,
    ) -> Result<(), (Work, PeerFailure)> {
        let version = push.entry.version;
        let log = &mut self.logs[push.log];
        log.pushes -= 1;
        log.bytes -= push.bytes;

        // A success covers all earlier versions too. Responses may overtake each other, so the highest counts.
        let failure = match result {
            Ok(durable) => {
                log.durable = log.durable.max(durable);
                log.retry_at = None;
                log.unsent.take_if(|unsent| unsent.version <= durable);
                return Ok(());
            }
            Err(failure) => failure,
        };

        // Skip the log for a while. Keep its newest entry, because no later batch may come to reveal the gap.
        log.retry_at = Some(now + RETRY_PAUSE);
        if version == self.newest && version > log.durable {
            log.unsent = Some(push.entry);
        }

        // The batch is lost if the remaining logs are no quorum, or if this one has been locked by a later epoch.
        let Some(pending) = self.pending.get_mut(&version) else { return Ok(()) };
        pending.is_awaited[push.log] = false;
        let may_count = |log: usize| pending.is_awaited[log] || self.logs[log].durable >= version;
        if failure.is_superseded || !self.quorums.cover_every_tag(may_count) {
            return Err((pending.batch, failure));
        }
        Ok(())
    }

    /// Removes and returns the oldest batch, if it is committed.
    pub(crate) fn pop_committed(&mut self) -> Option<Work> {
        let oldest = self.pending.first_entry()?;
        let has_synced = |log: usize| self.logs[log].durable >= *oldest.key();
        if !self.quorums.cover_every_tag(has_synced) {
            return None;
        }
        Some(oldest.remove().batch)
    }

    /// Returns the notices to begin, for the logs that have not been sent a committed version. [`Quorum::notice_ended`]
    /// follows each.
    pub(crate) fn notices(&mut self, version: Version) -> Vec<Notice> {
        let mut notices = Vec::new();
        for (index, log) in self.logs.iter_mut().enumerate() {
            if log.notified < version && !log.is_notice_in_flight && !log.is_skipped() {
                log.notified = version;
                log.is_notice_in_flight = true;
                notices.push(Notice { log: index, version });
            }
        }
        notices
    }

    /// Records that a notice has left or failed.
    pub(crate) fn notice_ended(&mut self, log: usize) {
        self.logs[log].is_notice_in_flight = false;
    }

    /// Returns the time at which [`Quorum::retries`] has something to push.
    pub(crate) fn next_retry(&self) -> Option<Duration> {
        self.logs.iter().filter_map(LogProgress::unsent_due).min()
    }

    /// Returns the pushes that tell skipped logs how far the others are.
    pub(crate) fn retries(&mut self, now: Duration) -> Vec<Push> {
        let mut pushes = Vec::new();
        for (index, log) in self.logs.iter_mut().enumerate() {
            if let Some(due) = log.unsent_due()
                && due <= now
                && let Some(entry) = log.unsent.take()
            {
                pushes.push(log.begin(index, entry));
            }
        }
        pushes
    }
}

#[cfg(test)]
mod tests;
