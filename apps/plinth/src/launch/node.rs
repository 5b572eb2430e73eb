//! `plinth node` and `plinth foreman`: a machine's share, every worker a child process.

use std::ffi::OsString;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum as _;
use plinth_foreman::spawner::Arguments;
use plinth_foreman::{ChildProcesses, Spawner, WorkerOrder};
use plinth_service::{Exit, Host};
use plinth_store::StoreError;
use plinth_types::{ServiceKind, ServiceName};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

use super::addresses::{check_bind, host_of};
use super::certificate_handover::share_with_workers;
use super::one_process::NodeTasks;
use super::process::{self, MakeDisk, Threads};
use super::resources::Resources;
use super::roster::{self, ForemanLaunch, World, default_statics};
use super::settings::Launch;
use super::temporary::refuse_start;
use crate::cli::{ANYWHERE, EtcdArgs, ForemanArgs, GatewayLimitArgs, LogFormat, NodeArgs};
use crate::files::cluster_file::ClusterFile;

/// The file in the node's directory with the foreman's last address.
const ADDRESS: &str = "address";

/// Runs a foreman and what always runs on its node.
pub(crate) fn node(disk: MakeDisk, args: &NodeArgs) -> ExitCode {
    let cluster = &args.foreman.service.cluster;
    let has_secret = cluster.secret_file.is_some();
    // They would refuse it too, but only in their own logs.
    let binds = [
        ("--gateway-bind", Some(&args.gateway_bind)),
        ("--coordinator", args.coordinator.as_ref()),
    ];
    for (flag, bind) in binds {
        let checked = bind.map(|bind| check_bind(flag, bind, has_secret, cluster.insecure));
        if let Some(Err(error)) = checked {
            return refuse_start(ServiceKind::Foreman, &error);
        }
    }
    let threads = if args.one_process { Threads::Many } else { Threads::One };
    let service = &args.foreman.service;
    // The foreman only checks the flags for etcd's API, and leaves the port to its gateway.
    process::run_with(
        disk,
        ServiceKind::Foreman,
        service,
        &args.etcd,
        threads,
        |mut world, launch| {
            // With --one-process, the gateway runs in this world.
            world.tuning.gateway.flags = args.limits.clone();
            world.tuning.gateway.share_process_with_stores();
            let statics = args.statics.clone().unwrap_or_else(|| {
                let is_told = args.coordinator.is_some();
                default_statics(&launch.cluster, &launch.service, is_told)
            });
            run(world, launch, args.clone(), statics)
        },
    )
}

/// Runs a foreman that starts only what directors ask for.
pub(crate) fn foreman(disk: MakeDisk, args: &ForemanArgs) -> ExitCode {
    let node = NodeArgs {
        foreman: args.clone(),
        statics: None,
        coordinator: None,
        gateway_bind: ANYWHERE.to_owned(),
        etcd: EtcdArgs::default(),
        limits: GatewayLimitArgs::default(),
        one_process: false,
        parent_pipe: false,
        lock_patience: 0,
    };
    process::run_with(
        disk,
        ServiceKind::Foreman,
        &args.service,
        &EtcdArgs::default(),
        Threads::One,
        |world, launch| run(world, launch, node, Vec::new()),
    )
}

async fn run(world: World, launch: Launch, args: NodeArgs, statics: Vec<ServiceName>) -> Exit {
    let executable = match process::executable() {
        Ok(executable) => executable,
        Err(error) => return Exit::failure(format!("cannot find the plinth executable: {error}")),
    };
    let host = match bind_where_it_was(&world, &launch).await {
        Ok(host) => host,
        Err(exit) => return exit,
    };
    if args.parent_pipe
        && let Err(error) = stop_with_parent(&host)
    {
        return Exit::usage(format!("--parent-pipe needs a pipe as standard input: {error}"));
    }
    let cluster = Arc::clone(&launch.cluster);
    let (is_one_process, patience) = (args.one_process, args.lock_patience);
    let kinds = args.foreman.makes.clone().unwrap_or(plinth_foreman::Config::KINDS.to_vec());
    let shared = launch.tls.as_ref().map(|tls| share_with_workers(&tls.credentials)).transpose();
    let shared = match shared {
        Ok(shared) => shared,
        Err(error) => {
            return Exit::failure(format!("the certificate can't be shared with workers: {error}"));
        }
    };
    let arguments: Arguments = Box::new(move |order| {
        let mut line = worker_arguments(&args, &cluster, order);
        // Without the copy, the worker reads --tls-dir itself.
        if let Some(Ok(path)) = shared.as_ref().map(|shared| shared.publish()) {
            line.extend(["--tls-inherited".into(), path.into()]);
        }
        line
    });
    let spawner: Arc<dyn Spawner> = match is_one_process {
        true => Arc::new(NodeTasks { world: world.clone(), arguments }),
        false => Arc::new(ChildProcesses::new(executable, arguments)),
    };
    let foreman =
        ForemanLaunch { statics, kinds, lock_patience: Duration::from_secs(patience), spawner };
    roster::serve_foreman(world, launch, foreman, host).await
}

