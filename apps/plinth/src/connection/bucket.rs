//! Reaches a backup without a cluster, with the command's own credentials.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use plinth_api::backup::RestorePlan;
use plinth_backup::{
    At, Destinations, Error, RealDestinations, Store, format_point, original_config, plan,
    restored_config,
};
use plinth_foreman::preparation;
use plinth_node::cluster_file::{ClusterFile, FromBackup};
use plinth_runtime::Runtime;
use plinth_standby::plan_standby;
use plinth_system_config::backup::{Fence, Location, Standby};
use plinth_system_config::{Parameters, WORKERS_PER_NODE};
use plinth_types::{Key, Version};
use serde::{Deserialize, Serialize};

use crate::flags::{AccessArgs, FromArgs};
use crate::output::size;

/// Returns a location that also works in a gateway, which has another directory and environment.
pub(crate) fn location(url: &str, access: &AccessArgs) -> anyhow::Result<Location> {
    let variable = |name: &str| {
        std::env::var(name).ok().filter(|it| !it.is_empty() && url.starts_with("s3://"))
    };
    let absolute = |path: &PathBuf| {
        let path = std::path::absolute(path)?;
        path.to_str()
            .map(str::to_owned)
            .with_context(|| format!("{} is not valid UTF-8", path.display()))
    };
    let location = Location {
        url: url.to_owned(),
        endpoint: access
            .endpoint
            .clone()
            .or_else(|| variable("AWS_ENDPOINT_URL_S3"))
            .or_else(|| variable("AWS_ENDPOINT_URL")),
        region: access
            .region
            .clone()
            .or_else(|| variable("AWS_REGION"))
            .or_else(|| variable("AWS_DEFAULT_REGION")),
        credentials_file: access.credentials_file.as_ref().map(absolute).transpose()?,
        instance_credentials: access.instance_credentials,
        key_file: access.key_file.as_ref().map(absolute).transpose()?,
    };
    location.check()?;
    Ok(location)
}

/// Opens a backup, and blocks until `work` is done with it.
pub(crate) fn with_store<T>(
    location: &Location,
    work: impl AsyncFnOnce(&Store) -> Result<T, Error>,
) -> anyhow::Result<T> {
    let destinations: Arc<dyn Destinations> = Arc::new(RealDestinations);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        work(&Store::open(&Runtime::real(), &destinations, location).await?).await
    });
    runtime.shutdown_background();
    Ok(result?)
}

/// Describes what a restore reads.
pub(crate) fn describe(
    RestorePlan { restore, snapshot_rows, objects, bytes }: &RestorePlan,
) -> String {
    format!(
        "the state of {}, from timeline {} of {}: a snapshot of {snapshot_rows} rows and its log, {} in {objects} objects",
        format_point(restore.point),
        restore.timeline,
        restore.location.url,
        size(*bytes)
    )
}

/// The backup that a new cluster restores or follows, and the original's parameters and manual shard boundaries.
#[derive(Serialize, Deserialize)]
pub(crate) struct Source {
    at: Option<String>,
    pub(crate) plan: RestorePlan,
    /// Present if the cluster follows the backup. Such a source is never saved.
    #[serde(skip)]
    standby: Option<Box<Standby>>,
    parameters: Parameters,
    boundaries: BTreeSet<Key>,
    has_users: bool,
}

