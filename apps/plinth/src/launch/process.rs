//! The process of a service or of a node: its main thread, telemetry, signals and exit status.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use plinth_foreman::ballast;
use plinth_node::launch::Launch;
use plinth_node::limits::COLD_START_WAIT;
use plinth_node::roster::{CLOSE_STORES, World};
use plinth_runtime::{EventLoop, Placement, Runtime, STACK_BYTES, Scope};
use plinth_service::Exit;
use plinth_store::Disk;
use plinth_telemetry::Telemetry;
use plinth_types::{ClusterId, ServiceKind, ServiceRef};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::watch;

use super::resources::Resources;
use super::temporary::refuse_start;
use super::worker_logs::Forwarding;
use super::{privacy, settings};
use crate::flags::{EtcdArgs, LogFormat, ServiceArgs, TelemetryArgs};
use crate::output::{failure, usage, with_sources};
use crate::signals::stop_on_signals;

/// Makes the disk that services keep their data on, given the bytes of memory that its engine may use.
pub type MakeDisk = fn(usize) -> Arc<dyn Disk>;

/// Returns a disk for a command that writes small files, and opens no store.
pub(crate) fn disk_for_files(disk: MakeDisk) -> Arc<dyn Disk> {
    disk(0)
}

/// How long an ending process tries to send the spans it still has.
const FLUSH: Duration = Duration::from_millis(300);

/// How long an ending node waits for standard error to take its last lines.
const DRAIN_LOG: Duration = Duration::from_secs(1);

/// Exits without running the destructors of static objects. A store that did not close in time is still in use, and
/// RocksDB would then abort the process. The store recovers at the next start, as after `kill -9`.
pub(crate) fn exit_with_open_stores(status: u8) -> ! {
    // A closed output has nobody to read it.
    let _ = std::io::Write::flush(&mut std::io::stdout());
    #[cfg(plinth_instrumented)]
    write_profile();
    signal_hook::low_level::exit(status.into())
}

/// Saves the counts of the instrumented build that `tools/packaging/release` trains. LLVM does so in an exit handler, which
/// [`exit_with_open_stores`] skips; without this call the compiler would treat the storage as code that never runs.
#[cfg(plinth_instrumented)]
#[expect(unsafe_code, reason = "LLVM's function has no preconditions, and no safe binding")]
fn write_profile() {
    unsafe extern "C" {
        safe fn __llvm_profile_write_file() -> std::ffi::c_int;
    }
    // LLVM reports a failure on standard error.
    __llvm_profile_write_file();
}

/// Takes as many open files as the system allows: each connection is one, and the usual limit of 1,024 is meant
/// for programs that use `select`. Whatever this process starts has them as well.
pub(crate) fn allow_open_files() {
    let limit = getrlimit(Resource::Nofile);
    // Where it is refused, the limit stays as it was.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// The real world.
pub(crate) fn real_world(disk: MakeDisk, resources: Resources) -> World {
    let (mut tuning, engine_bytes) = resources.divide();
    tuning.gateway.open_files =
        getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok());
    World { runtime: Runtime::real(), disk: disk(engine_bytes), tuning }
}

/// The use of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    /// One service, whose event loop has this many helper threads.
    Service { helpers: usize },
    /// A foreman and all its workers.
    WholeNode,
}

impl Contents {
    /// A service whose work hardly divides.
    pub(crate) const ONE_THREAD: Contents = Contents::Service { helpers: 0 };
}

/// Runs whatever is made of a launch as this process.
pub(crate) fn run_with<F>(
    disk: MakeDisk,
    kind: ServiceKind,
    args: &ServiceArgs,
    etcd: &EtcdArgs,
    contents: Contents,
    run: impl FnOnce(World, Launch) -> F,
) -> ExitCode
where
    F: Future<Output = Exit>,
{
    let (stop, stopped) = watch::channel(false);
    let launch = match settings::launch(kind, args, etcd, stopped) {
        Ok(launch) => launch,
        Err(error) => return refuse_start(&error),
    };
    let (service, cluster) = (launch.service.clone(), Some(launch.cluster.cluster));
    run_service(disk, &service, cluster, args, contents, stop, |world| run(world, launch))
}

