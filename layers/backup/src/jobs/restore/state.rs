//! The stored state of a restore.

use plinth_api::backup::{KeyCounts, TtlKeys};
use plinth_client::ClientError;
use plinth_system_config::backup::Restore;
use plinth_types::Key;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::jobs::claim::{Config, Job, JobKind};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::jobs) enum Phase {
    /// A staged restore is in progress, and can still be undone.
    Staged(Step),
    /// A staged restore is putting its target back, after this failure or after a cancellation.
    Undoing(Option<String>),
    /// A direct restore has written nothing yet.
    Preparing,
    /// A direct restore is writing.
    Loading,
    /// An earlier release's direct restore of a prefix is still to remove the keys that it has written.
    Cancelling,
    /// The data is complete, and the configuration is still to be changed.
    Loaded,
    Done,
    Cancelled,
    Failed(String),
}

/// The steps of a staged restore. Only the last changes the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::jobs) enum Step {
    Staging,
    Checking,
    Indexing,
    /// Comes first if the target must be empty.
    Fencing,
    Replacing,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::jobs) struct Restoring {
    pub(in crate::jobs) restore: Restore,
    pub(in crate::jobs) phase: Phase,
    /// A direct restore's next object, and the next entry in it.
    pub(super) position: (usize, usize),
    pub(in crate::jobs) percent: u32,
    pub(in crate::jobs) rows: u64,
    pub(in crate::jobs) bytes: u64,
    #[serde(default)]
    pub(in crate::jobs) leased_keys: u64,
    #[serde(default)]
    pub(in crate::jobs) warnings: Vec<String>,
    /// The counts of the check, and later those of the result.
    #[serde(default)]
    pub(in crate::jobs) keys: Option<KeyCounts>,
    #[serde(default)]
    pub(super) ttl_keys: Option<TtlKeys>,
    /// True if the job ends after the check.
    #[serde(default)]
    pub(super) is_dry_run: bool,
    /// The number of staged layers.
    #[serde(default)]
    pub(super) layers: u32,
    /// The position of the first object that no layer covers.
    #[serde(default)]
    pub(super) staged: usize,
    /// The key at which the current step continues.
    #[serde(default)]
    pub(super) cursor: Option<Key>,
    /// The counts of the current step, up to the cursor.
    #[serde(default)]
    pub(super) progress: KeyCounts,
    /// The number of batches that were saved for undoing.
    #[serde(default)]
    pub(super) batches: u64,
}

impl Restoring {
    /// Returns a direct restore.
    pub(in crate::jobs) fn new(restore: Restore) -> Restoring {
        Restoring {
            restore,
            phase: Phase::Preparing,
            position: (0, 0),
            percent: 0,
            rows: 0,
            bytes: 0,
            leased_keys: 0,
            warnings: Vec::new(),
            keys: None,
            ttl_keys: None,
            is_dry_run: false,
            layers: 0,
            staged: 0,
            cursor: None,
            progress: KeyCounts::default(),
            batches: 0,
        }
    }

    /// Turns a new restore of a prefix into a staged one, or into its dry run.
    pub(in crate::jobs) fn staged(self, ttl_keys: Option<TtlKeys>, is_dry_run: bool) -> Restoring {
        let first = if is_dry_run || self.overwrites() { Step::Staging } else { Step::Fencing };
        Restoring { phase: Phase::Staged(first), ttl_keys, is_dry_run, ..self }
    }

    pub(super) fn overwrites(&self) -> bool {
        self.restore.target.as_ref().is_some_and(|target| target.overwrite)
    }

    /// Returns true if a staged restore is about to write its target, or has written a part of it.
    pub(super) fn needs_fence(&self) -> bool {
        match self.phase {
            Phase::Staged(step) => step == Step::Replacing,
            Phase::Undoing(_) => self.batches > 0,
            _ => false,
        }
    }

    /// Returns true if a staged restore fails with this error instead of retrying.
    pub(super) fn gives_up_on(&self, error: &Error) -> bool {
        match error {
            // Nobody cancels a dry run, and while it runs its objects cannot expire.
            Error::Unavailable(_)
            | Error::Cluster(ClientError::Unavailable { .. } | ClientError::NoStorage { .. }) => {
                self.is_dry_run
            }
            // A repair of the credentials could come much later, when nobody expects keys to be replaced.
            Error::Settings(_) | Error::NeedsKey(_) => self.is_dry_run || self.overwrites(),
            error => error.needs_operator(),
        }
    }

    pub(super) fn begin(&mut self, step: Step) {
        (self.phase, self.cursor, self.progress) =
            (Phase::Staged(step), None, KeyCounts::default());
    }

    /// Records the progress of the check or the replacement.
    pub(super) fn advance(&mut self, cursor: Option<Key>, counts: KeyCounts, bytes: u64) {
        (self.cursor, self.progress) = (cursor, counts);
        (self.rows, self.bytes) = (self.rows.max(counts.restored), self.bytes + bytes);
        // Staging counts for the first tenth, and the check for the second.
        let handled = |it: KeyCounts| it.restored + it.deleted;
        let share = self.keys.map(|total| 80 * handled(counts) / handled(total).max(1));
        self.percent = share.map_or(10, |share| 20 + share.min(79) as u32);
    }

    pub(super) fn finish(&mut self, phase: Phase, counts: KeyCounts) {
        (self.phase, self.percent, self.keys) = (phase, 100, Some(counts));
        (self.rows, self.leased_keys) = (counts.restored, counts.left_out);
    }
}

impl Job for Restoring {
    fn pending(kind: JobKind, config: &Config, stored: Option<Restoring>) -> Option<Restoring> {
        let configured = config.backups.restore().filter(|_| kind == JobKind::Restore);
        match (stored, configured) {
            (Some(stored), _) => (stored.is_running() || configured.is_some()).then_some(stored),
            (None, None) => None,
            (None, Some(whole @ Restore { target: None, .. })) => {
                Some(Restoring::new(whole.clone()))
            }
            // The row precedes the configuration, so its shard was abandoned. The target must not stay fenced for ever.
            (None, Some(restore)) => {
                let why = "the restore's progress was lost with a shard, and its target may be incomplete; repeat it with --overwrite";
                Some(Restoring {
                    phase: Phase::Failed(why.to_owned()),
                    ..Restoring::new(restore.clone())
                })
            }
        }
    }

    fn id(&self) -> String {
        self.restore.id.clone()
    }

    fn is_running(&self) -> bool {
        !matches!(self.phase, Phase::Done | Phase::Cancelled | Phase::Failed(_))
    }

    fn cancel(&mut self) {
        if matches!(self.phase, Phase::Staged(_)) {
            self.phase = Phase::Undoing(None);
        }
    }
}
