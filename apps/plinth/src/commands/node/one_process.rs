//! The workers of a node as tasks of its foreman's process, which is the default of `plinth node`.
//!
//! | event loop | services |
//! |---|---|
//! | the main thread | the foreman, which waits for the disk |
//! | `data` | gateway, commit proxy, resolver, sequencer, logs and storages, with helper threads for bulk work and overload |
//! | `coordinator`, `director` | one each, so that a busy node still votes and watches on time |
//!
//! A worker that exits or panics ends alone, and the foreman starts it again. A task that never yields cannot be stopped,
//! so the whole process exits then, and its supervisor restarts it.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::time::Duration;

use plinth_foreman::spawner::{self, Arguments};
use plinth_foreman::{Process, ProcessId, Spawner, WorkerOrder};
use plinth_node::in_process::Task;
use plinth_node::roster::{self, World};
use plinth_runtime::{EventLoop, Runtime, Scope};
use plinth_service::Context;
use plinth_types::ServiceKind;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::flags::{EtcdArgs, ServiceArgs};
use crate::launch::process::exit_with_open_stores;
use crate::launch::settings;
use crate::output::FAILURE;

/// The time between two checks for a task that does not yield.
const CHECK_PERIOD: Duration = Duration::from_secs(5);
/// The node exits once it has found such a task at this many checks in a row. Counting checks instead of measuring time
/// keeps a pause of the whole machine from looking like a hang.
const STUCK_CHECKS: u32 = 6;
/// The time for the last message to reach the log.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// The service that a worker's command line runs.
pub(crate) struct WorkerCommand {
    pub(crate) kind: ServiceKind,
    pub(crate) args: ServiceArgs,
    pub(crate) etcd: EtcdArgs,
}

/// Parses a worker's command line, and returns `None` for any other command. The caller supplies
/// this function, because only the list of commands can parse one, and that list includes `node`.
pub(crate) type ParseWorker = fn(Vec<OsString>) -> Result<Option<WorkerCommand>, clap::Error>;

/// Starts workers by the command lines that they would have as processes of their own.
pub(crate) struct NodeTasks {
    world: World,
    arguments: Arguments,
    parse_worker: ParseWorker,
    data: EventLoop,
    coordinator: EventLoop,
    director: EventLoop,
}

impl NodeTasks {
    /// Starts the event loops, and watches them for as long as the foreman runs. `threads` is the value of `--threads`.
    pub(crate) fn new(
        foreman: &Context,
        world: World,
        arguments: Arguments,
        parse_worker: ParseWorker,
        threads: usize,
    ) -> io::Result<NodeTasks> {
        // The gateway and the storage would each have that many as separate processes.
        let data = EventLoop::start("data", 2 * threads)?;
        let coordinator = EventLoop::start("coordinator", 0)?;
        let director = EventLoop::start("director", 0)?;

        // The coordinator may wait for a stalled disk on its thread. That holds up no other service, so it must not end them.
        let loops = [data.clone(), director.clone()];
        drop(foreman.scope().spawn("watchdog", exit_when_stuck(world.runtime.clone(), loops)));
        Ok(NodeTasks { world, arguments, parse_worker, data, coordinator, director })
    }
}

impl Spawner for NodeTasks {
    fn start(&self, order: &WorkerOrder) -> io::Result<Box<dyn Process>> {
        let refused = |error: String| io::Error::new(io::ErrorKind::InvalidInput, error);
        let line = std::iter::once("plinth".into()).chain((self.arguments)(order));
        let WorkerCommand { kind, args, etcd } = (self.parse_worker)(line.collect())
            .map_err(|error| refused(error.to_string()))?
            .ok_or_else(|| refused(format!("{} is not a worker", order.service)))?;
        let (stop, stopped) = watch::channel(false);
        let launch = settings::launch(kind, &args, &etcd, stopped)
            .map_err(|error| refused(format!("{error:#}")))?;

        let event_loop = match kind {
            ServiceKind::Coordinator => &self.coordinator,
            ServiceKind::Director => &self.director,
            _ => &self.data,
        };
        let (scope, guard) = Scope::on(event_loop, roster::placement(kind));
        scope.set_name(order.service.to_string());
        Ok(Box::new(Task::start((scope, guard), stop, roster::run(self.world.clone(), launch))))
    }

    /// The node may have had separate processes before. A worker that has outlived that foreman still holds its directory,
    /// and becomes a task when it next restarts.
    fn adopt(&self, process: ProcessId, log: &Path) -> Option<Box<dyn Process>> {
        spawner::adopt(process, log)
    }
}

/// Ends the process if a task has not yielded for half a minute. The cluster has long since continued without its services.
async fn exit_when_stuck(runtime: Runtime, loops: [EventLoop; 2]) {
    let mut checks = 0;
    loop {
        sleep(runtime.until_tick(CHECK_PERIOD)).await;
        let steps = loops.iter().filter_map(EventLoop::longest_step);
        let stuck = steps.max_by_key(|step| step.elapsed);
        let Some(step) = stuck.filter(|step| step.elapsed >= CHECK_PERIOD) else {
            checks = 0;
            continue;
        };

        checks += 1;
        let (task, seconds) = (step.task, step.elapsed.as_secs());
        if checks < STUCK_CHECKS {
            tracing::warn!(task, seconds, "a task is blocking its thread");
            continue;
        }
        tracing::error!(task, seconds, "the process ends: a task is blocking its thread");
        sleep(LAST_WORDS).await;
        exit_with_open_stores(FAILURE);
    }
}
