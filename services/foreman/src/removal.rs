//! Removing the directory of a storage or log that the layout names no more.
//!
//! A director orders it, but the foreman obeys only what it has itself read at the coordinators,
//! linearizably: that the director's epoch is the latest, and that the recorded layout does not name
//! the directory. It looks twice: before it ends the worker, and when the worker's process has ended.
//! A storage that does not run can't be taken into a team as a whole copy, so between the second look and
//! the renaming nothing can come to depend on the directory. It is renamed, and deleted an hour later, or as soon as
//! a new copy may need its space.
//!
//! A storage renames its directory itself where it is damaged. That may be the last copy there is, so it is
//! deleted only once the layout names it no more: somebody else then has a whole one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plinth_api::Nothing;
use plinth_api::common::DiskSpace;
use plinth_api::coordinator::COORDINATED_STATE;
use plinth_api::foreman::RetireWorker;
use plinth_service::{Context, Failure, Manifest};
use plinth_store::{Disk, StoreError};
use plinth_system_config::Recorded;
use plinth_types::{ServiceKind, ServiceName, StoreId};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::coordinators::Targets;
use crate::handle::{Handle, Message};
use crate::workers::Refusal;

/// How long a coordinator may take to tell what is recorded.
const ASK: Duration = Duration::from_secs(1);
/// How long a worker may take to end.
const END: Duration = Duration::from_secs(8);
/// How long a directory is kept that nothing needs any more.
const KEPT: Duration = Duration::from_secs(3_600);
/// Time between two looks at such directories.
const LOOK: Duration = Duration::from_secs(5);
/// How a removed directory's name begins; the time in milliseconds since 1970 follows.
const REMOVED: &str = "removed-";
/// What stands between a worker's name and that time, where the worker found its store damaged.
const DAMAGED: &str = ".damaged-";

/// Carries out an order to its end, even if the caller has gone.
pub(crate) async fn retire(
    context: &Context,
    coordinators: Targets,
    handle: Handle,
    request: RetireWorker,
) -> Result<(), Failure> {
    let (done, result) = oneshot::channel();
    let work = {
        let context = context.clone();
        async move {
            let retired = retire_now(&context, &coordinators, &handle, &request).await;
            // The caller may have gone.
            let _ = done.send(retired);
        }
    };
    drop(context.scope().spawn("retiring", work));
    result.await.unwrap_or_else(|_| Err(Refusal::Stopping.into()))
}

async fn retire_now(
    context: &Context,
    coordinators: &Targets,
    handle: &Handle,
    request: &RetireWorker,
) -> Result<(), Failure> {
    let RetireWorker { name, store, .. } = *request;
    check(context, coordinators, request).await?;
    handle.ask(|answer| Message::Retire(name, store, answer)).await?;
    let has_ended = handle.ended(name, END).await;
    let checked = match has_ended {
        true => check(context, coordinators, request).await,
        false => Err(Refusal::Running { name }.into()),
    };
    match checked {
        Ok(()) => handle.ask(|answer| Message::Discard(name, store, answer)).await,
        Err(failure) => {
            handle.ask(|answer| Message::Resume(name, answer)).await?;
            Err(failure)
        }
    }
}

/// Whether the coordinators agree that the directory is no longer needed.
async fn check(
    context: &Context,
    coordinators: &Targets,
    request: &RetireWorker,
) -> Result<(), Failure> {
    let RetireWorker { name, store, epoch } = *request;
    // A deliberate fault: the order is obeyed without a check.
    if context.runtime().fault("foreman.retire_unread") {
        return Ok(());
    }
    let mut last = Refusal::NoCoordinator { name, detail: "none is known".to_owned() };
    let targets = coordinators.borrow().clone();
    for coordinator in &targets {
        let held = context
            .peers()
            .call(coordinator, &COORDINATED_STATE, &Nothing {}, Some(epoch), ASK)
            .await;
        let holding = match held {
            Ok(holding) => holding,
            Err(error) => {
                last = Refusal::NoCoordinator { name, detail: error.to_string() };
                continue;
            }
        };
        let latest = holding.appointed.map(|appointed| appointed.epoch).unwrap_or_default();
        if latest != epoch {
            return Err(Refusal::StaleEpoch { given: epoch, latest }.into());
        }
        return match holding.recorded {
            Some(recorded) if !recorded.config.layout.names_store(store) => Ok(()),
            Some(_) | None => Err(Refusal::Named { name, store }.into()),
        };
    }
    Err(last.into())
}