/// A foreman that takes any port comes back at the one it had, because its workers that outlived it
/// announce themselves there.
async fn bind_where_it_was(world: &World, launch: &Launch) -> Result<Host, Exit> {
    let file = launch.directory.join(ADDRESS);
    let before = match (launch.bind.ends_with(":0"), world.disk.read_file(&file)) {
        (true, Ok(Some(address))) => String::from_utf8(address.to_vec()).ok(),
        _ => None,
    };
    let mut host = None;
    if let Some(bind) = before.clone() {
        host = roster::bind(world, &Launch { bind, ..launch.clone() }).await.ok();
    }
    let host = match host {
        Some(host) => host,
        None => roster::bind(world, launch).await?,
    };
    if launch.bind.ends_with(":0") && launch.advertise.is_none() {
        let address = host.context().pid().address.clone();
        if before.as_ref() == Some(&address) {
            return Ok(host);
        }
        if let Err(error) = world.disk.write_file(&file, address.as_bytes()) {
            let shown = launch.directory.display();
            let reason = format!("--data-dir {shown} can't be written: {error}");
            // There may be room again, and the supervisor that restarts foremen need not give up.
            let is_full = matches!(error, StoreError::Full { .. });
            return Err(if is_full { Exit::failure(reason) } else { Exit::usage(reason) });
        }
    }
    Ok(host)
}

/// Asks the host to stop when the other end of standard input, a pipe, is gone.
fn stop_with_parent(host: &Host) -> std::io::Result<()> {
    let pipe = std::io::stdin().as_fd().try_clone_to_owned()?;
    let mut pipe = pipe::Receiver::from_owned_fd(pipe)?;
    let context = host.context();
    host.context().scope().spawn("parent", async move {
        let mut byte = [0; 64];
        // Nothing is ever written: an end or an error means that the parent is gone.
        while matches!(pipe.read(&mut byte).await, Ok(1..)) {}
        tracing::info!("the parent process is gone");
        context.request_stop();
    });
    Ok(())
}

/// The command line of a worker: the foreman's own, as far as it concerns every service.
fn worker_arguments(args: &NodeArgs, cluster: &ClusterFile, order: &WorkerOrder) -> Vec<OsString> {
    let service = &args.foreman.service;
    let kind = order.service.kind();
    let mut line: Vec<OsString> = vec![kind.as_str().into()];
    let mut flag = |name: &str, value: OsString| {
        line.push(name.into());
        line.push(value);
    };
    let path = |path: &Path| path.as_os_str().to_owned();
    flag("--node", order.service.node.to_string().into());
    flag("--name", order.service.name.to_string().into());
    flag("--foreman", order.foreman.clone().into());
    flag("--data-dir", path(&order.directory));
    flag("--cluster-file", path(&service.cluster.cluster_file));
    if let Some(secret) = &service.cluster.secret_file {
        flag("--secret-file", path(secret));
    }
    if let Some(token) = &service.cluster.admin_token_file {
        flag("--admin-token-file", path(token));
    }
    if let Some(zone) = &service.zone {
        flag("--zone", zone.to_string().into());
    }
    if let Some(otlp) = &service.telemetry.otlp {
        flag("--otlp", otlp.into());
    }
    let format = match service.telemetry.log_format {
        LogFormat::Text => "text",
        LogFormat::Json => "json",
    };
    flag("--log-format", format.into());
    flag("--log", service.telemetry.log.clone().into());
    match kind {
        ServiceKind::Gateway => {
            flag("--bind", args.gateway_bind.clone().into());
            etcd_flags(&args.etcd).for_each(|(name, value)| flag(name, value));
            args.limits.flags().for_each(|(name, value)| flag(name, value.into()));
        }
        // It listens where the cluster file says, unless the node is told otherwise. Without these flags the
        // foreman's own PLINTH_BIND and PLINTH_ADVERTISE would count, which it inherits.
        ServiceKind::Coordinator => {
            let told = args.coordinator.clone();
            flag("--bind", told.clone().unwrap_or_else(|| ANYWHERE.to_owned()).into());
            let named = || service.advertise.as_ref().and(cluster.address_of(&order.service));
            if let Some(address) = told.or_else(named) {
                flag("--advertise", address.into());
            }
        }
        _ => flag("--bind", any_port(&service.bind).into()),
    }
    if let Some(advertise) = &service.advertise
        && kind != ServiceKind::Coordinator
    {
        flag("--advertise", host_of(advertise).into());
    }
    if let Some(reads) = service.cluster.state_reads.to_possible_value() {
        flag("--state-reads", reads.get_name().into());
    }
    if let Some(directory) = &service.cluster.tls_dir {
        flag("--tls-dir", path(directory));
    }
    if let Some(plaintext) = service.cluster.plaintext.to_possible_value() {
        flag("--plaintext", plaintext.get_name().into());
    }
    line.extend(Resources::of(service.resources, 1).arguments().map(OsString::from));
    if let Some(url) = &service.trace_ui {
        line.extend(["--trace-ui".into(), url.into()]);
    }
    if service.no_links {
        line.push("--no-links".into());
    }
    if service.cluster.insecure {
        line.push("--insecure".into());
    }
    line
}

fn etcd_flags(args: &EtcdArgs) -> impl Iterator<Item = (&'static str, OsString)> {
    let flags = [
        ("--etcd-bind", args.etcd_bind.clone().map(OsString::from)),
        ("--etcd-advertise", args.etcd_advertise.clone().map(OsString::from)),
        ("--etcd-client-ca", args.etcd_client_ca.clone().map(OsString::from)),
    ];
    flags.into_iter().filter_map(|(name, value)| Some((name, value?)))
}

/// The same host, and any free port.
fn any_port(bind: &str) -> String {
    format!("{}:0", host_of(bind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_take_any_port_of_their_foremans_host() {
        assert_eq!(any_port("0.0.0.0:7000"), "0.0.0.0:0");
        assert_eq!(any_port("[::1]:7000"), "[::1]:0");
        assert_eq!(host_of("node-1"), "node-1");
    }
}
