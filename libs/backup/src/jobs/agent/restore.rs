//! Turns a request to restore a prefix or a range into a job.

use plinth_api::backup::{RestorePlan, RestoreRequest};
use plinth_client::ClientError;
use plinth_system_config::SHARDS_LEVEL;
use plinth_system_config::backup::Target;
use plinth_types::{Key, KeyRange};

use super::{Agent, busy};
use crate::jobs::claim::{Job as _, JobKind};
use crate::jobs::restore::{Restoring, check_target};
use crate::jobs::supervisor::Rows;
use crate::plan::{Among, plan_among};
use crate::{At, Error};

impl Agent {
    /// Returns the keys that a request's bounds select, if it has any.
    fn restored_range(
        &self,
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
        // A gateway of an earlier release would ignore the range, and overwrite the whole prefix.
        if self.env.topology()?.live.recorded.config.format_level < SHARDS_LEVEL {
            return Err(refused("from and to need format level 11: run `plinth config raise`"));
        }
        let range = KeyRange { from: from.unwrap_or_default(), to }
            .intersection(&KeyRange::of_prefix(prefix));
        range.map(Some).ok_or_else(|| refused("no key with the prefix lies between from and to"))
    }

    /// Plans the restore of a prefix, and starts it unless this is a dry run.
    ///
    /// # Errors
    /// The backup lacks the point, the target has keys, or another restore is running.
    pub async fn restore(&self, request: RestoreRequest) -> Result<RestorePlan, Error> {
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
            dry_run,
        } = request;
        let into = into.unwrap_or_else(|| prefix.clone());
        let range = self.restored_range(&prefix, &into, from, to)?;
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
        if !dry_run {
            self.submit(JobKind::Restore, Restoring::new(plan.restore.clone())).await?;
        }
        Ok(plan)
    }
}
