//! `plinth dev`: a whole cluster in this one process, on real disks and sockets.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_node::in_process::{InProcess, Running, Task};
use plinth_node::roster::{CLOSE_STORES, World};
use plinth_runtime::{Runtime, STACK_BYTES};
use plinth_service::StateReads;
use plinth_store::Disk;
use plinth_trace_store::Jaeger;
use plinth_types::{ServiceKind, ServiceName, ServiceRef};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::flags::{ANYWHERE, StartArgs};
use crate::launch::local_cluster::prepare::{
    Prepared, hold_directory_until_exit, prepare, record_url,
};
use crate::launch::local_cluster::{self, exclusive, last_upload, progress, ready};
use crate::launch::process::{self, MakeDisk};
use crate::launch::resources::Resources;
use crate::{output, signals};

/// The flags of `plinth dev`.
#[derive(Args, Clone, Debug)]
pub struct DevArgs {
    /// The flags shared with `plinth up`.
    #[command(flatten)]
    pub start: StartArgs,
    /// Data directory of the cluster
    #[arg(long, value_name = "DIR", default_value = "plinth-dev", env = "PLINTH_DATA_DIR")]
    pub data_dir: PathBuf,
}

/// How long the nodes have to stop.
const STOP: Duration = Duration::from_secs(6);
/// How long the spans that are left may take to be sent.
const FLUSH: Duration = Duration::from_millis(300);

/// Runs a cluster in this process until it is asked to stop.
pub(crate) fn dev(disk: MakeDisk, args: &DevArgs) -> ExitCode {
    let started = Instant::now();
    let prepared = match prepare_dev(&*process::disk_for_files(disk), args, &Runtime::real()) {
        Ok(prepared) => prepared,
        Err(error) => return output::usage(&error),
    };
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = match builder.enable_all().thread_stack_size(STACK_BYTES).build() {
        Ok(runtime) => runtime,
        Err(error) => return output::failure(&error.into()),
    };
    let mut world = process::real_world(
        disk,
        Resources::of(args.start.resources, prepared.cluster.nodes.len()),
    );
    world.tuning.gateway.flags = args.start.limits.chosen();
    world.tuning.gateway.share_process_with_stores();
    let result = runtime.block_on(run(world, args, prepared, started));
    runtime.shutdown_timeout(CLOSE_STORES);
    let code = result.map_or_else(|error| output::failure(&error), |()| ExitCode::SUCCESS);
    process::exit_with_open_stores(if code == ExitCode::SUCCESS { 0 } else { output::FAILURE })
}

async fn run(
    world: World,
    args: &DevArgs,
    prepared: Prepared,
    started: Instant,
) -> anyhow::Result<()> {
    let (stop, mut stopped) = watch::channel(false);
    signals::stop_on_signals(stop).context("cannot install signal handlers")?;
    let Prepared { cluster, jaeger_port, lock } = prepared;
    let _lock = hold_directory_until_exit(lock);
    exclusive::check(&cluster).await?;
    let jaeger =
        local_cluster::start_jaeger(&args.start.telemetry.otlp, jaeger_port, &cluster.data_dir)
            .await?;
    let telemetry = args.start.telemetry.with_store(jaeger.as_ref().map(Jaeger::url));
    let traces = telemetry.trace_ui();
    let mut options = plinth_telemetry::Options::new("plinth-dev", "dev", std::process::id());
    options.cluster = Some(cluster.file.cluster);
    let telemetry = process::init_telemetry(options, &telemetry)?;

    let gateway = |(node, port): &(plinth_types::NodeId, u16)| {
        let name = ServiceName::new(ServiceKind::Gateway, 1);
        (ServiceRef::new(name, node.clone()), format!("127.0.0.1:{port}"))
    };
    let in_process = InProcess {
        worlds: Arc::new(move |_| world.clone()),
        cluster: cluster.file.clone(),
        secrets: cluster.secrets.clone(),
        state_reads: StateReads::default(),
        bind: ANYWHERE.to_owned(),
        binds: cluster.nodes.iter().map(gateway).collect(),
        etcd_ports: cluster.plain_etcd_ports(),
        zones: [].into(),
        traces,
        running: Running::default(),
    };
    let mut nodes: Vec<Task> = cluster
        .nodes
        .iter()
        .map(|(node, _)| in_process.start_node(node, &cluster.data_dir))
        .collect();
    let voice = progress::Voice::new(false);
    let mut is_ready = false;
    let result = {
        let limit = Duration::from_secs(args.start.ready_timeout);
        let mut ends: FuturesUnordered<_> = nodes.iter_mut().map(Task::exit).collect();
        let work = async {
            let ready = ready::wait(&cluster, limit, &voice).await?;
            let jaeger_url = jaeger.as_ref().map(Jaeger::url);
            voice.ready(&ready.report(started.elapsed(), jaeger_url), &cluster, args.start.json);
            is_ready = true;
            std::future::pending::<anyhow::Result<()>>().await
        };
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stop| *stop) => Ok(()),
            end = ends.next() => Err(match end.flatten() {
                Some(exit) => anyhow!("a foreman ended: {}", exit.reason),
                None => anyhow!("a foreman panicked"),
            }),
            result = work => result,
        }
    };
    if is_ready {
        last_upload::finish_backup(&cluster).await;
    }
    nodes.iter().for_each(Task::stop);
    let deadline = Instant::now() + STOP;
    if result.is_ok() {
        for node in &mut nodes {
            // A node that is late ends with the process.
            let _ = timeout_at(deadline, node.exit()).await;
        }
    }
    // As above.
    let _ = telemetry.shutdown(FLUSH);
    result
}

/// Prepares for `plinth dev`.
fn prepare_dev(disk: &dyn Disk, args: &DevArgs, runtime: &Runtime) -> anyhow::Result<Prepared> {
    let jaeger = args.start.telemetry.otlp.is_none().then_some(None);
    let prepared = prepare(disk, &args.data_dir, &args.start, jaeger, None, runtime)?;
    record_url(&prepared.cluster)?;
    Ok(prepared)
}
