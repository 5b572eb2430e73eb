//! Lets the watches of a primary continue after a planned switch, if their keys have not changed (ADR 45).
//!
//! A promoted cluster has no history. So a primary with a standby summarizes which keys have changed when, and hands that
//! summary over with its last commits. The summary may name keys that have not changed, but never omits one.
//!
//! | key below `\xff/backup/changed/` | value |
//! |---|---|
//! | `own` | the summary that this primary keeps extending |
//! | `inherited` | its predecessor's summary, as of the end of the promotion |

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_client::{ClientError, Database, LatestChange};
use plinth_types::{BACKUP_KEYS, Key, KeyRange, Mutation, RangeVersions, Value, Version};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::backup::Backup;
use super::claim::Claim;
use super::env::{Env, WITHIN};
use crate::Error;

const OWN: &[u8] = b"own";
const INHERITED: &[u8] = b"inherited";

fn key(name: &[u8]) -> Key {
    Key::from([BACKUP_KEYS, b"changed/", name].concat())
}

fn is_history_gone(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(problem) if problem.code == ErrorCode::HistoryGone)
}

/// A summary of the changes of users' keys. Its encoding is part of the backup format.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ChangedKeys {
    /// Lower versions may belong to lost commits, an imported etcd or a former tenant, so no watch continues from them.
    floor: Version,
    /// `ranges` has every change after this version, up to `through`.
    since: Version,
    through: Version,
    ranges: RangeVersions,
}

impl ChangedKeys {
    pub(super) fn encode(&self) -> Value {
        // Every collection has a known length, so this cannot fail.
        postcard::to_vec(self).unwrap_or_default().into()
    }

    fn decode(value: &Value) -> Option<ChangedKeys> {
        postcard::from_bytes(value.as_bytes()).ok()
    }

    /// Returns the stored summary that the cluster's history continues, or an empty one at the start of that history.
    pub(super) async fn load(env: &Env) -> Result<ChangedKeys, Error> {
        let version = env.database.read_version(WITHIN).await?;
        let topology = env.topology()?;
        let rows = env.database.get_many_raw(&[key(OWN), key(INHERITED)], version, WITHIN).await?;
        let decode = |index: usize| rows[index].as_ref().and_then(ChangedKeys::decode);

        // A gateway that had not heard of the promotion may have inherited again, after clients had begun to write.
        let promoted = topology.backups().origin.as_ref().map_or(Version::ZERO, |it| it.completed);
        let inherited = decode(1).map(|it| ChangedKeys { through: it.through.min(promoted), ..it });

        let start = topology.history_start(version);
        let empty =
            ChangedKeys { floor: start, since: start, through: start, ..ChangedKeys::default() };
        Ok(decode(0).into_iter().chain(inherited).find(|it| it.through >= start).unwrap_or(empty))
    }

    /// Adds the changes up to the latest version.
    pub(super) async fn catch_up(&mut self, env: &Env) -> Result<(), Error> {
        let LatestChange { version, last_change } = env.database.latest_change(WITHIN).await?;
        let keys = [KeyRange::user_keys()];
        while self.through < version {
            match env.database.row_changes(&keys, self.through, Duration::ZERO, WITHIN).await {
                Ok(page) => {
                    for change in page.changes {
                        self.ranges.add(&change.key, change.to.as_ref(), change.version);
                    }
                    self.through = self.through.max(page.version);
                }
                // Any key may have changed in history that is gone, or that no replica can read.
                Err(ClientError::Refused(problem))
                    if matches!(problem.code, ErrorCode::HistoryGone | ErrorCode::Damaged) =>
                {
                    let start = env.topology()?.history_start(version);
                    if self.through < start {
                        self.floor = start;
                    }
                    self.since = self.since.max(last_change);
                    self.through = version;
                }
                Err(error) => return Err(error.into()),
            }
        }

        let topology = env.topology()?;
        if let Some(import) = topology.backups().imported.last() {
            self.floor = self.floor.max(import.completed);
        }

        // Whether a watch continues would tell a tenant which keys its predecessor had.
        for start in topology.live.recorded.config.tenancy.history_starts.values() {
            self.floor = self.floor.max(start.minus(1));
        }
        Ok(())
    }

    /// Returns the mutation with which a promoted cluster keeps its predecessor's summary, if that reaches the version that was
    /// handed over. The cluster's keys must be those of that version, and its history must begin at `completed`.
    pub(super) fn inherit(
        encoded: &Value,
        handed_over: Version,
        completed: Version,
    ) -> Option<Mutation> {
        let summary = ChangedKeys::decode(encoded).filter(|it| it.through >= handed_over)?;
        let value = ChangedKeys { through: completed, ..summary }.encode();
        Some(Mutation::Set { key: key(INHERITED), value })
    }
}

/// Extends the primary's summary while it has a standby, so that a switch need only add the last moments.
pub(super) async fn keep(env: &Env, claim: &Claim<'_, Backup>) -> Result<Infallible, Error> {
    let mut kept = None;
    loop {
        env.await_config(|it| it.backups.has_standby).await;

        // The backup must not fail for the sake of watches, and its writer reports an outage.
        if let Err(error) = extend(env, claim, &mut kept).await {
            tracing::debug!(%error, "cannot summarize the changed keys");
        }
        sleep(env.limits.segment_interval).await;
    }
}

async fn extend(
    env: &Env,
    claim: &Claim<'_, Backup>,
    kept: &mut Option<ChangedKeys>,
) -> Result<(), Error> {
    let mut summary = match kept.take() {
        Some(summary) => summary,
        None => ChangedKeys::load(env).await?,
    };
    let before = (summary.since, summary.ranges.newest());
    summary.catch_up(env).await?;

    // Without changes the stored summary stays usable, because the feed resumes a quiet watch from any version.
    if before != (summary.since, summary.ranges.newest()) {
        claim
            .commit(vec![Mutation::Set { key: key(OWN), value: summary.encode() }], |_| {})
            .await?;
    }
    *kept = Some(summary);
    Ok(())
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
            let row = database.get_raw(&key(INHERITED), version, within).await?;

            // A later promotion or import leaves the row behind.
            let summary = row.as_ref().and_then(ChangedKeys::decode);
            *cached = (completed, summary.filter(|it| it.through >= completed).map(Arc::new));
        }
        Ok(cached.1.clone())
    }
}
