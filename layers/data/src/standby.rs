//! The row that tells readers which state of the primary a standby's keys have.
//!
//! Every commit that changes the keys also writes it. It has the primary's versions, is empty while the keys are between two
//! states, and is absent while they have never had one.

use std::time::Duration;

use plinth_api::{ErrorCode, Problem, standby};
use plinth_client::{ClientError, Database};
use plinth_types::{BACKUP_KEYS, ClusterId, Key, KeyRange, Mutation, Value, Version};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::undo::Marker;

/// The pause between two reads of the row while the keys are between two states.
const POLL: Duration = Duration::from_millis(20);

fn key() -> Key {
    Key::from([BACKUP_KEYS, b"standby/view"].concat())
}

/// Returns the mutation that lets readers see the keys as those of the primary at `version`. No
/// user's key has changed there after `unchanged_since`.
#[must_use]
pub fn show(version: Version, unchanged_since: Version) -> Mutation {
    let versions = [version, unchanged_since].map(|it| it.0.to_be_bytes());
    Mutation::Set { key: key(), value: versions.concat().into() }
}

/// Returns the mutation that makes readers wait.
#[must_use]
pub fn hold() -> Mutation {
    Mutation::Set { key: key(), value: Value::default() }
}

/// Returns the mutation that makes readers fail.
#[must_use]
pub fn remove() -> Mutation {
    Mutation::Clear { key: key() }
}

/// A state of the primary that can be read at a standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbyView {
    /// The standby's own version, at which to read. It stays readable for a few seconds.
    pub local: Version,
    /// The version at which the primary had the same keys.
    pub primary: Version,
    /// The primary had the same users' keys at all versions from this one on.
    pub unchanged_since: Version,
    /// The keys of the primary's unfinished restore or import.
    unfinished: Option<KeyRange>,
}

impl StandbyView {
    /// Checks that this state of some keys may be served.
    ///
    /// # Errors
    /// The primary was restoring or importing some of them.
    pub fn check(&self, keys: &KeyRange) -> Result<(), ClientError> {
        if self.unfinished.as_ref().is_none_or(|it| it.intersection(keys).is_none()) {
            return Ok(());
        }
        let detail = "the primary is restoring or importing some of these keys";
        Err(ClientError::Refused(Box::new(Problem::new(ErrorCode::NotReady, detail))))
    }
}

/// Returns the newest state that a standby can serve, or `None` if the cluster is no standby. `database` must be
/// [one for restores](Database::for_restore).
///
/// # Errors
/// The cluster is unavailable, or its keys have no consistent state within the time.
pub async fn standby_view(
    database: &Database,
    within: Duration,
) -> Result<Option<StandbyView>, ClientError> {
    let deadline = Instant::now() + within;
    while database.is_standby() {
        let local = database.read_version(within).await?;
        let keys = [key(), Marker::key()];
        let mut rows = database.get_many_raw(&keys, local, within).await?;
        let (marker, row) = (rows.pop().flatten(), rows.pop().flatten());

        let problem = match row.as_ref().map(|it| it.as_bytes().as_chunks().0) {
            Some(&[primary, unchanged_since]) => {
                let [primary, unchanged_since] =
                    [primary, unchanged_since].map(u64::from_be_bytes).map(Version);
                let unfinished = match marker {
                    Some(marker) => unfinished_keys(database, &marker, local, within).await?,
                    None => None,
                };
                return Ok(Some(StandbyView { local, primary, unchanged_since, unfinished }));
            }
            Some(_) if Instant::now() + POLL < deadline => {
                sleep(POLL).await;
                continue;
            }
            Some(_) => Problem::new(
                ErrorCode::NotReady,
                "this standby is applying a large change; see `plinth status`",
            ),
            None => standby::unloaded(),
        };
        return Err(ClientError::Refused(Box::new(problem)));
    }
    Ok(None)
}

/// Returns the key of the row of the standby's job.
#[must_use]
pub fn job_key() -> Key {
    Key::from([BACKUP_KEYS, b"job/standby"].concat())
}

/// Returns the cluster whose state the standby has, from the row of its job.
#[must_use]
pub fn shown_cluster(row: &Value) -> Option<ClusterId> {
    #[derive(Deserialize)]
    struct JobRow {
        job: StandbyJob,
    }
    #[derive(Deserialize)]
    struct StandbyJob {
        state: Option<PrimaryState>,
    }
    #[derive(Deserialize)]
    struct PrimaryState {
        cluster: ClusterId,
    }

    let row: JobRow = serde_json::from_slice(row.as_bytes()).ok()?;
    Some(row.job.state?.cluster)
}

/// Returns the target of a marker, unless that is a stale one of another cluster than the primary.
async fn unfinished_keys(
    database: &Database,
    marker: &Value,
    version: Version,
    within: Duration,
) -> Result<Option<KeyRange>, ClientError> {
    let row = database.get_raw(&job_key(), version, within).await?;
    let primary = row.as_ref().and_then(shown_cluster);
    let own = primary.and_then(|cluster| Marker::of_cluster(marker, cluster).ok()?);
    Ok(own.map(|it| it.target).or_else(|| Marker::imported_keys(marker)))
}
