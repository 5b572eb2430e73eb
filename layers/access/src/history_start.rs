//! Keeps a user who was granted vacated keys from the history of their previous user.
//!
//! The director sets the user's history start together with the grant. It is a revision without events, so it is never
//! above the current revision, and a watch may begin with it.

use plinth_api::ErrorCode;
use plinth_api::storage::OLDEST_VERSION;
use plinth_service::Failure;
use plinth_types::Version;

use super::principal::{Principal, Role};

impl Principal {
    /// Returns the oldest version at which the caller may read, and whose changes it may watch.
    pub fn history_start(&self) -> Version {
        match self.role() {
            Role::User(known) => known.rights.history_start,
            _ => Version::ZERO,
        }
    }

    /// Requires access to a version that the caller has named, if it has named one.
    pub fn check_history_start(&self, version: Option<Version>) -> Result<(), Failure> {
        let start = self.history_start();
        if version.is_none_or(|version| version >= start) {
            return Ok(());
        }

        let detail = format!(
            "the history of this user begins at version {start}, when it was granted keys that a user has had before; read the \
             keys again"
        );
        Err(Failure::new(ErrorCode::HistoryGone, detail).with(OLDEST_VERSION, start.0))
    }
}
