//! Lets the watches of a primary continue after a planned switch, if their keys have not changed (ADR 45).
//!
//! A promoted cluster has no history. So a primary with a standby summarizes which keys have changed when, and hands that
//! summary over with its last commits. The summary may name keys that have not changed, but never omits one.
//!
//! | key below `\xff/backup/changed/` | value |
//! |---|---|
//! | `own` | the summary that this primary keeps extending |
//! | `inherited` | its predecessor's summary, as of the end of the promotion |

use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_client::{ClientError, Database};
use plinth_types::{BACKUP_KEYS, Key, KeyRange, RangeVersions, Value, Version};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// Returns the key of the summary that this primary keeps extending.
#[must_use]
pub fn own_key() -> Key {
    Key::from([BACKUP_KEYS, b"changed/own"].concat())
}

/// Returns the key of the summary of this primary's predecessor.
#[must_use]
pub fn inherited_key() -> Key {
    Key::from([BACKUP_KEYS, b"changed/inherited"].concat())
}

fn is_history_gone(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(problem) if problem.code == ErrorCode::HistoryGone)
}

/// A summary of the changes of users' keys. Its encoding is part of the backup format.
#[derive(Default, Serialize, Deserialize)]
pub struct ChangedKeys {
    /// Lower versions may belong to lost commits, an imported etcd or a former tenant, so no watch continues from them.
    pub floor: Version,
    /// `ranges` has every change after this version, up to `through`.
    pub since: Version,
    /// The version up to which the changes have been added.
    pub through: Version,
    /// The ranges that have changed, with the version of the last change in each.
    pub ranges: RangeVersions,
}

impl ChangedKeys {
    /// Returns the stored form.
    #[must_use]
    pub fn encode(&self) -> Value {
        // Every collection has a known length, so this cannot fail.
        postcard::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes the stored form, unless it is malformed.
    #[must_use]
    pub fn decode(value: &Value) -> Option<ChangedKeys> {
        postcard::from_bytes(value.as_bytes()).ok()
    }
}

/// Decides which watches of the previous primary continue in this cluster. Each gateway has one.
#[derive(Default)]
pub struct InheritedWatches {
    /// The start of the history for which the row was read last, and its summary. Only its `through` can change during that history.
    cached: Mutex<(Version, Option<Arc<ChangedKeys>>)>,
}

impl InheritedWatches {
    /// Returns the version after which to serve a watch that asks for the changes after `after`. That is the start of this
    /// cluster's history if the range has certainly not changed in between, and otherwise `after` itself.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn resume_after(
        &self,
        database: &Database,
        range: &KeyRange,
        after: Version,
        within: Duration,
    ) -> Result<Version, ClientError> {
        let origin = database.topology().and_then(|it| it.backups().origin.clone());
        let Some(origin) = origin.filter(|it| it.promoted.is_some() && after < it.completed) else {
            return Ok(after);
        };

        let decide = async {
            loop {
                match self.is_unchanged(database, range, after, origin.completed, within).await {
                    // A recovery has come in between.
                    Err(ClientError::TooOld) => {}
                    result => return result,
                }
            }
        };
        let late = |_| ClientError::Unavailable {
            within_ms: within.as_millis() as u64,
            detail: "cannot read which keys the previous primary has changed".to_owned(),
        };
        let is_unchanged = timeout(within, Box::pin(decide)).await.map_err(late)??;
        Ok(if is_unchanged { origin.completed } else { after })
    }

    async fn is_unchanged(
        &self,
        database: &Database,
        range: &KeyRange,
        after: Version,
        completed: Version,
        within: Duration,
    ) -> Result<bool, ClientError> {
        let summary = self.summary(database, completed, within).await?;
        let Some(summary) = summary.filter(|it| it.floor <= after) else { return Ok(false) };
        if summary.since <= after && !summary.ranges.is_after(range, after) {
            return Ok(true);
        }
        if range.as_single().is_none() {
            return Ok(false);
        }

        // The summary merges busy neighbours, such as the keys of a lock. A row that is old enough settles the doubt.
        let page = match database.scan_rows(range, completed, 1, within).await {
            Err(error) if is_history_gone(&error) => {
                let latest = database.read_version(within).await?;
                database.scan_rows(range, latest, 1, within).await?
            }
            result => result?,
        };
        Ok(page.rows.first().and_then(|it| it.row.changed).is_some_and(|changed| changed <= after))
    }

    async fn summary(
        &self,
        database: &Database,
        completed: Version,
        within: Duration,
    ) -> Result<Option<Arc<ChangedKeys>>, ClientError> {
        let mut cached = self.cached.lock().await;
        if cached.0 != completed {
            let version = database.read_version(within).await?;
            let row = database.get_raw(&inherited_key(), version, within).await?;

            // A later promotion or import leaves the row behind.
            let summary = row.as_ref().and_then(ChangedKeys::decode);
            *cached = (completed, summary.filter(|it| it.through >= completed).map(Arc::new));
        }
        Ok(cached.1.clone())
    }
}
