//! `plinth node` and `plinth foreman`: one machine's share of a cluster. The workers are tasks of this process, or with
//! `--one-process=false` its child processes.

pub(crate) mod flags;
mod join;
mod one_process;
mod own_address;

use std::ffi::OsString;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use clap::ValueEnum as _;
use plinth_foreman::preparation::Preparation;
use plinth_foreman::spawner::Arguments;
use plinth_foreman::{ChildProcesses, Spawner, WorkerOrder};
use plinth_node::addresses::host_of;
use plinth_node::cluster_file::ClusterFile;
use plinth_node::launch::Launch;
use plinth_node::roster::{self, ForemanLaunch, World, default_statics};
use plinth_runtime::Scope;
use plinth_service::{Exit, Host};
use plinth_store::{Disk, StoreError};
use plinth_types::{ServiceKind, ServiceName};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::watch;

use self::flags::{ForemanArgs, JoinArgs, NodeArgs};
use self::join::JoiningNode;
pub(crate) use self::one_process::WorkerCommand;
use self::one_process::{NodeTasks, ParseWorker};
use crate::files::users_file::restricts_access;
use crate::flags::{ANYWHERE, ClusterArgs, EtcdArgs, GatewayLimitArgs, LogFormat};
use crate::launch::addresses::{check_bind, check_encrypted};
use crate::launch::certificate_handover::share_with_workers;
use crate::launch::process::{self, Contents, MakeDisk};
use crate::launch::resources::Resources;
use crate::launch::settings;
use crate::launch::temporary::refuse_start;

/// The file in the node's directory with the foreman's last address.
const ADDRESS: &str = "address";

/// Runs a foreman and what always runs on its node.
pub(crate) fn node(disk: MakeDisk, args: &NodeArgs, parse_worker: ParseWorker) -> ExitCode {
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
            return refuse_start(&error);
        }
    }
    let contents = if args.one_process { Contents::WholeNode } else { Contents::ONE_THREAD };
    let service = &args.foreman.service;
    if !args.join.join.is_empty() {
        return join(disk, args, contents, parse_worker);
    }

    // The foreman only checks the flags for etcd's API, and leaves the port to its gateway.
    process::run_with(disk, ServiceKind::Foreman, service, &args.etcd, contents, |world, launch| {
        run_node(world, launch, args.clone(), parse_worker)
    })
}

/// Runs a node that obtains its cluster file by discovery.
fn join(
    disk: MakeDisk,
    args: &NodeArgs,
    contents: Contents,
    parse_worker: ParseWorker,
) -> ExitCode {
    let node = match JoiningNode::from_args(args) {
        Ok(node) => node,
        Err(error) => return refuse_start(&error),
    };

    let (stop, stopped) = watch::channel(false);
    let (service, flags) = (node.service.clone(), node.args.foreman.service.clone());
    process::run_service(disk, &service, None, &flags, contents, stop.clone(), |world| async move {
        // The foreman watches the pipe only once the node has a cluster.
        let (scope, waiting) = Scope::new();
        let signal = stop.clone();
        if args.parent_pipe
            && let Err(exit) = stop_with_parent(&scope, move || _ = signal.send_replace(true))
        {
            return exit;
        }

        node.run(world.clone(), stop, |args| {
            Box::pin(async move {
                drop(waiting);
                match settings::launch(
                    ServiceKind::Foreman,
                    &args.foreman.service,
                    &args.etcd,
                    stopped,
                ) {
                    Ok(launch) => run_node(world, launch, args, parse_worker).await,
                    Err(error) => Exit::usage(format!("{error:#}")),
                }
            })
        })
        .await
    })
}

