//! Deletes the directories that were [set aside](crate::removal_names), or that a storage found damaged.
//!
//! Such a directory is kept for an hour, because it may be an operator's last resort: its team may
//! lack a copy, or a manual recovery may have given up data that only this directory has. It goes
//! sooner if a new copy needs its space. A damaged one stays while the layout names its store.
//!
//! The directory also holds values that users have deleted since. A *purge* therefore deletes it at
//! once, but only if the recorded configuration rules out that it is a last resort. A purge stops
//! no worker, since the next epoch may be about to use it. It fails until the director has retired
//! the workers that have data outside the layout.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plinth_api::common::DiskSpace;
use plinth_api::coordinator::COORDINATED_STATE;
use plinth_api::foreman::Worker;
use plinth_api::{ErrorCode, Nothing, Target, log, storage};
use plinth_service::{Context, Failure, Manifest};
use plinth_store::{Disk, StoreError};
use plinth_system_config::Recorded;
use plinth_types::{Epoch, ServiceKind, ServiceName, Tag, Version};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::sleep;

use crate::coordinators::Targets;
use crate::removal_names::{REMOVED, damaged_at, removed_at};

/// How long a directory is kept that nothing needs any more.
const KEPT_MS: u64 = 3_600_000;
/// The time between two looks at such directories.
const LOOK: Duration = Duration::from_secs(5);
/// The time limit of a call to a coordinator or a worker.
const ASK: Duration = Duration::from_secs(1);

/// The reason why a purge has left unused data on the node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("no coordinator confirms which directories the layout needs")]
    NoLayout,
    #[error("{0} has left the layout, but the director has not retired it yet")]
    NotRetired(ServiceName),
    #[error(
        "{0} has left the layout, but no foreman has started it: stop it, and delete its directory"
    )]
    Foreign(ServiceName),
    #[error("{0} is kept until its storage has been replaced")]
    NotReplaced(String),
    #[error("{0} has no readable manifest: delete it yourself once every shard has its copies")]
    Unidentified(String),
    #[error("{entry} is kept while shard {tag} lacks a copy")]
    LacksCopy { entry: String, tag: Tag },
    #[error(
        "{0} is kept for an hour, because it may hold data that a manual recovery or an abandoned \
         shard has lost: wait, or delete it yourself"
    )]
    AfterLoss(String),
    #[error("the unused directories cannot be deleted: {0}")]
    Disk(#[from] StoreError),
}

impl From<Obstacle> for Failure {
    fn from(obstacle: Obstacle) -> Failure {
        // A caller repeats its request after `NotReady`, which the cluster overcomes by itself.
        let code = match obstacle {
            Obstacle::NoLayout
            | Obstacle::NotRetired(_)
            | Obstacle::NotReplaced(_)
            | Obstacle::LacksCopy { .. } => ErrorCode::NotReady,
            Obstacle::Foreign(_) | Obstacle::Unidentified(_) | Obstacle::AfterLoss(_) => {
                ErrorCode::Forbidden
            }
            Obstacle::Disk(_) => ErrorCode::Internal,
        };
        Failure::new(code, obstacle.to_string())
    }
}

/// Deletes the unused directories of one node.
pub(crate) struct Cleaner {
    context: Context,
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    coordinators: Targets,
    /// Held from a listing until its deletions are durable, so that no purge succeeds before that.
    turn: Arc<Mutex<()>>,
}

impl Cleaner {
    pub(crate) fn new(
        context: Context,
        disk: Arc<dyn Disk>,
        directory: PathBuf,
        coordinators: Targets,
    ) -> Cleaner {
        Cleaner { context, disk, directory, coordinators, turn: Arc::default() }
    }

    /// Keeps deleting the directories that were set aside an hour ago, or whose space is needed.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let turn = Arc::clone(&self.turn).lock_owned().await;
            let mut due = Vec::new();
            for entry in self.disk.list(&self.directory).unwrap_or_default() {
                if self.is_due(&entry).await {
                    due.push(entry);
                }
            }

