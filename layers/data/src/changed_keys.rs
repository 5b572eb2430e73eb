//! Lets the watches of a primary continue after a planned switch, if their keys have not changed (ADR 45).
//!
//! A promoted cluster has no history. So a primary with a standby summarizes which keys have changed when, and hands that
//! summary over with its last commits. The summary may name keys that have not changed, but never omits one.
//!
//! | key below `\xff/backup/changed/` | value |
//! |---|---|
//! | `own` | the summary that this primary keeps extending |
//! | `inherited` | its predecessor's summary, as of the end of the promotion |
//! | `etcd` | the [summary of an etcd](crate::etcd_history) whose keys this cluster has taken over |

use std::sync::Arc;
use std::time::Duration;

use plinth_client::{ClientError, Database};
use plinth_types::{BACKUP_KEYS, Key, KeyRange, RangeVersions, Value, Version};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::etcd_history::{self, EtcdHistory};
use crate::first_rows::FirstRows;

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

/// The summaries that describe the time before the cluster's history.
#[derive(Default)]
struct Predecessors {
    primary: Option<ChangedKeys>,
    etcd: Option<EtcdHistory>,
}

/// The kind of position at which a client resumes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Numbering {
    /// A version of Plinth's own API, which no etcd can have issued.
    Versions,
    /// A revision of etcd's API.
    Revisions,
}

/// Decides which watches of the previous primary, or of an etcd, continue in this cluster. Each gateway has one.
#[derive(Default)]
pub(crate) struct InheritedWatches {
    /// The start of the history for which the rows were read last, and their summaries. Their ranges do not change during that history.
    cached: Mutex<(Version, Arc<Predecessors>)>,
}

impl InheritedWatches {
    /// Returns the version after which to serve a watch that asks for the changes after `after`. That is the start of this
    /// cluster's history if the range has certainly not changed in between, and otherwise `after` itself.
    pub(crate) async fn resume_after(
        &self,
        database: &Database,
        range: &KeyRange,
        after: Version,
        numbering: Numbering,
        within: Duration,
    ) -> Result<Version, ClientError> {
        let origin = database.topology().and_then(|it| it.backups().origin.clone());
        let Some(origin) = origin.filter(|it| after < it.completed) else { return Ok(after) };
        if origin.promoted.is_none() && numbering == Numbering::Versions {
            return Ok(after);
        }

        let rows = FirstRows { database, start: origin.completed, within };
        let decide = async {
            loop {
                match self.is_unchanged(&rows, range, after, numbering).await {
                    // A recovery has come in between.
                    Err(ClientError::TooOld) => {}
                    result => return result,
                }
            }
        };
        let late = |_| ClientError::Unavailable {
            within_ms: within.as_millis() as u64,
            detail: "cannot read which keys had changed before this cluster took over".to_owned(),
        };
        let is_unchanged = timeout(within, Box::pin(decide)).await.map_err(late)??;
        Ok(if is_unchanged { origin.completed } else { after })
    }

    async fn is_unchanged(
        &self,
        rows: &FirstRows<'_>,
        range: &KeyRange,
        after: Version,
        numbering: Numbering,
    ) -> Result<bool, ClientError> {
        let predecessors = self.predecessors(rows).await?;
        if let Some(etcd) = &predecessors.etcd {
            return Ok(
                numbering == Numbering::Revisions && etcd.is_unchanged(rows, range, after).await?
            );
        }

        let Some(summary) = predecessors.primary.as_ref().filter(|it| it.floor <= after) else {
            return Ok(false);
        };
        if summary.since <= after && !summary.ranges.is_after(range, after) {
            return Ok(true);
        }

        // The summary merges busy neighbours, such as the keys of a lock. A row that is old enough settles the doubt.
        Ok(range.as_single().is_some() && rows.is_key_older(range, after).await?)
    }

    async fn predecessors(&self, rows: &FirstRows<'_>) -> Result<Arc<Predecessors>, ClientError> {
        let FirstRows { database, start, within } = *rows;
        let mut cached = self.cached.lock().await;
        if cached.0 != start {
            let version = database.read_version(within).await?;
            let keys = [inherited_key(), etcd_history::key()];
            let stored = database.get_many_raw(&keys, version, within).await?;

            // A later promotion or import leaves the rows behind.
            let primary = stored[0].as_ref().and_then(ChangedKeys::decode);
            let etcd = stored[1].as_ref().and_then(EtcdHistory::decode);
            let predecessors = Predecessors {
                primary: primary.filter(|it| it.through >= start),
                etcd: etcd.filter(|it| it.completed >= start),
            };
            *cached = (start, Arc::new(predecessors));
        }
        Ok(Arc::clone(&cached.1))
    }
}
