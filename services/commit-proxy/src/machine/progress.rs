//! Tracks how far the epoch has committed, and how much of that the sequencer and the logs have been told.

use std::time::Duration;

use plinth_api::ChangeTracker;
use plinth_api::sequencer::{BatchReport, LatestCommit};
use plinth_types::{VERSIONS_PER_SECOND, Version};

/// The epoch's only proxy reports to the sequencer once in so many versions, about a second, and when nothing follows.
/// The sequencer hands out no versions too far above what it knows to be committed.
const REPORTED_VERSIONS: u64 = VERSIONS_PER_SECOND;

/// A batch that a quorum of every tag's logs has synced.
pub(super) struct LoggedBatch {
    pub(super) report: BatchReport,
    /// True if the resolvers have accepted one of its transactions.
    pub(super) has_changes: bool,
    pub(super) is_system: bool,
    pub(super) is_empty: bool,
}

/// The versions that this proxy's batches have reached. All begin at the recovery version, and none goes back.
///
/// ```text
/// announced <= known_committed <= logged <= pushed
///                newest_change <= logged
///                     reported <= logged
/// ```
///
/// `known_committed` trails `logged` only while a report to the sequencer is in flight.
#[derive(Clone, Debug)]
pub(super) struct CommitProgress {
    /// The newest batch that was given to the logs.
    pushed: Version,
    /// A quorum of every tag's logs has synced everything up to here.
    logged: Version,
    /// The newest batch whose clients have their responses. Every new read version is at least this one.
    known_committed: Version,
    /// The value of `known_committed` that the last batch has carried to the logs' disks, or that an empty one is about to.
    /// Notices do not count, because a log that restarts forgets them.
    announced: Version,
    /// The newest logged batch that changes something.
    newest_change: Version,
    /// The newest batch that was reported to the sequencer, whether or not that has responded.
    reported: Version,
    /// When the proxy became idle with a change that no batch has announced to the logs.
    unannounced_since: Option<Duration>,
    /// True if the pending announcement must not wait, as that of the system transaction.
    is_urgent: bool,
    /// The last change of a user's key among this proxy's batches. With several proxies, only the sequencer knows the epoch's.
    changes: ChangeTracker,
}

impl CommitProgress {
    pub(super) fn new(recovery_version: Version) -> CommitProgress {
        CommitProgress {
            pushed: recovery_version,
            logged: recovery_version,
            known_committed: recovery_version,
            announced: recovery_version,
            newest_change: recovery_version,
            reported: recovery_version,
            unannounced_since: None,
            is_urgent: false,
            changes: ChangeTracker::new(recovery_version),
        }
    }

    pub(super) const fn known_committed(&self) -> Version {
        self.known_committed
    }

    /// Returns a committed version that covers every change whose clients have their responses. Nobody waits to hear of a later
    /// batch, and the storages would flush its version for nothing.
    pub(super) fn committed_change(&self) -> Version {
        self.newest_change.min(self.known_committed)
    }

    /// Ends the wait of the pending announcement, if there is one.
    pub(super) fn hasten_announcement(&mut self) {
        self.is_urgent |= self.newest_change > self.announced;
    }

    /// Returns the read version of an epoch that has no other proxy.
    pub(super) fn latest_commit(&self) -> LatestCommit {
        let version = self.known_committed;
        LatestCommit { version, last_change: self.changes.last_change(version) }
    }

    /// Records that a batch goes to the logs, and carries [`CommitProgress::known_committed`] there.
    pub(super) fn record_pushed(&mut self, version: Version) {
        self.pushed = self.pushed.max(version);
        self.announced = self.known_committed;
        self.assert_order();
    }

    /// Records a logged batch. Returns true if the sequencer must hear of it before its clients do.
    pub(super) fn record_logged(&mut self, batch: &LoggedBatch, is_only_proxy: bool) -> bool {
        let version = batch.report.version;
        self.logged = self.logged.max(version);
        self.changes.record(&batch.report);
        if batch.has_changes {
            self.newest_change = self.newest_change.max(version);
            self.is_urgent |= batch.is_system;
        }

        // The only proxy serves read versions by itself, so the sequencer may trail it.
        let is_overdue = version >= self.reported.plus(REPORTED_VERSIONS);
        let must_report = !is_only_proxy || is_overdue || batch.is_system || batch.is_empty;
        if must_report {
            self.reported = self.reported.max(version);
        }

        self.assert_order();
        must_report
    }

    /// Records that every new read version includes a logged batch.
    ///
    /// Logs and storages pass the known committed version on to clients, which must not get an earlier read version next. It
    /// therefore advances only now.
    pub(super) fn record_committed(&mut self, version: Version) {
        self.known_committed = self.known_committed.max(version);
        self.assert_order();
    }

    /// Returns true if an empty batch must begin now, because nothing else has announced the newest change within `wait`.
    /// `is_idle` is true if no batch is in flight and no transaction waits for one.
    pub(super) fn start_announcement(
        &mut self,
        is_idle: bool,
        now: Duration,
        wait: Duration,
    ) -> bool {
        let is_announced = self.newest_change <= self.announced;
        if is_announced {
            self.is_urgent = false;
        }
        if !is_idle || is_announced {
            self.unannounced_since = None;
            return false;
        }
        assert_eq!(self.known_committed, self.logged, "an idle proxy has no report in flight");

        let since = *self.unannounced_since.get_or_insert(now);
        if !self.is_urgent && now < since + wait {
            return false;
        }

        // The change counts as announced from now on, so one empty batch does not cause another.
        self.announced = self.known_committed;
        (self.unannounced_since, self.is_urgent) = (None, false);
        true
    }

    /// Returns the time at which [`CommitProgress::start_announcement`] stops waiting for another batch.
    pub(super) fn announcement_due(&self, wait: Duration) -> Option<Duration> {
        self.unannounced_since.map(|since| since + wait)
    }

    fn assert_order(&self) {
        let chain = [self.announced, self.known_committed, self.logged, self.pushed];
        assert!(
            chain.is_sorted() && self.newest_change.max(self.reported) <= self.logged,
            "the proxy's versions are out of order: {self:?}"
        );
    }
}