            if let Err(error) = self.delete(due, turn).await {
                tracing::warn!(%error, "a directory can't be deleted");
            }
            sleep(LOOK).await;
        }
    }

    /// Deletes the unused directories now, and succeeds if none is left. The caller must list
    /// `workers` first, so that a worker that is retired meanwhile is found in one of the two forms.
    pub(crate) async fn purge(&self, workers: &[Worker]) -> Result<(), Obstacle> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let entries = self.disk.list(&self.directory)?;
        let recorded = self.read_recorded().await.ok_or(Obstacle::NoLayout)?;

        let mut spare = Vec::new();
        let mut outcome = Ok(());
        for entry in entries.iter().filter(|entry| set_aside_at(entry).is_some()) {
            match self.check_spare(entry, &recorded) {
                Ok(()) => spare.push(entry.clone()),
                Err(obstacle) => outcome = Err(obstacle),
            }
        }
        self.delete(spare, turn).await?;
        outcome?;

        for worker in workers {
            let has_directory = entries.contains(&worker.name.to_string());
            if !self.is_leftover(worker, has_directory, &recorded).await {
                continue;
            }
            if worker.announced {
                return Err(Obstacle::Foreign(worker.name));
            }
            return Err(Obstacle::NotRetired(worker.name));
        }
        Ok(())
    }

    /// Returns true if an entry of the node's directory is to be deleted without a purge.
    async fn is_due(&self, entry: &str) -> bool {
        let Some(since) = set_aside_at(entry) else { return false };
        let is_old = since.saturating_add(KEPT_MS) <= self.context.runtime().unix_ms();
        if !is_old && !self.is_in_the_way(entry) {
            return false;
        }
        if damaged_at(entry).is_none() {
            return true;
        }

        // After an operator has abandoned a shard, this may be the last copy. No new one then waits
        // for its space.
        let Some(recorded) = self.read_recorded().await else { return false };
        let shortfalls = recorded.shortfalls();
        let lacks_copy = shortfalls.iter().any(|lack| lack.kind == ServiceKind::Storage);
        self.check_replaced(entry, &recorded).is_ok() && (is_old || lacks_copy)
    }

    /// Returns true if a directory's successor may not fit beside it. The shards may have grown
    /// since, so there is a margin.
    fn is_in_the_way(&self, entry: &str) -> bool {
        let path = self.directory.join(entry);
        let Some(space) = self.context.runtime().disk_space(&path) else { return false };
        let space = DiskSpace { free_bytes: space.free, total_bytes: space.total };
        space.free_bytes < space.reserve() + 2 * self.disk.size(&path)
    }

    /// Checks that other nodes have all data of a directory that was set aside.
    fn check_spare(&self, entry: &str, recorded: &Recorded) -> Result<(), Obstacle> {
        if is_condemned(entry) {
            return Ok(());
        }
        if damaged_at(entry).is_some() {
            self.check_replaced(entry, recorded)?;
        }

        // Every log and storage keeps the configuration, so the system shard needs no last resort.
        for lack in recorded.shortfalls() {
            if lack.kind == ServiceKind::Storage && lack.tag != Tag::SYSTEM {
                return Err(Obstacle::LacksCopy { entry: entry.to_owned(), tag: lack.tag });
            }
        }

        // The configuration does not say which directories predate a loss, so each of them may.
        let config = &recorded.config;
        let has_abandoned = config.sharding.origins.iter().any(|origin| origin.parents.is_empty());
        // A manual recovery that begins a new era records no loss floor.
        let start = config.versions.epoch_start;
        let has_new_era = start.is_some_and(|start| start.version.era_start() > Version::ZERO);
        if has_abandoned || has_new_era || config.versions.loss_floor.is_some() {
            return Err(Obstacle::AfterLoss(entry.to_owned()));
        }
        Ok(())
    }

    /// Checks that the layout no longer names the store of a damaged directory.
    fn check_replaced(&self, entry: &str, recorded: &Recorded) -> Result<(), Obstacle> {
        let Ok(Some(manifest)) = Manifest::read(&*self.disk, &self.directory.join(entry)) else {
            return Err(Obstacle::Unidentified(entry.to_owned()));
        };
        if recorded.config.layout.names_store(manifest.store) {
            return Err(Obstacle::NotReplaced(entry.to_owned()));
        }
        Ok(())
    }

    /// Returns true if a worker is a log or storage outside the layout that may have data.
    async fn is_leftover(&self, worker: &Worker, has_directory: bool, recorded: &Recorded) -> bool {
        let kind = worker.name.kind;
        let is_named = worker.store.is_some_and(|store| recorded.config.layout.names_store(store));
        if is_named || !matches!(kind, ServiceKind::Log | ServiceKind::Storage) {
            return false;
        }
        let Some(pid) = &worker.pid else { return has_directory };

        // A worker that has never been used may stand by for good.
        let peers = self.context.peers();
        let target = Target::from(pid);
        let is_blank = if kind == ServiceKind::Log {
            let status = peers.call(&target, &log::STATUS, &Nothing {}, None, ASK).await;
            status.is_ok_and(|status| status.locked == Epoch::ZERO)
        } else {
            let status = peers.call(&target, &storage::STATUS, &Nothing {}, None, ASK).await;
            status.is_ok_and(|status| status.tags.is_empty())
        };
        !is_blank
    }

    /// Reads the recorded configuration, linearizably.
    async fn read_recorded(&self) -> Option<Recorded> {
        let peers = self.context.peers();
        let targets = self.coordinators.borrow().clone();
        for coordinator in &targets {
            let state = peers.call(coordinator, &COORDINATED_STATE, &Nothing {}, None, ASK).await;
            if let Ok(state) = state {
                return state.recorded;
            }
        }
        None
    }

    /// Deletes directories on another thread, which keeps the turn even if the caller has gone.
    async fn delete(
        &self,
        entries: Vec<String>,
        turn: OwnedMutexGuard<()>,
    ) -> Result<(), StoreError> {
        if entries.is_empty() {
            return Ok(());
        }

        let disk = Arc::clone(&self.disk);
        let directory = self.directory.clone();
        let work = move || {
            let mut outcome = Ok(());
            for entry in &entries {
                match delete_directory(&*disk, &directory, entry) {
                    Ok(()) => tracing::info!(entry, "a removed worker's directory is deleted"),
                    Err(error) => outcome = Err(error),
                }
            }
            drop(turn);
            outcome
        };
        self.context.runtime().unblock(work).await
    }
}

/// Returns the time at which a foreman or a storage set an entry aside, if one did.
fn set_aside_at(entry: &str) -> Option<u64> {
    removed_at(entry).or_else(|| damaged_at(entry))
}

/// Returns true if the deletion of a directory has begun.
fn is_condemned(entry: &str) -> bool {
    removed_at(entry) == Some(0)
}

/// Deletes a directory, after dating its removal to 1970. A crash may leave a part of it without
/// the manifest, and that name has the next foreman finish the deletion without another check.
fn delete_directory(disk: &dyn Disk, directory: &Path, entry: &str) -> Result<(), StoreError> {
    let path = directory.join(entry);
    let condemned = directory.join(format!("{REMOVED}0-{entry}"));

    // A full disk may refuse the new name, and needs the deletion all the more. A renaming that
    // fails in its sync has taken effect, so both names are removed.
    if !is_condemned(entry)
        && let Err(error) = disk.rename(&path, &condemned)
    {
        tracing::warn!(entry, %error, "a directory can't be renamed before its deletion");
    }
    disk.remove(&condemned)?;
    disk.remove(&path)
}
