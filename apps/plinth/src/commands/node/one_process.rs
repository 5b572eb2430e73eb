//! `plinth node --one-process`: the workers of a node as tasks of its foreman's process.
//!
//! A node's processes share its machine's fate anyway. In one process they need less memory, and what they say to
//! each other no socket. A worker that ends or panics still ends alone.
//!
//! The coordinator and the director each have threads of their own. Their heartbeats would otherwise wait in the same
//! queue as users' requests, and a busy node would look dead.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use plinth_foreman::spawner::Arguments;
use plinth_foreman::{Process, ProcessId, Spawner, WorkerOrder};
use plinth_node::in_process::Task;
use plinth_node::roster::{self, World};
use plinth_types::ServiceKind;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use crate::flags::{EtcdArgs, ServiceArgs};
use crate::launch::process::STACK;
use crate::launch::settings;

static COORDINATOR: OnceLock<Runtime> = OnceLock::new();
static DIRECTOR: OnceLock<Runtime> = OnceLock::new();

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
    pub(crate) world: World,
    pub(crate) arguments: Arguments,
    pub(crate) parse_worker: ParseWorker,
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
        let _entered = own_thread(kind)?.map(Runtime::enter);
        Ok(Box::new(Task::start(stop, roster::run(self.world.clone(), launch))))
    }

    fn adopt(&self, _process: ProcessId, _log: &Path) -> Option<Box<dyn Process>> {
        // A task does not outlive the process.
        None
    }
}

/// Returns the runtime that workers of this kind have to themselves, if any. It lasts as long as the process.
fn own_thread(kind: ServiceKind) -> io::Result<Option<&'static Runtime>> {
    let (thread, name) = match kind {
        ServiceKind::Coordinator => (&COORDINATOR, "coordinator"),
        ServiceKind::Director => (&DIRECTOR, "director"),
        _ => return Ok(None),
    };
    if thread.get().is_none() {
        let mut builder = Builder::new_multi_thread();
        // The second thread sends heartbeats while the first encodes a large configuration.
        builder.worker_threads(2).thread_name(name).thread_stack_size(STACK).enable_all();
        let runtime = builder.build()?;
        if own_runtimes().next().is_none() {
            keep_timers_running()?;
        }
        if let Err(surplus) = thread.set(runtime) {
            surplus.shutdown_background();
        }
    }
    Ok(thread.get())
}

fn own_runtimes() -> impl Iterator<Item = &'static Runtime> {
    [&COORDINATOR, &DIRECTOR].into_iter().filter_map(OnceLock::get)
}

/// Returns true if a thread of the runtime is not parked. The count of a parked thread is odd.
fn is_busy(runtime: &Runtime) -> bool {
    let metrics = runtime.metrics();
    (0..metrics.num_workers())
        .any(|worker| metrics.worker_park_unpark_count(worker).is_multiple_of(2))
}

/// Wakes an idle thread of each busy runtime regularly. Tokio leaves timers and sockets to the thread that last waited for them,
/// so they stand still while that thread computes, even if another one is idle.
#[expect(
    clippy::disallowed_methods,
    reason = "this thread must not depend on the runtime's timers"
)]
fn keep_timers_running() -> io::Result<()> {
    const PERIOD: Duration = Duration::from_millis(50);
    let wake = || {
        loop {
            std::thread::sleep(PERIOD);
            for runtime in own_runtimes().filter(|runtime| is_busy(runtime)) {
                drop(runtime.spawn(std::future::ready(())));
            }
        }
    };
    std::thread::Builder::new().name("waker".to_owned()).spawn(wake).map(drop)
}
