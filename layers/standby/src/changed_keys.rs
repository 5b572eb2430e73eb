//! Writes the [summary of changed keys](plinth_data::changed_keys), by which quiet watches continue
//! after a planned switch.

use std::convert::Infallible;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_backup::Error;
use plinth_backup::jobs::{Backup, Claim, Env, WITHIN};
use plinth_client::{ClientError, LatestChange};
use plinth_data::changed_keys::{ChangedKeys, inherited_key, own_key};
use plinth_types::{KeyRange, Mutation, Value, Version};
use tokio::time::sleep;

/// Returns the stored summary that the cluster's history continues, or an empty one at the start of that history.
pub(crate) async fn load(env: &Env) -> Result<ChangedKeys, Error> {
    let version = env.database.read_version(WITHIN).await?;
    let topology = env.topology()?;
    let rows = env.database.get_many_raw(&[own_key(), inherited_key()], version, WITHIN).await?;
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
pub(crate) async fn catch_up(summary: &mut ChangedKeys, env: &Env) -> Result<(), Error> {
    let LatestChange { version, last_change } = env.database.latest_change(WITHIN).await?;
    let keys = [KeyRange::user_keys()];
    while summary.through < version {
        match env.database.row_changes(&keys, summary.through, Duration::ZERO, WITHIN).await {
            Ok(page) => {
                for change in page.changes {
                    summary.ranges.add(&change.key, change.to.as_ref(), change.version);
                }
                summary.through = summary.through.max(page.version);
            }
            // Any key may have changed in history that is gone, or that no replica can read.
            Err(ClientError::Refused(problem))
                if matches!(problem.code, ErrorCode::HistoryGone | ErrorCode::Damaged) =>
            {
                let start = env.topology()?.history_start(version);
                if summary.through < start {
                    summary.floor = start;
                }
                summary.since = summary.since.max(last_change);
                summary.through = version;
            }
            Err(error) => return Err(error.into()),
        }
    }

    let topology = env.topology()?;
    if let Some(import) = topology.backups().imported.last() {
        summary.floor = summary.floor.max(import.completed);
    }

    // Whether a watch continues would tell a tenant which keys its predecessor had.
    for start in topology.live.recorded.config.tenancy.history_starts.values() {
        summary.floor = summary.floor.max(start.minus(1));
    }
    Ok(())
}

/// Returns the mutation with which a promoted cluster keeps its predecessor's summary, if that reaches the version that was
/// handed over. The cluster's keys must be those of that version, and its history must begin at `completed`.
pub(crate) fn inherit(
    encoded: &Value,
    handed_over: Version,
    completed: Version,
) -> Option<Mutation> {
    let summary = ChangedKeys::decode(encoded).filter(|it| it.through >= handed_over)?;
    let value = ChangedKeys { through: completed, ..summary }.encode();
    Some(Mutation::Set { key: inherited_key(), value })
}

/// Extends the primary's summary while it has a standby, so that a switch need only add the last moments.
pub(crate) async fn keep(env: &Env, claim: &Claim<'_, Backup>) -> Result<Infallible, Error> {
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
        None => load(env).await?,
    };
    let before = (summary.since, summary.ranges.newest());
    catch_up(&mut summary, env).await?;

    // Without changes the stored summary stays usable, because the feed resumes a quiet watch from any version.
    if before != (summary.since, summary.ranges.newest()) {
        claim
            .commit(vec![Mutation::Set { key: own_key(), value: summary.encode() }], |_| {})
            .await?;
    }
    *kept = Some(summary);
    Ok(())
}
