//! What a storage refuses, and how the wire says it.

use plinth_api::loss::DiscardedCommits;
use plinth_api::storage::{OLDEST_VERSION, PARTIAL_HISTORY};
use plinth_api::{ErrorCode, FenceError, Problem};
use plinth_runtime::Runtime;
use plinth_service::Failure;
use plinth_store::StoreError;
use plinth_system_config::EncodeError;
use plinth_types::{Epoch, Key, StoreId, Tag, Version};

use crate::format::tables::{DAMAGED_HISTORY, DAMAGED_ROWS};

/// Why a request is refused. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// The request is not for the epoch being served.
    #[error(transparent)]
    EpochFence(#[from] FenceError),
    /// Its epoch is below one that this storage has seen, on its disk or in a request.
    #[error("epoch {asked} is over: this storage has seen epoch {seen}")]
    Over {
        /// The request's epoch.
        asked: Epoch,
        /// The newest epoch that it has seen.
        seen: Epoch,
    },
    /// An assignment that can't be.
    #[error("the assignment can't be: {0}")]
    Assignment(String),
    /// The same director assigns the same epoch with another generation.
    #[error("epoch {0} is assigned already, with another generation")]
    Reassigned(Epoch),
    /// The assignment continues a history that lacks commits of this storage.
    #[error("version {} is committed here, but epoch {} continues from version {}", .0.newest, .0.epoch, .0.recovery_version)]
    Discarded(DiscardedCommits),
    /// The version has not arrived.
    #[error("version {asked} has not arrived at this storage, which is at {at}: ask again shortly")]
    Future {
        /// The version asked for.
        asked: Version,
        /// How far the storage is.
        at: Version,
    },
    /// The version is no longer readable, or never was.
    #[error("version {asked} is not readable, the oldest that is is {oldest}")]
    TooOld {
        /// The version asked for.
        asked: Version,
        /// The oldest readable version.
        oldest: Version,
    },
    /// The version is older than the history.
    #[error(
        "version {asked} is no longer kept; on this replica, the oldest readable version is {oldest}"
    )]
    PastGone {
        /// The version asked for.
        asked: Version,
        /// The oldest version in the history.
        oldest: Version,
        /// False if this replica may lack the version only because it is a new copy.
        has_expired: bool,
    },
    /// A later transaction replaced rows of the requested keys without keeping them.
    #[error(
        "version {0} of these keys is no longer kept, because a later transaction removed too much data to keep"
    )]
    RangeGone(Version),
    /// Some of the changes that are asked for are no longer kept.
    #[error(
        "changes after version {asked} are no longer kept, only those after {oldest}: read the keys again, and watch \
         from there"
    )]
    HistoryGone {
        /// The version asked for.
        asked: Version,
        /// The oldest version after which all changes are kept.
        oldest: Version,
        /// False if this replica may lack the version only because it is a new copy.
        has_expired: bool,
    },
    /// The version is from before a loss, so its history may include commits that were lost.
    #[error(
        "version {0} is from before a manual recovery that gave up data, or a shard's abandonment: read the keys again"
    )]
    ReadBeforeLoss(Version),
    /// A watcher is at a version from before a loss, so it may have seen commits that were lost.
    #[error(
        "version {asked} is from before a manual recovery that gave up data, or a shard's abandonment: read the keys again, and watch from there"
    )]
    WatchBeforeLoss {
        /// The version asked for.
        asked: Version,
        /// The oldest version after which a watch can start.
        oldest: Version,
    },
    /// The key is not held here.
    #[error("the shard of key {0:?} is not held here: read the layout again")]
    WrongShard(Key),
    /// The storage has no copy of the key that may be read.
    #[error("tag {0} is still being copied to this storage: ask a member of its team")]
    Joining(Tag),
    /// A tag would be copied or deleted while something else of it is being written.
    #[error("tag {0} is being written")]
    Writing(Tag),
    /// Another directory is asked for.
    #[error("this storage has directory {here}, not {asked}")]
    OtherStore {
        /// The directory that is asked for.
        asked: StoreId,
        /// The one that is here.
        here: StoreId,
    },
    /// A part of a tag that is not held here, or not wholly.
    #[error("there is no whole copy of these keys of tag {0} here")]
    NoCopy(Tag),
    /// More is asked for than one read may.
    #[error("a read may ask for {limit} keys and ranges, not {asked}")]
    TooMuch {
        /// How many are asked for.
        asked: usize,
        /// How many may be.
        limit: usize,
    },
    /// The values asked for are more than one answer holds.
    #[error("the values of one read may have {0} bytes together: ask for fewer keys at a time")]
    TooLarge(usize),
    /// Too many requests wait.
    #[error("{0} requests are already waiting for a version or for the disk")]
    Waiting(usize),
    /// The memory for responses is taken.
    #[error("too many large values are being read at once")]
    NoMemory,
    /// Too many watches wait.
    #[error("{0} watches wait already: watch fewer keys")]
    Watches(usize),
    /// A newer configuration is kept.
    #[error("the configuration of {kept} is kept already, and is not replaced by that of {asked}")]
    OlderConfig {
        /// The stamp of what is kept.
        kept: String,
        /// The stamp of what should be.
        asked: String,
    },
    /// The configuration can't be written.
    #[error("the configuration can't be kept")]
    BadConfig(#[from] EncodeError),
    /// The kept configuration can't be read.
    #[error("the kept configuration can't be read: {0}")]
    DamagedConfig(String),
    /// The disk refuses.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A second read has confirmed that some rows of a range are corrupt.
    #[error(transparent)]
    DamagedRange(StoreError),
    /// A second read has confirmed that a key's row or value is corrupt.
    #[error("the key {0:?} cannot be read at this storage: {1}")]
    DamagedKey(Key, StoreError),
    /// The storage is not ready for this request yet.
    #[error("{0}")]
    Starting(&'static str),
}

impl Refusal {
    /// Tells a simulation if this is due to rows that contradict each other. There, only a bug causes that.
    pub(crate) fn mark_if_inconsistent(&self, runtime: &Runtime) {
        if let Refusal::Store(StoreError::Corrupt { path, .. }) = self
            && [DAMAGED_ROWS, DAMAGED_HISTORY].contains(&path.as_str())
        {
            runtime.mark("storage.inconsistent_rows");
        }
    }

    /// Marks any corruption as confirmed, for a read that has been made twice.
    pub(crate) fn confirmed(self) -> Refusal {
        match self {
            Refusal::Store(error @ StoreError::Corrupt { .. }) => Refusal::DamagedRange(error),
            other => other,
        }
    }

    /// Returns the store's error if this is due to a failed read of the disk, which may pass.
    pub(crate) fn damage(&self) -> Option<&StoreError> {
        match self {
            Refusal::Store(error @ (StoreError::Corrupt { .. } | StoreError::Io { .. })) => {
                Some(error)
            }
            _ => None,
        }
    }

    /// The code that says it on the wire.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Refusal::EpochFence(error) => Problem::from(*error).code,
            Refusal::Over { .. } => ErrorCode::StaleEpoch,
            Refusal::Assignment(_) | Refusal::BadConfig(_) => ErrorCode::InvalidRequest,
            Refusal::Reassigned(_) | Refusal::OlderConfig { .. } => ErrorCode::Superseded,
            Refusal::Discarded(_) => ErrorCode::PreconditionFailed,
            Refusal::Future { .. } => ErrorCode::FutureVersion,
            Refusal::TooOld { .. }
            | Refusal::PastGone { .. }
            | Refusal::RangeGone(_)
            | Refusal::ReadBeforeLoss(_) => ErrorCode::TransactionTooOld,
            Refusal::HistoryGone { .. } | Refusal::WatchBeforeLoss { .. } => ErrorCode::HistoryGone,
            Refusal::WrongShard(_)
            | Refusal::Joining(_)
            | Refusal::OtherStore { .. }
            | Refusal::NoCopy(_) => ErrorCode::WrongShard,
            Refusal::TooMuch { .. } | Refusal::TooLarge(_) => ErrorCode::LimitExceeded,
            Refusal::Waiting(_)
            | Refusal::NoMemory
            | Refusal::Watches(_)
            | Refusal::Store(StoreError::NotCached) => ErrorCode::Overloaded,
            Refusal::Store(StoreError::Full { .. }) => ErrorCode::DiskFull,
            Refusal::DamagedConfig(_)
            | Refusal::DamagedRange(_)
            | Refusal::DamagedKey(..)
            | Refusal::Store(
                StoreError::Corrupt { .. } | StoreError::Io { .. } | StoreError::Locked { .. },
            ) => ErrorCode::Damaged,
            Refusal::Starting(_) | Refusal::Writing(_) => ErrorCode::NotReady,
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        let detail = match &refusal {
            Refusal::BadConfig(source) => format!("{refusal}: {source}"),
            _ => refusal.to_string(),
        };
        let mut problem = Problem::new(refusal.code(), detail);
        if let Refusal::HistoryGone { oldest, .. }
        | Refusal::PastGone { oldest, .. }
        | Refusal::WatchBeforeLoss { oldest, .. } = refusal
        {
            problem = problem.with(OLDEST_VERSION, oldest.0);
        }
        match refusal {
            Refusal::EpochFence(error) => Problem::from(error).into(),
            Refusal::DamagedRange(_) => problem.with_corruption(None).into(),
            Refusal::DamagedKey(key, _) => problem.with_corruption(Some(&key)).into(),
            Refusal::Discarded(commits) => commits.attach_to(problem).into(),
            Refusal::Over { seen, .. } => problem.with_latest_epoch(seen).into(),
            Refusal::HistoryGone { has_expired: false, .. }
            | Refusal::PastGone { has_expired: false, .. } => {
                problem.with(PARTIAL_HISTORY, true).into()
            }
            _ => problem.into(),
        }
    }
}

/// A recovery has discarded a committed version, which happens only if a log has lost synced writes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "tag {tag} has version {version} of epoch {version_epoch} {what}, above the recovery version \
     {recovery_version} of epoch {epoch}"
)]
pub struct Breach {
    /// The tag.
    pub tag: Tag,
    /// What the version is: `on disk` or `as known to be committed`.
    pub what: &'static str,
    /// The version.
    pub version: Version,
    /// The epoch that it was heard in.
    pub version_epoch: Epoch,
    /// RV.
    pub recovery_version: Version,
    /// The epoch that begins.
    pub epoch: Epoch,
}
