//! `plinth up`: a cluster on this machine, every service a process of its own.

pub(crate) mod detach;
pub(crate) mod etcd_settings;
mod foremen;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use plinth_runtime::Runtime;
use plinth_store::Disk;
use plinth_trace_store::Jaeger;
use tokio::sync::watch;
use tokio::time::Instant;

use self::foremen::Foremen;
use crate::connection::bucket::{Source, show_plan};
use crate::files::data_dir;
use crate::flags::UpArgs;
use crate::launch::local_cluster::last_upload::finish_backup;
use crate::launch::local_cluster::progress::Voice;
use crate::launch::local_cluster::ready::wait;
use crate::launch::local_cluster::{exclusive, prepare};
use crate::{output, signals};

/// Starts a cluster and runs until it is asked to stop.
pub(crate) fn up(disk: &dyn Disk, args: &UpArgs) -> ExitCode {
    if args.detach && !args.from.dry_run {
        return detach::up(args);
    }
    let voice = Voice::new(args.background);
    let source = match Source::find(&args.from, &data_dir::file_path(&args.data_dir)) {
        Ok(source) if args.from.dry_run => return show_plan(source.as_ref()),
        Ok(source) => source,
        Err(error) => return voice.error(output::FAILURE, &error),
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return output::failure(&error.into()),
    };
    let started = Instant::now();
    let prepared = match prepare::for_up(disk, args, source.as_ref(), &Runtime::real()) {
        Ok(prepared) => prepared,
        Err(error) => return voice.error(output::USAGE, &error),
    };
    match (&source, args.from.url()) {
        (Some(source), _) => voice.progress(&format!("restoring {}", source.describe())),
        (None, Some(_)) if args.from.is_standby() => {
            voice.progress("--standby-of is ignored, because the cluster exists and keeps its role")
        }
        (None, Some(url)) => {
            voice.progress(&format!("continuing with the cluster that was created from {url}"))
        }
        (None, None) => {}
    }
    let result = runtime.block_on(run(args, prepared, started, &voice));
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => voice.error(output::FAILURE, &error),
    }
}

async fn run(
    args: &UpArgs,
    prepared: prepare::Prepared,
    started: Instant,
    voice: &Voice,
) -> anyhow::Result<()> {
    let (stop, mut stopped) = watch::channel(false);
    signals::stop_on_signals(stop).context("cannot install signal handlers")?;
    let prepare::Prepared { cluster, jaeger_port, lock } = prepared;
    let _lock = prepare::hold_directory_until_exit(lock);
    let cluster = Arc::new(cluster);
    exclusive::check(&cluster).await?;

    let jaeger = start_jaeger(&args.start.telemetry.otlp, jaeger_port, &cluster.data_dir).await?;
    let telemetry = args.start.telemetry.with_store(jaeger.as_ref().map(Jaeger::url));
    let mut foremen = Foremen::start(&cluster, &telemetry, args.one_process, args.start.resources)?;
    let limit = Duration::from_secs(args.start.ready_timeout);
    let outcome = tokio::select! {
        biased;
        _ = stopped.wait_for(|stop| *stop) => Ok(None),
        failure = foremen.supervise() => Err(failure),
        ready = wait(&cluster, limit, voice) => ready.map(Some),
    };
    let ready = match outcome {
        Ok(Some(ready)) => ready,
        Ok(None) => {
            foremen.stop().await;
            return Ok(());
        }
        Err(error) => {
            foremen.stop().await;
            return Err(error);
        }
    };
    let jaeger_url = jaeger.as_ref().map(Jaeger::url);
    voice.ready(&ready.report(started.elapsed(), jaeger_url), &cluster, args.start.json);
    let outcome = tokio::select! {
        biased;
        _ = stopped.wait_for(|stop| *stop) => Ok(()),
        failure = foremen.supervise() => Err(failure),
    };
    voice.progress("stopping");
    finish_backup(&cluster).await;
    foremen.stop().await;
    outcome
}

/// Starts the trace store, unless traces go elsewhere.
pub(crate) async fn start_jaeger(
    otlp: &Option<String>,
    port: Option<u16>,
    data_dir: &Path,
) -> anyhow::Result<Option<Jaeger>> {
    let (None, Some(port)) = (otlp, port) else { return Ok(None) };
    let kept = data_dir.join("recovery-traces");
    let jaeger =
        plinth_trace_store::serve(&Runtime::real(), &format!("127.0.0.1:{port}"), Some(kept))
            .await
            .with_context(|| format!("the trace store can't listen at port {port}"))?;
    Ok(Some(jaeger))
}