async fn run_node(
    mut world: World,
    launch: Launch,
    args: NodeArgs,
    parse_worker: ParseWorker,
) -> Exit {
    if launch.cluster.has_virtual_hosts() && args.join.join.is_empty() {
        return Exit::usage(
            "this cluster was founded with --join; pass that instead of --cluster-file",
        );
    }

    // Unless it has its own process, the gateway runs in this world.
    world.tuning.gateway.flags = args.limits.chosen();
    world.tuning.gateway.share_process_with_stores();
    world.tuning.expects_users = restricts_access(args.join.users_file.as_deref());
    let statics = args.statics.clone().unwrap_or_else(|| {
        default_statics(&launch.cluster, &launch.service, args.coordinator.is_some())
    });
    let in_process = args.one_process.then_some(parse_worker);
    run(world, launch, args, statics, in_process).await
}

/// Runs a foreman that starts only what directors ask for.
pub(crate) fn foreman(disk: MakeDisk, args: &ForemanArgs) -> ExitCode {
    let node = NodeArgs {
        join: JoinArgs::default(),
        foreman: args.clone(),
        statics: None,
        coordinator: None,
        gateway_bind: ANYWHERE.to_owned(),
        etcd: EtcdArgs::default(),
        limits: GatewayLimitArgs::default(),
        one_process: false,
        parent_pipe: false,
        lock_patience: 0,
        stop_wait: 0,
    };
    process::run_with(
        disk,
        ServiceKind::Foreman,
        &args.service,
        &EtcdArgs::default(),
        Contents::ONE_THREAD,
        |world, launch| run(world, launch, node, Vec::new(), None),
    )
}

/// Refuses settings that the node's workers would refuse only in their own logs, or that a new cluster would ignore.
fn check_settings(disk: &dyn Disk, launch: &Launch, args: &NodeArgs) -> anyhow::Result<()> {
    if launch.cluster.requires_tls {
        let binds = [
            ("--gateway-bind", Some(&*args.gateway_bind)),
            ("--coordinator", args.coordinator.as_deref()),
        ];
        check_encrypted(&args.foreman.service.cluster, binds)?;
    }

    // With `--join` the founder writes the file from its flags. A founded cluster takes nothing more from either.
    let Ok(preparation) = Preparation::read(disk, &launch.directory) else { return Ok(()) };
    if !args.join.join.is_empty() || preparation == Preparation::InCluster {
        return Ok(());
    }
    ensure!(
        launch.cluster.unknown.is_empty(),
        "the cluster file has unknown settings: {}; correct or remove them",
        launch.cluster.unknown.join(", ")
    );
    ensure!(
        args.join.from.url().is_none()
            && args.join.set.is_empty()
            && !matches!(preparation, Preparation::Prepared { has_backup: true, .. }),
        "with a cluster file, only that file decides what a new cluster begins with; pass --from or --standby-of to `plinth init --dir`, and write parameters into the file"
    );

    let file = &launch.cluster;
    let looks_closed = !file.users.is_empty() || file.parameters.require_credentials != 0;
    settings::check_protectable(looks_closed, &launch.secrets)
}

