//! How a backup or restore fails.

use plinth_api::{ErrorCode, Problem};
use plinth_client::ClientError;
use plinth_system_config::backup::Point;

use crate::format_point;

/// Why an operation on a backup failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The destination failed or did not respond. Retrying may help.
    #[error("{0}")]
    Unavailable(String),
    /// The location, credentials or key cannot be used.
    #[error("{0}")]
    Settings(String),
    /// An object is encrypted, and the location names no key.
    #[error("{0}")]
    NeedsKey(String),
    /// A required object does not exist.
    #[error("the object {0} is missing")]
    Missing(String),
    /// An object is not what was written.
    #[error("the object {object} is damaged: {detail}")]
    Damaged {
        /// The object's URL.
        object: String,
        /// What is wrong with it.
        detail: String,
    },
    /// A point needs an object that is missing, but earlier points do not.
    #[error(
        "{cause}; the nearest restorable states are from {} to {}; restore the last one with --at {}",
        format_point(*.first),
        format_point(*.last),
        .last.version
    )]
    Hole {
        /// Why the point cannot be restored.
        cause: Box<Error>,
        /// The end of the snapshot before the hole.
        first: Point,
        /// The last point before the hole.
        last: Point,
    },
    /// The backup or the cluster cannot satisfy the request.
    #[error("{0}")]
    Refused(String),
    /// The timeline cannot be continued.
    #[error("{0}")]
    Interrupted(String),
    /// The job was taken over, cancelled, or disturbed by a recovery. It continues from its stored state.
    #[error("the job's stored state has changed")]
    Superseded,
    /// The cluster failed a request.
    #[error(transparent)]
    Cluster(#[from] ClientError),
}

impl Error {
    /// Returns true if retrying cannot help until an operator acts.
    #[must_use]
    pub const fn needs_operator(&self) -> bool {
        match self {
            Error::Settings(_)
            | Error::NeedsKey(_)
            | Error::Missing(_)
            | Error::Damaged { .. }
            | Error::Hole { .. }
            | Error::Refused(_) => true,
            Error::Unavailable(_)
            | Error::Interrupted(_)
            | Error::Superseded
            | Error::Cluster(_) => false,
        }
    }

    /// Returns true if the cluster has no good copy of some data that was read.
    pub(crate) fn is_lost_data(&self) -> bool {
        matches!(self, Error::Cluster(ClientError::Refused(problem)) if problem.code == ErrorCode::Damaged)
    }

    pub(crate) const fn needs_key(&self) -> bool {
        matches!(self, Error::NeedsKey(_))
    }

    /// Returns true if an object is missing or damaged.
    pub const fn is_damage(&self) -> bool {
        matches!(self, Error::Missing(_) | Error::Damaged { .. } | Error::Hole { .. })
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let code = match &error {
            Error::Cluster(error) => return error.clone().into(),
            Error::Unavailable(_) => ErrorCode::PeerUnavailable,
            Error::Settings(_) | Error::NeedsKey(_) => ErrorCode::InvalidRequest,
            Error::Missing(_) | Error::Damaged { .. } | Error::Hole { .. } | Error::Refused(_) => {
                ErrorCode::Unsatisfiable
            }
            Error::Interrupted(_) | Error::Superseded => ErrorCode::NotReady,
        };
        Problem::new(code, error.to_string())
    }
}
