//! From the start of the process to a storage that works: the directory, the announcement, the
//! store.
//!
//! A store that is damaged ends nothing. What is left of it is used where it is all of one moment: what it
//! lacks is pulled from the logs again, or a copy is taken. Otherwise its directory is put aside, whole, and
//! the storage begins a new one. To everybody else the old one is then lost, as after any loss of a disk:
//! another copy is made, or nobody has one, and then the old one is still there.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::log::Kept;
use plinth_runtime::allow_blocking;
use plinth_service::{Context, Exit, KnownCoordinators, StoreAnnouncement, WorkerDirectory};
use plinth_store::record::RecordError;
use plinth_store::{Disk, StoreError};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::config::{Config, Limits};
use crate::driver::Driver;
use crate::format::large_values::ValueStore;
use crate::format::old_data;
use crate::format::records::{self, Found, ReadError, TABLES};
use crate::support::command::Command;
use crate::support::env::Env;

/// The check of `/readyz` that says whether the store is open.
const CHECK: &str = "store";
/// How long to wait for a locked store.
const RELEASE_LIMIT: Duration = Duration::from_secs(1);

/// Takes the directory, opens the store, and works until the disk fails.
pub(crate) async fn run(
    context: Context,
    config: Config,
    disk: Arc<dyn Disk>,
    sender: mpsc::Sender<Command>,
    commands: &mut mpsc::Receiver<Command>,
) -> Exit {
    // Other services may share the event loop, and must not wait for this disk.
    let blocking = allow_blocking().await;
    context.set_check(CHECK, Err("not open yet".to_owned()));
    let mut announcement = StoreAnnouncement::new(config.foreman.clone());
    loop {
        let taking = announcement.take_directory(&context, &*disk, &config.directory).boxed();
        let reason = "the storage waits for the cluster to be founded";
        let directory = match refuse_commands_until(taking, commands, reason, true).await {
            Ok(directory) => directory,
            Err(exit) => return exit,
        };
        let id = directory.manifest().store;
        let path = directory.path().display().to_string();
        let (store, found) = match open(&*disk, &directory, &config.limits, commands).await {
            Ok(opened) => opened,
            Err(Unusable::Exit(exit)) => return exit,
            Err(Unusable::Damaged(damage)) => {
                context.set_check(CHECK, Err(damage.clone()));
                await_foreman(&mut announcement, commands).await;
                match set_aside(&context, &*disk, directory.path()) {
                    Ok(aside) => {
                        let aside = aside.display();
                        tracing::error!(store = %id, damage, %aside, "the store is damaged: it is put aside, and another one is begun");
                        context.runtime().mark("storage.put_aside");
                        continue;
                    }
                    Err(error) => {
                        return Exit::failure(format!(
                            "can't use {path}: {damage}; nor can it be put aside: {error}"
                        ));
                    }
                }
            }
        };
        context.scope().close_at_end(store.rows());
        if let Err(error) = convert_rows(&context, &store, commands).await {
            let remedy = if matches!(error, StoreError::Corrupt { .. }) {
                "if other nodes have copies, move the directory away; otherwise start release \
                 0.5.0, which serves the undamaged keys, and export them"
            } else {
                "free or repair the disk, and the next start continues"
            };
            return Exit::failure(format!(
                "can't bring the rows of {path} to the current format: {error}; {remedy}"
            ));
        }

        // The service that asked for a new storage waits for its store's name, and uses the storage at once.
        announcement.store.send_replace(Some(id));
        context.set_check(CHECK, Ok(()));
        context.set_state("standby");
        let copies: Vec<_> = found.copies.keys().collect();
        tracing::info!(store = %id, tags = ?found.tags, ?copies, "open");

        let mut coordinators = KnownCoordinators::new(Vec::new());
        if let Some(news) = &announcement.response {
            coordinators = coordinators.with_news(news.clone());
        }
        let env = Env::new(context, config, id, store, sender, coordinators);
        let driver = Driver::new(env, found);
        drop(blocking);
        return driver.run(commands).await;
    }
}

/// Why a store is not opened.
enum Unusable {
    /// It is damaged.
    Damaged(String),
    /// It can't be used now, or not by this release.
    Exit(Exit),
}

