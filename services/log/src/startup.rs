//! From the start of the process to a log that works: the directory, the announcement, the store.

use std::error::Error;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::log::{DAMAGED, Kept};
use plinth_runtime::allow_blocking;
use plinth_service::{Context, DirectoryError, Exit, StoreAnnouncement};
use plinth_store::{Disk, OpenedJournal, Store, StoreError};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::config::Config;
use crate::driver::{Command, Driver};
use crate::faults;
use crate::machine::Machine;
use crate::records::{self, ENTRIES, META};
use crate::refusal::Refusal;

const CHECK: &str = "store";
/// How long a log whose store takes no writes must be asked for a lock until it is needed: longer than a
/// director waits for logs that it can do without.
const NEEDED_AFTER: Duration = Duration::from_secs(10);
/// After a pause this long, the next request counts as another director's.
const ASKED_PAUSE: Duration = Duration::from_secs(3);

/// Takes the directory, opens the store, and works until the disk fails.
pub(crate) async fn run(
    context: Context,
    config: Config,
    disk: Arc<dyn Disk>,
    commands: &mut mpsc::Receiver<Command>,
) -> Exit {
    // Other services may share the event loop, and must not wait for this disk.
    let blocking = allow_blocking().await;
    let starting = Refusal::Starting("the log is opening its directory");
    context.set_state("starting");
    context.set_check(CHECK, Err("not open yet".to_owned()));
    let mut announcement = StoreAnnouncement::new(config.foreman.clone());
    let taking = announcement.take_directory(&context, &*disk, &config.directory).boxed();
    let founding = Refusal::Starting("the log waits for the cluster to be founded");
    // Where there is no directory yet, it is known that nothing is kept.
    let nothing = Some(Kept { recorded: None });
    let mut directory = match meanwhile(taking, commands, &founding, nothing).await {
        Ok(directory) => directory,
        Err(exit) => return exit,
    };
    let id = directory.manifest().store;
    let opening = directory.open_journal(&*disk, &[ENTRIES, META]).boxed();
    let OpenedJournal { store, is_torn } = match meanwhile(opening, commands, &starting, None).await
    {
        Ok(opened) => opened,
        Err(DirectoryError::Store(error @ StoreError::Corrupt { .. })) => {
            return serve_damaged(&context, None, error.to_string(), commands, |_| false).await;
        }
        Err(error) => {
            return Exit::failure(format!("can't open {}: {error}", directory.path().display()));
        }
    };
    context.scope().close_at_end(&store);
    let (opened, memory_bytes) = (Arc::clone(&store), config.limits.memory_bytes);
    let reading = context.runtime().unblock(move || records::read(&*opened, memory_bytes)).boxed();
    let mut found = match meanwhile(reading, commands, &starting, None).await {
        Ok(found) => found,
        // A newer release has written this log, and can still use it, so nobody must be told to remove it.
        Err(error) if error.is_unknown_format() => {
            let path = directory.path().display();
            return Exit::failure(format!("can't use {path}: {}", with_causes(&error)));
        }
        Err(error) => {
            let detail = with_causes(&error);
            return serve_damaged(&context, Some(&*store), detail, commands, |_| false).await;
        }
    };
    found.torn_end |= is_torn;
    faults::on_start(context.runtime(), &mut found);
    if let Some(damage) = &found.config_damage {
        tracing::error!(
            damage,
            "the kept configuration can't be read; the next one takes its place"
        );
    }
    let machine = Machine::new(id, config.limits, found);
    // The service that asked for a new log waits for its store's name, and uses the log at once.
    announcement.store.send_replace(Some(id));
    context.set_epoch(machine.locked());
    context.set_version(machine.durable());
    context.set_state("closed");
    context.set_check(CHECK, Ok(()));
    tracing::info!(store = %id, locked = machine.locked().0, end = machine.end().0, "open");
    let driver = Driver::new(context.clone(), config.limits, Arc::clone(&store), machine);
    drop(blocking);
    match driver.run(commands).await {
        Ok(exit) => exit,
        // One that ended here would be started, recruited, and end again, and every epoch with it.
        Err(error) => {
            let _blocking = allow_blocking().await;
            let mut asked = Asked::default();
            let serving =
                serve_damaged(&context, Some(&*store), error.to_string(), commands, |command| {
                    matches!(command, Command::Lock(..)) && asked.is_needed(Instant::now())
                });
            serving.await
        }
    }
}

/// Returns an error's message, followed by those of its causes.
fn with_causes(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| (*error).source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Since when a log has been asked for a lock without a pause. Directors go on asking only while nobody else
/// has what it holds.
#[derive(Default)]
struct Asked {
    since: Option<Instant>,
    last: Option<Instant>,
}

impl Asked {
    /// Whether there is nobody else. To open the store again may bring everything back then.
    fn is_needed(&mut self, now: Instant) -> bool {
        if self.last.is_none_or(|last| now - last > ASKED_PAUSE) {
            self.since = None;
        }
        self.last = Some(now);
        now - *self.since.get_or_insert(now) >= NEEDED_AFTER
    }
}

/// Waits for something and answers commands as well as can be meanwhile.
async fn meanwhile<F: Future + Unpin>(
    mut future: F,
    commands: &mut mpsc::Receiver<Command>,
    refusal: &Refusal,
    kept: Option<Kept>,
) -> F::Output {
    loop {
        tokio::select! {
            biased;
            output = &mut future => return output,
            Some(command) = commands.recv() => command.answer_without_machine(refusal, kept.clone()),
        }
    }
}

/// A damaged log takes part in nothing. What it keeps of the configuration may still be whole, where its store
/// opens at all.
async fn serve_damaged(
    context: &Context,
    store: Option<&dyn Store>,
    detail: String,
    commands: &mut mpsc::Receiver<Command>,
    mut ends_at: impl FnMut(&Command) -> bool,
) -> Exit {
    tracing::error!(detail, "this log is damaged: remove it once another one has taken its place");
    context.set_state(DAMAGED);
    context.set_check(CHECK, Err(detail.clone()));
    let refusal = Refusal::Damaged(format!("this log is damaged: {detail}"));
    let kept = store.and_then(|store| records::read_config(store).ok()?.ok());
    let kept = kept.map(|recorded| Kept { recorded });
    while let Some(command) = commands.recv().await {
        if ends_at(&command) {
            return Exit::failure(
                "nobody else has what it holds: it tries to open its store again",
            );
        }
        command.answer_without_machine(&refusal, kept.clone());
    }
    Exit::clean()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_needed_where_it_is_asked_on_and_on() {
        let began = Instant::now();
        let mut asked = Asked::default();
        let mut is_needed = |ms| asked.is_needed(began + Duration::from_millis(ms));
        // A recovery that goes on without it, and the next one later.
        assert!(!(0..5_000).step_by(100).any(&mut is_needed));
        assert!(!(20_000..25_000).step_by(100).any(&mut is_needed));
        let needed = (60_000..90_000).step_by(100).find(|ms| is_needed(*ms));
        assert_eq!(needed, Some(60_000 + 10_000));
    }
}