/// Runs a service whose flags have been checked as this process. A termination signal sets `stop`.
pub(crate) fn run_service<F: Future<Output = Exit>>(
    disk: MakeDisk,
    service: &ServiceRef,
    cluster: Option<ClusterId>,
    args: &ServiceArgs,
    contents: Contents,
    stop: watch::Sender<bool>,
    run: impl FnOnce(World) -> F,
) -> ExitCode {
    privacy::exclude_other_users();
    let (telemetry, forwarding) = match start_telemetry(service, cluster, args, contents) {
        Ok(started) => started,
        Err(error) => return usage(&error),
    };
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = match builder.enable_all().thread_stack_size(STACK_BYTES).build() {
        Ok(runtime) => runtime,
        Err(error) => return failure(&error.into()),
    };
    let exit = runtime.block_on(async {
        if let Err(error) = stop_on_signals(stop) {
            return Exit::failure(format!("cannot install signal handlers: {error}"));
        }
        let mut world = real_world(disk, Resources::of(args.resources, 1));
        world.tuning.cold_start_wait = COLD_START_WAIT;
        // A node records its address and the result of discovery before its foreman starts.
        if service.kind() == ServiceKind::Foreman
            && let Some(directory) = &args.data_dir
        {
            ballast::free_for_start(&world.runtime, &*world.disk, directory);
        }

        let helpers = match contents {
            Contents::Service { helpers } => helpers,
            // This is the foreman's loop. The workers get their own.
            Contents::WholeNode => 0,
        };
        let (scope, _guard) = Scope::on(&EventLoop::current(helpers), Placement::Movable);
        scope.enter(Box::pin(run(world))).await
    });
    // Blocking work, such as a flush to disk, must not delay the exit for long. A foreman may run storages as tasks.
    let may_have_stores = matches!(service.kind(), ServiceKind::Storage | ServiceKind::Foreman);
    runtime.shutdown_timeout(if may_have_stores { CLOSE_STORES } else { Duration::ZERO });
    telemetry.drain_worker_logs(DRAIN_LOG);
    drop(forwarding);
    end(&exit, &telemetry);
    telemetry.drain_log(DRAIN_LOG);
    if may_have_stores {
        exit_with_open_stores(exit.status);
    }
    ExitCode::from(exit.status)
}

fn end(exit: &Exit, telemetry: &Telemetry) {
    if let Err(error) = telemetry.shutdown(FLUSH) {
        tracing::debug!(%error, "some spans are lost");
    }
    // The log always ends with the reason, however early the service ended.
    if exit.is_routine {
        tracing::info!(status = exit.status, "the process ends: {}", exit.reason);
    } else if exit.status != 0 {
        tracing::error!(status = exit.status, "the process ends: {}", exit.reason);
    }
}

/// Starts traces and logs. A foreman's log includes its workers', unless `plinth up` has directed it to a file beside theirs.
fn start_telemetry(
    service: &ServiceRef,
    cluster: Option<ClusterId>,
    args: &ServiceArgs,
    contents: Contents,
) -> anyhow::Result<(Telemetry, Option<Forwarding>)> {
    let is_node_log = service.kind() == ServiceKind::Foreman
        && std::env::var_os(plinth_telemetry::LOG_FILE).is_none_or(|path| path.is_empty());
    let mut options = plinth_telemetry::Options::for_service(service, std::process::id());
    options.cluster = cluster;
    options.node_log = is_node_log.then_some(Scope::current_name);
    options.worker_logs =
        args.data_dir.clone().filter(|_| is_node_log && contents == Contents::WholeNode);
    let telemetry = init_telemetry(options, &args.telemetry)?;

    let forwarding = args.data_dir.as_deref().filter(|_| is_node_log).map(|directory| {
        Forwarding::start(directory, service.node.clone(), args.telemetry.log_format)
    });
    Ok((telemetry, forwarding.transpose()?))
}

/// Sets telemetry up as flags say.
pub(crate) fn init_telemetry(
    mut options: plinth_telemetry::Options,
    args: &TelemetryArgs,
) -> anyhow::Result<Telemetry> {
    options.otlp_endpoint.clone_from(&args.otlp);
    options.log_filter.clone_from(&args.log);
    options.log_format = match args.log_format {
        LogFormat::Text => plinth_telemetry::LogFormat::Text,
        LogFormat::Json => plinth_telemetry::LogFormat::Json,
    };
    plinth_telemetry::init(options).map_err(|error| anyhow::anyhow!(with_sources(&error)))
}

/// The executable that runs, to start it again with another subcommand.
pub(crate) fn executable() -> anyhow::Result<PathBuf> {
    Ok(std::env::current_exe()?)
}