/// Puts a directory out of the way.
pub(crate) fn set_aside(
    disk: &dyn Disk,
    directory: &Path,
    name: ServiceName,
    store: StoreId,
    unix_ms: u64,
) -> Result<(), StoreError> {
    let name = name.to_string();
    if !disk.list(directory)?.contains(&name) {
        // Somebody else has taken it away.
        return Ok(());
    }
    disk.rename(
        &directory.join(&name),
        &directory.join(format!("{REMOVED}{unix_ms}-{name}-{store}")),
    )
}

/// Whether a directory was put out of the way, given the names in the node's.
pub(crate) fn is_set_aside(entries: &[String], name: ServiceName, store: StoreId) -> bool {
    let whose = format!("-{name}-{store}");
    entries.iter().any(|entry| removed_at(entry).is_some() && entry.ends_with(&whose))
}

/// Deletes the directories that were set aside an hour ago, and those whose space is needed.
pub(crate) async fn clean(
    context: Context,
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    coordinators: Targets,
) {
    loop {
        let now = context.runtime().unix_ms();
        let kept_ms = u64::try_from(KEPT.as_millis()).unwrap_or(u64::MAX);
        for entry in disk.list(&directory).unwrap_or_default() {
            let path = directory.join(&entry);
            let Some(since) = removed_at(&entry).or(damaged_at(&entry)) else { continue };
            let is_old = since.saturating_add(kept_ms) <= now;
            if !is_old && !is_in_the_way(&context, &*disk, &path) {
                continue;
            }
            if damaged_at(&entry).is_some() {
                // After an operator has abandoned a shard, this may be the last copy. No new one then waits for its space.
                let Some(recorded) = layout_without(&context, &coordinators, &*disk, &path).await
                else {
                    continue;
                };
                let lacks_copy =
                    recorded.shortfalls().iter().any(|it| it.kind == ServiceKind::Storage);
                if !is_old && !lacks_copy {
                    continue;
                }
            }

            match disk.remove(&path) {
                Ok(()) => tracing::info!(entry, "a removed worker's directory is deleted"),
                Err(error) => tracing::warn!(entry, %error, "a directory can't be deleted"),
            }
        }
        sleep(LOOK).await;
    }
}

/// Returns true if a directory's successor may not fit beside it. The shards may have grown since, so there is a margin.
fn is_in_the_way(context: &Context, disk: &dyn Disk, directory: &Path) -> bool {
    let Some(space) = context.runtime().disk_space(directory) else { return false };
    let space = DiskSpace { free_bytes: space.free, total_bytes: space.total };
    space.free_bytes < space.reserve() + 2 * disk.size(directory)
}

/// Returns the recorded configuration, unless it names the store of a directory or may do so.
async fn layout_without(
    context: &Context,
    coordinators: &Targets,
    disk: &dyn Disk,
    directory: &Path,
) -> Option<Recorded> {
    let manifest = Manifest::read(disk, directory).ok()??;
    let targets = coordinators.borrow().clone();
    for coordinator in &targets {
        let held =
            context.peers().call(coordinator, &COORDINATED_STATE, &Nothing {}, None, ASK).await;
        if let Ok(holding) = held {
            return holding.recorded.filter(|it| !it.config.layout.names_store(manifest.store));
        }
    }
    None
}

/// When a directory was set aside, by its name.
fn removed_at(entry: &str) -> Option<u64> {
    entry.strip_prefix(REMOVED)?.split('-').next()?.parse().ok()
}

/// When a worker put a damaged directory aside, by its name.
fn damaged_at(entry: &str) -> Option<u64> {
    let (worker, since) = entry.split_once(DAMAGED)?;
    worker.parse::<ServiceName>().ok().and(since.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_set_aside_is_ever_deleted() {
        let name = format!("{REMOVED}1700000000000-storage-1-00ff");
        assert_eq!(removed_at(&name), Some(1_700_000_000_000));
        for other in ["storage-1", "workers.json", "removed-", "removed-storage-1", "cluster"] {
            assert_eq!((removed_at(other), damaged_at(other)), (None, None), "{other}");
        }
        let name = "storage-1.damaged-1700000000000";
        assert_eq!((removed_at(name), damaged_at(name)), (None, Some(1_700_000_000_000)));
        assert!(name.parse::<ServiceName>().is_err());
        assert!(name.parse::<ServiceName>().is_err());
    }
}
