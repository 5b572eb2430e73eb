//! The error that changes of backups and of standbys share.

use crate::Unsupported;

/// Why a [`BackupChange`](crate::backup::BackupChange) is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// A setting is invalid.
    #[error("{0}")]
    Invalid(String),
    /// Another restore is in progress.
    #[error("a restore from {0} is in progress; follow it with `plinth backup status`")]
    Restoring(String),
    /// An import of etcd is running, or was interrupted.
    #[error("an import has not finished; see `plinth status`")]
    Importing,
    /// The cluster's keys are a copy of a running etcd's.
    #[error(
        "the cluster follows etcd; see `plinth follow`, and first switch to the cluster with `plinth promote`"
    )]
    Following,
    /// The change is for a primary.
    #[error("this cluster is a standby; make the change at its primary")]
    Standby,
    /// The change is for a standby.
    #[error("this cluster is not a standby")]
    NoStandby,
    /// The change would write, and an operator has forbidden that.
    #[error("the cluster is read-only, until an administrator runs `plinth read-only off`")]
    ReadOnly,
    /// The cluster's format level is too low.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// The configuration has just been rebuilt.
    #[error("the cluster is finding out whether it was a standby before `plinth recover`; retry")]
    UnknownRole,
}