/// Runs the foreman. With `in_process`, its workers are tasks instead of child processes.
async fn run(
    world: World,
    launch: Launch,
    args: NodeArgs,
    statics: Vec<ServiceName>,
    in_process: Option<ParseWorker>,
) -> Exit {
    if let Err(error) = check_settings(&*world.disk, &launch, &args) {
        return Exit::usage(format!("{error:#}"));
    }
    let executable = match process::executable() {
        Ok(executable) => executable,
        Err(error) => return Exit::failure(format!("cannot find the plinth executable: {error}")),
    };
    let host = match bind_where_it_was(&world, &launch).await {
        Ok(host) => host,
        Err(exit) => return exit,
    };
    let context = host.context();
    if args.parent_pipe
        && let Err(exit) = stop_with_parent(host.context().scope(), move || context.request_stop())
    {
        return exit;
    }
    let cluster = Arc::clone(&launch.cluster);
    let expects_users = world.tuning.expects_users;
    let lock_patience = Duration::from_secs(args.lock_patience);
    let stop_wait = Duration::from_secs(args.stop_wait);
    let kinds = args.foreman.makes.clone().unwrap_or(plinth_foreman::Config::KINDS.to_vec());
    let shared = launch.tls.as_ref().map(|tls| share_with_workers(&tls.credentials)).transpose();
    let shared = match shared {
        Ok(shared) => shared,
        Err(error) => {
            return Exit::failure(format!("the certificate can't be shared with workers: {error}"));
        }
    };
    let threads = Resources::of(args.foreman.service.resources, 1).threads;
    let arguments: Arguments = Box::new(move |order| {
        let mut line = worker_arguments(&args, &cluster, order);
        if expects_users && order.service.kind() == ServiceKind::Gateway {
            line.push("--expects-users".into());
        }
        // Without the copy, the worker reads --tls-dir itself.
        if let Some(Ok(path)) = shared.as_ref().map(|shared| shared.publish()) {
            line.extend(["--tls-inherited".into(), path.into()]);
        }
        line
    });
    let spawner: Arc<dyn Spawner> = match in_process {
        Some(parse_worker) => {
            match NodeTasks::new(&host.context(), world.clone(), arguments, parse_worker, threads) {
                Ok(tasks) => Arc::new(tasks),
                Err(error) => return Exit::failure(format!("cannot start a thread: {error}")),
            }
        }
        None => Arc::new(ChildProcesses::new(executable, arguments)),
    };
    let foreman = ForemanLaunch { statics, kinds, lock_patience, stop_wait, spawner };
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

/// Calls `stop` when the other end of standard input, a pipe, is gone.
fn stop_with_parent(scope: &Scope, stop: impl FnOnce() + Send + 'static) -> Result<(), Exit> {
    let pipe =
        std::io::stdin().as_fd().try_clone_to_owned().and_then(pipe::Receiver::from_owned_fd);
    let mut pipe = pipe.map_err(|error| {
        Exit::usage(format!("--parent-pipe needs a pipe as standard input: {error}"))
    })?;
    scope.spawn("parent", async move {
        let mut byte = [0; 64];
        // Nothing is ever written: an end or an error means that the parent is gone.
        while matches!(pipe.read(&mut byte).await, Ok(1..)) {}
        tracing::info!("the parent process is gone");
        stop();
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
    file_flags(&service.cluster).for_each(|(name, file)| flag(name, path(file)));
    if let Some(ports) = &service.worker_ports {
        flag("--worker-ports", format!("{}-{}", ports.start(), ports.end()).into());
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
            if let Some(address) = told.or_else(named).filter(|_| !cluster.has_virtual_hosts()) {
                flag("--advertise", address.into());
            }
        }
        _ => flag("--bind", any_port(&service.bind).into()),
    }
    if let Some(advertise) = &service.advertise
        && (kind != ServiceKind::Coordinator || cluster.has_virtual_hosts())
    {
        flag("--advertise", host_of(advertise).into());
    }
    if let Some(reads) = service.cluster.state_reads.to_possible_value() {
        flag("--state-reads", reads.get_name().into());
    }
    if let Some(plaintext) = service.cluster.plaintext.to_possible_value() {
        flag("--plaintext", plaintext.get_name().into());
    }
    line.extend(Resources::of(service.resources, 1).arguments().map(OsString::from));
    if let Some(url) = &service.telemetry.trace_ui {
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

fn file_flags(args: &ClusterArgs) -> impl Iterator<Item = (&'static str, &Path)> {
    let flags = [
        ("--cluster-file", &args.cluster_file),
        ("--secret-file", &args.secret_file),
        ("--admin-token-file", &args.admin_token_file),
        ("--tls-dir", &args.tls_dir),
    ];
    flags.into_iter().filter_map(|(name, path)| Some((name, path.as_deref()?)))
}

fn etcd_flags(args: &EtcdArgs) -> impl Iterator<Item = (&'static str, OsString)> {
    let flags = [
        ("--etcd-bind", args.etcd_bind.clone().map(OsString::from)),
        ("--etcd-advertise", args.etcd_advertise.clone().map(OsString::from)),
        ("--etcd-client-ca", args.etcd_client_ca.clone().map(OsString::from)),
        ("--etcd-client-crl", args.etcd_client_crl.clone().map(OsString::from)),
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