/// Opens the store. One that has lost something synced is refused once by the disk, and then opens with
/// what is left.
async fn open(
    disk: &dyn Disk,
    directory: &WorkerDirectory,
    limits: &Limits,
    commands: &mut mpsc::Receiver<Command>,
) -> Result<(Arc<ValueStore>, Found), Unusable> {
    const REASON: &str = "the storage is opening its store";
    let path = directory.path().display().to_string();
    let (mut lost, deadline) = (None, Instant::now() + RELEASE_LIMIT);
    let store = loop {
        let opening = disk.open(&directory.store_path(), &TABLES);
        match refuse_commands_until(opening, commands, REASON, false).await {
            Ok(store) => break store,
            Err(StoreError::Corrupt { detail, .. }) if lost.is_none() => lost = Some(detail),
            Err(error @ StoreError::Corrupt { .. }) => {
                return Err(Unusable::Damaged(error.to_string()));
            }
            // The directory is ours, so the holder is an earlier storage of this process that is finishing a disk read.
            Err(StoreError::Locked { .. }) if Instant::now() < deadline => {
                sleep(RELEASE_LIMIT / 100).await;
            }
            Err(error) => {
                return Err(Unusable::Exit(Exit::failure(format!("can't open {path}: {error}"))));
            }
        }
    };
    let read = || {
        // Without its cursor, no row of the store can be understood.
        old_data::first_old_key(&*store)?;
        let store = Arc::new(ValueStore::open(store, limits.file_limits())?);
        Ok((Arc::clone(&store), records::read(&*store)?))
    };
    let (store, mut found) = read().map_err(|error| {
        let detail = explain(&error);
        match is_damage(&error) {
            true => Unusable::Damaged(detail),
            false => Unusable::Exit(Exit::failure(format!("can't use {path}: {detail}"))),
        }
    })?;
    if let Some(damage) = &lost {
        tracing::error!(
            damage,
            "something that was durable here is gone: the rest is used, and what is lacking comes from the logs or from another storage"
        );
    }
    if let Err(damage) = &found.kept {
        tracing::error!(
            damage,
            "the kept configuration can't be read; the next one takes its place"
        );
    }
    found.lost = lost;
    Ok((store, found))
}

/// Converts the rows that have an old format, and refuses commands meanwhile.
async fn convert_rows(
    context: &Context,
    store: &ValueStore,
    commands: &mut mpsc::Receiver<Command>,
) -> Result<(), StoreError> {
    const REASON: &str = "the storage is bringing its rows to the current format";
    context.set_check(CHECK, Err(REASON.to_owned()));
    let converting = old_data::convert_rows(context.runtime(), store.rows()).boxed();
    refuse_commands_until(converting, commands, REASON, false).await
}

/// Whether a record or the store is damaged, rather than of another release.
fn is_damage(error: &ReadError) -> bool {
    match error {
        ReadError::Store(error) => matches!(error, StoreError::Corrupt { .. }),
        ReadError::Record { source, .. } => !matches!(source, RecordError::Format { .. }),
        ReadError::Stray { .. } | ReadError::Config(_) => false,
    }
}

fn explain(error: &ReadError) -> String {
    let mut detail = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        detail = format!("{detail}: {cause}");
        source = cause.source();
    }
    detail
}

/// Renames a directory whose store is damaged. Nothing deletes it but an operator, or its foreman, which
/// first makes sure that no layout needs it.
fn set_aside(context: &Context, disk: &dyn Disk, path: &Path) -> Result<PathBuf, StoreError> {
    let mut aside = path.as_os_str().to_owned();
    aside.push(format!(".damaged-{}", context.runtime().unix_ms()));
    let aside = PathBuf::from(aside);
    disk.rename(path, &aside).map(|()| aside)
}

/// Waits until the foreman has heard of the store that there was: it takes another one from the process that had that
/// one, and from nobody else.
async fn await_foreman(
    announcement: &mut StoreAnnouncement,
    commands: &mut mpsc::Receiver<Command>,
) {
    let Some(response) = &mut announcement.response else { return };
    let heard = response.wait_for(Option::is_some).map(drop).boxed();
    refuse_commands_until(heard, commands, "the storage's store is damaged", false).await;
}

/// Waits for something, and meanwhile answers that there is no storage yet. Where there is no
/// directory, it is known that nothing is kept.
async fn refuse_commands_until<F: Future + Unpin>(
    mut future: F,
    commands: &mut mpsc::Receiver<Command>,
    reason: &'static str,
    nothing_kept: bool,
) -> F::Output {
    loop {
        tokio::select! {
            biased;
            output = &mut future => return output,
            Some(command) = commands.recv() => match command {
                Command::Kept(reply) if nothing_kept => {
                    let _ = reply.send(Ok(Kept { recorded: None }));
                }
                command => command.refuse(reason),
            },
        }
    }
}
