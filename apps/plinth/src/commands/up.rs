//! `plinth up`: a cluster on this machine, by default with a process for each service.

mod detach;
mod etcd_settings;
pub(crate) mod flags;
mod foremen;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use plinth_runtime::Runtime;
use plinth_store::Disk;
use plinth_trace_store::Jaeger;
use tokio::sync::watch;
use tokio::time::Instant;

use self::etcd_settings::EtcdSettings;
use self::flags::UpArgs;
use self::foremen::Foremen;
use crate::connection::bucket::{Source, show_plan};
use crate::files::{certificates, data_dir};
use crate::flags::StartArgs;
use crate::launch::local_cluster::last_upload::finish_backup;
use crate::launch::local_cluster::prepare::{
    Prepared, hold_directory_until_exit, prepare, record_url,
};
use crate::launch::local_cluster::progress::Voice;
use crate::launch::local_cluster::ready::wait;
use crate::launch::local_cluster::{exclusive, start_jaeger};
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
    let prepared = match prepare_up(disk, args, source.as_ref(), &Runtime::real()) {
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
    prepared: Prepared,
    started: Instant,
    voice: &Voice,
) -> anyhow::Result<()> {
    let (stop, mut stopped) = watch::channel(false);
    signals::stop_on_signals(stop).context("cannot install signal handlers")?;
    let Prepared { cluster, jaeger_port, lock } = prepared;
    let _lock = hold_directory_until_exit(lock);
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
    if let Some(notice) = output::slow_build_notice() {
        voice.progress(notice);
    }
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

/// Prepares for `plinth up`.
///
/// # Errors
/// What is wrong with the flags or the directory, and what to do.
fn prepare_up(
    disk: &dyn Disk,
    args: &UpArgs,
    source: Option<&Source>,
    runtime: &Runtime,
) -> anyhow::Result<Prepared> {
    let jaeger =
        (args.start.telemetry.otlp.is_none() && !args.no_jaeger).then_some(args.jaeger_port);
    let has_tls = args.tls || data_dir::tls_path(&args.data_dir).exists();
    let etcd = EtcdSettings::resolve(args, has_tls)?;
    // A running cluster has the port itself, and is reported below.
    if !data_dir::runs(&args.data_dir) {
        etcd.check_port()?;
    }
    let start = StartArgs { etcd_port: etcd.port, ..args.start.clone() };
    let mut prepared = prepare(disk, &args.data_dir, &start, jaeger, source, runtime)?;
    let cluster = &mut prepared.cluster;
    etcd.save(&cluster.data_dir)?;
    cluster.has_log_files = true;
    cluster.etcd_client_ca = etcd.client_ca;
    cluster.etcd_client_crl = etcd.client_crl;
    cluster.limits.etcd = etcd.options;
    if has_tls {
        let tls = data_dir::tls_path(&cluster.data_dir);
        let file = &cluster.file;
        certificates::make(&tls, Some(file), &file.initial_nodes, &[], runtime)?;
        cluster.tls = Some(tls);
    }
    record_url(cluster)?;
    Ok(prepared)
}