impl Source {
    /// Reads the backup of `--from` or `--standby-of`. Returns `None` without these flags, or if an earlier run of the
    /// same command has written `cluster_file`: the cluster then resumes its restore, or has finished it.
    ///
    /// `--standby-of` accepts any existing cluster, because two clusters take turns as the standby.
    pub(crate) fn find(args: &FromArgs, cluster_file: &Path) -> anyhow::Result<Option<Source>> {
        let Some(url) = args.url() else {
            let is_unused =
                AccessArgs { key_file: None, ..args.access.clone() } == AccessArgs::default();
            ensure!(is_unused, "the flags for access to a backup need --from or --standby-of");
            return Ok(None);
        };

        let location = location(url, &args.access)?;
        if cluster_file.exists() && !args.dry_run {
            let is_same = |from: FromBackup| {
                let Fence::Restore(restore) = &from.fence else { return false };
                let is_same_timeline =
                    args.timeline.as_ref().is_none_or(|id| *id == restore.timeline);
                restore.location.url == url
                    && from.at == args.at.map(|at| at.to_string())
                    && is_same_timeline
            };
            ensure!(
                args.is_standby() || ClusterFile::read(cluster_file)?.from.is_some_and(is_same),
                "{} belongs to an existing cluster, which is never overwritten; restore into an empty directory, or delete this one if it holds only a failed restore",
                cluster_file.display()
            );
            return Ok(None);
        }

        let (mut plan, standby, original, has_users) = with_store(&location, async |store| {
            let timeline = args.timeline.as_deref();
            let (plan, standby) = if args.is_standby() {
                let planned = plan_standby(store, timeline).await?;
                (planned.plan, Some(planned.standby))
            } else {
                (plan(store, timeline, args.at.unwrap_or(At::Latest)).await?, None)
            };
            let original = original_config(store, &plan.restore).await?;

            // A restored cluster reads the users last, so find out now whether it can. A standby copies its primary's.
            let accounts = match args.is_standby() {
                true => original.clone(),
                false => restored_config(store, &plan.restore).await?,
            };
            // Users who are not checked must not displace those of `--users-file`, or the cluster would be open.
            let has_users = !accounts.users.is_empty() && accounts.checks_users();
            Ok((plan, standby, original, has_users))
        })?;
        plan.restore.version_floor =
            plan.restore.version_floor.max(Version(args.min_version.unwrap_or(0)));

        Ok(Some(Source {
            at: args.at.map(|at| at.to_string()),
            plan,
            standby,
            parameters: original.parameters,
            boundaries: original.sharding.pinned,
            has_users,
        }))
    }

    /// Stores this backup in a node's data directory. Unlike a flag it is lost with the disk, so it is restored only once.
    pub(crate) fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        let path = data_dir.join(preparation::RESTORE);
        let write = || {
            let mut file = File::create(&path)?;
            // The node may run as another user. The file names credentials, but contains none.
            file.set_permissions(Permissions::from_mode(0o644))?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.sync_all()?;
            File::open(data_dir)?.sync_all()
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the backup that [`Source::save`] has stored, if any. A damaged file is an error, or the cluster would be
    /// founded empty.
    pub(crate) fn load(data_dir: &Path) -> anyhow::Result<Option<Source>> {
        let path = data_dir.join(preparation::RESTORE);
        let context = || format!("cannot read {}; repeat `plinth init --data-dir`", path.display());
        match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => {
                serde_json::from_slice(&read.with_context(context)?).map(Some).with_context(context)
            }
        }
    }

    const fn is_standby(&self) -> bool {
        self.standby.is_some()
    }

    /// Describes the state that the new cluster begins with, and whether it follows the backup afterwards.
    pub(crate) fn describe(&self) -> String {
        let sequel =
            if self.is_standby() { ", and then its later changes as a standby" } else { "" };
        format!("{}{sequel}", describe(&self.plan))
    }

    /// Makes a new cluster restore this backup, with those of the original's parameters that fit its nodes.
    ///
    /// # Errors
    /// The file has users, but the cluster is a standby that would replace them and be open to everybody.
    pub(crate) fn apply(&self, file: &mut ClusterFile) -> anyhow::Result<()> {
        ensure!(
            !self.is_standby() || self.has_users || file.users.is_empty(),
            "a standby has the users of its primary, which checks none; add the users there, or leave out --users-file"
        );

        let (original, nodes) = (&self.parameters, file.initial_nodes.len() as u32);
        // A cluster with fewer nodes than the default number of copies keeps as many as it can.
        let copies = nodes.max(Parameters::default().replication);
        let workers = nodes * WORKERS_PER_NODE as u32;
        file.parameters = Parameters {
            replication: original.replication.min(copies),
            config_team: original.config_team.min(copies),
            logs: original.logs.min(workers),
            commit_proxies: original.commit_proxies.min(workers),
            resolvers: original.resolvers.min(workers),
            ..original.clone()
        };

        let restore = self.plan.restore.clone();
        let fence = match self.standby.clone() {
            Some(standby) => Fence::Standby { restore, standby },
            None => Fence::Restore(restore),
        };
        file.from = Some(FromBackup {
            at: self.at.clone(),
            fence,
            boundaries: self.boundaries.clone(),
            has_users: self.has_users,
        });
        Ok(())
    }
}

/// Prints the plan of `--dry-run`.
pub(crate) fn show_plan(source: Option<&Source>) -> std::process::ExitCode {
    source
        .iter()
        .for_each(|source| crate::output::say(&format!("would restore {}", source.describe())));
    std::process::ExitCode::SUCCESS
}
