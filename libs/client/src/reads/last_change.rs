//! Finds the last change of any user's key up to a version, which etcd's API calls the revision.
//!
//! Read versions usually bring it along, as `versions::spans` describes. Otherwise it is read from the row that commit proxies
//! write with each change.

use std::time::Duration;

use plinth_types::{Key, LAST_CHANGE_KEY, Version};

use crate::attempts::Deadline;
use crate::env::Env;
use crate::error::ClientError;
use crate::reads::keys::KeyReader;
use crate::versions::ReadVersions;

/// A read version, and the last change up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LatestChange {
    /// The read version.
    pub version: Version,
    /// The result of [`Database::last_change`](crate::Database::last_change) for it.
    pub last_change: Version,
}

/// Looks up last changes.
pub(crate) struct LastChangeReader {
    env: Env,
    versions: ReadVersions,
    keys: KeyReader,
}

impl LastChangeReader {
    pub(super) fn new(env: &Env, versions: &ReadVersions, keys: &KeyReader) -> LastChangeReader {
        LastChangeReader { env: env.clone(), versions: versions.clone(), keys: keys.clone() }
    }

    /// Returns a read version with its last change.
    pub(crate) async fn latest(&self, within: Duration) -> Result<LatestChange, ClientError> {
        let deadline = Deadline::after(within);
        loop {
            let version = self.versions.latest(deadline).await?;
            match self.up_to(version, deadline.left()).await {
                // A recovery has come in between.
                Err(ClientError::TooOld) => {}
                result => return result.map(|last_change| LatestChange { version, last_change }),
            }
        }
    }

    /// Returns the last change up to a recent version. The row is read only if no known span contains that version.
    pub(crate) async fn up_to(
        &self,
        version: Version,
        within: Duration,
    ) -> Result<Version, ClientError> {
        if let Some(span) = self.versions.unchanged_span(version) {
            return Ok(*span.start());
        }

        let key = Key::from_static(LAST_CHANGE_KEY);
        let row = Box::pin(self.keys.value(version, &key, Deadline::after(within))).await?;

        // Without a row, no key has changed since the format level was raised. The epoch's first version is then the
        // lowest choice that no earlier result can have exceeded.
        let topology = self.env.topology().ok_or(ClientError::Ended)?;
        let stored = row.as_ref().and_then(Version::from_value);
        let start = stored.unwrap_or(topology.live.config.layout.first_version).min(version);
        self.versions.learn_span(start, version);
        Ok(start.max(topology.history_start(version).plus(1)).min(version))
    }
}
