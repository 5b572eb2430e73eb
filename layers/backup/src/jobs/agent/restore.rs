//! Turns a request to restore a prefix or a range into a job.

use std::time::Duration;

use plinth_api::backup::{KeyCounts, PlannedRestore, RestorePlan, RestoreRequest};
use plinth_client::ClientError;
use plinth_system_config::backup::{BackupError, Target};
use plinth_types::{Key, KeyRange};
use tokio::time::{Instant, sleep};

use super::{Agent, busy, refused};
use crate::jobs::claim::{Job as _, JobKind};
use crate::jobs::env::WITHIN;
use crate::jobs::restore::{Phase, Restoring, check_target};
use crate::jobs::rows::Rows;
use crate::plan::{Among, plan_among};
use crate::{At, Error};

/// How long a request waits for the counts of a dry run. A longer count continues as a job.
const COUNTING: Duration = Duration::from_secs(3);

impl Agent {
    /// Plans the restore of a prefix, and starts it or its dry run.
    ///
    /// # Errors
    /// The backup lacks the point, the target has keys, another restore is running, or a dry run finds that the restore
    /// would fail.
    pub async fn restore(&self, request: RestoreRequest) -> Result<PlannedRestore, Error> {
        let RestoreRequest { dry_run: is_dry_run, ttl_keys, .. } = request;
        // The job would wait for the fence, and then replace keys when nobody expects it any more.
        if !is_dry_run && self.env.topology()?.backups().prefix_import().is_some() {
            return Err(refused(&BackupError::Importing));
        }

        let plan = self.plan_restore(request).await?;
        let warnings = Vec::from_iter(self.versionstamp_warning(&plan).await?);
        let mut job = Restoring::new(plan.restore.clone()).staged(ttl_keys, is_dry_run);
        job.warnings.clone_from(&warnings);

        let keys = if is_dry_run {
            self.count(job).await?
        } else {
            self.submit(JobKind::Restore, job).await?;
            None
        };
        Ok(PlannedRestore { plan, keys, is_counting: is_dry_run && keys.is_none(), warnings })
    }

    /// Warns if the backup can have versionstamps that this cluster has not reached.
    async fn versionstamp_warning(&self, plan: &RestorePlan) -> Result<Option<String>, Error> {
        let (restored, latest) =
            (plan.restore.point.version, self.env.database.read_version(WITHIN).await?);
        Ok((latest < restored).then(|| format!(
            "the backup is at version {restored} and this cluster only at {latest}, so new versionstamps can sort before \
             restored ones; if keys or values contain any, start a new cluster with `plinth up --from` instead"
        )))
    }

    /// Starts a dry run in place of any other, and returns its counts if it ends soon.
    async fn count(&self, job: Restoring) -> Result<Option<KeyCounts>, Error> {
        let deadline = Instant::now() + COUNTING;
        let is_other = |it: &Restoring| it.id() != job.id();
        let start = |stored: Option<Restoring>| {
            Ok(stored.as_ref().is_none_or(is_other).then(|| job.clone()))
        };
        self.replace(JobKind::DryRun, start).await?;
        while Instant::now() < deadline {
            sleep(COUNTING / 100).await;
            let stored = Rows::read(&self.env).await?.record::<Restoring>(JobKind::DryRun);
            match stored.map(|it| it.job).filter(|it| !is_other(it)).map(|it| (it.phase, it.keys)) {
                None => break,
                Some((Phase::Done, keys)) => return Ok(keys),
                Some((Phase::Failed(why), _)) => return Err(Error::Refused(why)),
                Some(_) => {}
            }
        }
        Ok(None)
    }

    async fn plan_restore(&self, request: RestoreRequest) -> Result<RestorePlan, Error> {
        let RestoreRequest {
            location,
            timeline,
            version,
            unix_ms,
            prefix,
            into,
            from,
            to,
            overwrite,
            ..
        } = request;
        let into = into.unwrap_or_else(|| prefix.clone());
        let range = restored_range(&prefix, &into, from, to)?;
        let target = Target { prefix, into, overwrite, range };
        if target.prefix.is_system() || target.into.is_system() {
            return Err(ClientError::SystemKey.into());
        }
        let at = match (version, unix_ms) {
            (Some(_), Some(_)) => {
                return Err(Error::Settings("give either version or unix_ms".to_owned()));
            }
            _ => version.map(At::Version).or(unix_ms.map(At::Time)).unwrap_or(At::Latest),
        };
        let among = match (&timeline, &location) {
            (Some(id), _) => Among::Timeline(id),
            (None, Some(_)) => Among::All,
            (None, None) => Among::Cluster(self.cluster()?),
        };
        let store = self.env.open(&self.location(location).await?).await?;
        let at = self.resolve_idle(&store.location, at).await?;
        let mut plan = plan_among(&store, among, at).await?;
        plan.restore.target = Some(target);
        let running = Rows::read(&self.env).await?.record::<Restoring>(JobKind::Restore);
        if running.is_some_and(|it| it.job.is_running()) {
            return Err(busy(JobKind::Restore));
        }
        check_target(&self.env, &plan.restore).await?;
        Ok(plan)
    }
}

/// Returns the keys that a request's bounds select, if it has any.
fn restored_range(
    prefix: &Key,
    into: &Key,
    from: Option<Key>,
    to: Option<Key>,
) -> Result<Option<KeyRange>, Error> {
    if from.is_none() && to.is_none() {
        return Ok(None);
    }
    let refused = |why: &str| Error::Settings(why.to_owned());
    if prefix != into {
        return Err(refused("from and to cannot be combined with into"));
    }
    let range =
        KeyRange { from: from.unwrap_or_default(), to }.intersection(&KeyRange::of_prefix(prefix));
    range.map(Some).ok_or_else(|| refused("no key with the prefix lies between from and to"))
}
