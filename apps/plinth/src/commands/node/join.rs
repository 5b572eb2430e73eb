//! `plinth node --join`: fills in the default flags, and runs [discovery] around the node.

use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::FutureExt as _;
use plinth_foreman::discovery::{self, NewCluster};
use plinth_node::addresses::host_of;
use plinth_node::cluster_file::{COORDINATOR_PORT, ClusterFile, CoordinatorEntry};
use plinth_node::roster::{World, cannot_bind};
use plinth_node::tls::Tls;
use plinth_runtime::Runtime;
use plinth_service::{Exit, Host, HostOptions, Secrets, Serving};
use plinth_system_config::Parameters;
use plinth_types::{ClusterId, NodeId, ServiceKind, ServiceRef};
use tokio::sync::watch;
use tokio::time::sleep;

use super::flags::{DISCOVERY_PORT, FOREMAN_PORT, GATEWAY_PORT, JoinArgs, NodeArgs, WORKER_PORTS};
use super::own_address;
use crate::connection::bucket::Source;
use crate::files::users_file::{founding_users, restricts_access};
use crate::flags::ANYWHERE;
use crate::launch::addresses::{check_bind, check_encrypted};
use crate::launch::settings::{self, check_protectable};

/// A node with `--join` whose flags are complete and valid.
pub(super) struct JoiningNode {
    pub(super) args: NodeArgs,
    pub(super) service: ServiceRef,
    secrets: Secrets,
    tls: Option<Tls>,
}

impl JoiningNode {
    /// Checks the flags now, because the wait for the other nodes may be long.
    pub(super) fn from_args(args: &NodeArgs) -> anyhow::Result<JoiningNode> {
        let args = with_defaults(args.clone())?;
        let flags = &args.foreman.service;
        let service = settings::service_of(ServiceKind::Foreman, flags)?;
        let secrets = settings::read_secrets(&flags.cluster)?;
        let tls = settings::read_tls(&service, &flags.cluster)?;

        check_bind("--bind", &flags.bind, secrets.cluster.is_some(), flags.cluster.insecure)?;
        settings::etcd_launch(&args.etcd, &flags.cluster, tls.as_ref())?;

        // Each greeting carries the secret, and the first is sent before the node knows its cluster.
        let cluster_file = flags.cluster.cluster_file.as_deref().filter(|path| path.exists());
        if cluster_file.map(ClusterFile::read).transpose()?.is_none_or(|file| file.requires_tls) {
            let binds = [
                ("--bind", Some(&*flags.bind)),
                ("--gateway-bind", Some(&*args.gateway_bind)),
                ("--etcd-bind", args.etcd.bind()),
            ];
            check_encrypted(&flags.cluster, binds)?;
        }
        if let Some(tls) = &tls {
            let usable = tls
                .credentials
                .require_address(&CoordinatorEntry::of_joining_node(&service.node).address());
            usable.context("--join needs a certificate for plinth.internal")?;
        }

        ensure!(
            !args.join.from.dry_run,
            "--dry-run is not supported here; use it with `plinth init`"
        );
        Parameters::of_new_cluster().set_initial(&args.join.set).context("--set")?;

        // A node that has its cluster does not apply the users, so a mistake in them must not keep it from restarting.
        if cluster_file.is_none() {
            let users = founding_users(args.join.users_file.as_deref())?;
            ensure!(
                !args.join.open || users.is_empty(),
                "an open cluster does not check its users: leave out --open or --users-file"
            );

            let is_required =
                |(name, value): &(String, u64)| name == "require_credentials" && *value != 0;
            let looks_closed = !users.is_empty()
                || args.etcd.etcd_client_ca.is_some()
                || args.join.set.iter().any(is_required);
            check_protectable(looks_closed, &secrets)?;
        }
        Ok(JoiningNode { args, service, secrets, tls })
    }

    /// Obtains the cluster file, and then runs `node` with the final flags.
    pub(super) async fn run(
        self,
        world: World,
        stop: watch::Sender<bool>,
        node: impl FnOnce(NodeArgs) -> Serving,
    ) -> Exit {
        let JoiningNode { mut args, service, secrets, tls } = self;
        let mut stopped = stop.subscribe();
        let advertise = tokio::select! {
            biased;
            _ = stopped.wait_for(|stop| *stop) => return Exit::clean(),
            advertise = advertised(&world.runtime, &args) => advertise,
        };

        let flags = &mut args.foreman.service;
        let options = HostOptions {
            service: service.clone(),
            bind: format!("{}:{DISCOVERY_PORT}", host_of(&flags.bind)),
            advertise: Some(host_of(&advertise).to_owned()),
            cluster: None,
            secrets: secrets.clone(),
        };
        flags.advertise = Some(advertise);
        let runtime = tls.iter().fold(world.runtime.clone(), |runtime, tls| tls.encrypt(runtime));
        let host = match Host::bind(runtime, options).await {
            Ok(host) => host,
            Err(error) => return cannot_bind(&service, &error),
        };

        let lists_only_itself = match &args.join.join[..] {
            [seed] if seed.is_anonymous() => {
                let (bind, host) = (host_of(&flags.bind).to_owned(), seed.host.clone());
                world.runtime.unblock(move || own_address::listens_at(&bind, &host)).await
            }
            _ => false,
        };
        let directory = flags.data_dir.clone().unwrap_or_default();
        let config = discovery::Config {
            directory: directory.clone(),
            lock_patience: Duration::from_secs(args.lock_patience),
            seeds: args.join.join.clone(),
            lists_only_itself,
            coordinator_port: COORDINATOR_PORT,
            founding_wait: Duration::from_secs(args.join.founding_wait),
            has_users: restricts_access(args.join.users_file.as_deref()),
            has_backup: args.join.from.url().is_some(),
            parameters: args.join.set.iter().cloned().collect(),
            new_cluster: new_cluster(world.runtime, args.join.clone(), directory),
            secrets,
            stop,
        };
        discovery::serve(host, config, world.disk, node(args)).await
    }
}

fn with_defaults(mut args: NodeArgs) -> anyhow::Result<NodeArgs> {
    let flags = &mut args.foreman.service;
    let directory = flags.data_dir.as_deref().context("--join needs --data-dir")?;
    settings::check_directory(directory)?;
    flags.cluster.cluster_file = Some(discovery::cluster_file_path(directory));

    // A container may get another host name at each start, but the data belongs to the first one.
    if flags.node.is_none() {
        let stored = std::fs::read_to_string(discovery::node_name_path(directory));
        let name = stored.unwrap_or_else(|_| own_address::host_name());
        let label = name.trim().split('.').next().unwrap_or_default().parse();
        flags.node =
            Some(label.context("the host name cannot serve as the node's name; set --node")?);
    }

    // Kubernetes supplies a pod's IPv6 address without brackets.
    for host in flags.advertise.iter_mut().chain([&mut flags.bind]) {
        if host.parse::<Ipv6Addr>().is_ok() {
            *host = format!("[{host}]");
        }
    }
    if flags.bind == ANYWHERE {
        let mut hosts = flags.advertise.iter().chain(args.join.join.iter().map(|seed| &seed.host));
        let any = if hosts.any(|host| host.starts_with('[')) { "[::]" } else { "0.0.0.0" };
        any.clone_into(&mut flags.bind);
    }

    let host = host_of(&flags.bind).to_owned();
    if flags.bind == host {
        flags.bind = format!("{host}:{FOREMAN_PORT}");
    }
    if args.gateway_bind == ANYWHERE {
        args.gateway_bind = format!("{host}:{GATEWAY_PORT}");
    }
    if let Some(bind) = args.etcd.etcd_bind.as_mut().filter(|bind| bind.starts_with(':')) {
        bind.insert_str(0, &host);
    }
    flags.worker_ports.get_or_insert(WORKER_PORTS);
    // Every node runs a coordinator, so that any can become a member without a restart.
    args.coordinator = Some(format!("{host}:{COORDINATOR_PORT}"));
    Ok(args)
}

/// Returns the value of `--advertise`, and waits for DNS if it has to be detected.
async fn advertised(runtime: &Runtime, args: &NodeArgs) -> String {
    let flags = &args.foreman.service;
    let allows_ipv6 = match (&flags.advertise, host_of(&flags.bind)) {
        (Some(address), _) => return address.clone(),
        (None, "0.0.0.0") => false,
        (None, "[::]") => true,
        (None, host) => return host.to_owned(),
    };

    let mut has_warned = false;
    loop {
        let seeds = args.join.join.clone();
        if let Some(host) = runtime.unblock(move || own_address::detect(&seeds, allows_ipv6)).await
        {
            return host;
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                "this machine's address is unknown until a host of --join resolves and has a route; waiting for that, unless you set --advertise"
            );
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Returns the function with which the founder creates the cluster file. No other node reads the backup of `--from` or
/// `--standby-of`.
fn new_cluster(runtime: Runtime, args: JoinArgs, directory: PathBuf) -> NewCluster {
    Box::new(move |nodes| {
        let (runtime, args, directory) = (runtime.clone(), args.clone(), directory.clone());
        async move {
            let cluster = ClusterId(runtime.random_u128());
            let file =
                runtime.unblock(move || cluster_file(cluster, nodes, &args, &directory)).await;
            file.map_err(|error| format!("cannot found the cluster: {error:#}"))
        }
        .boxed()
    })
}

fn cluster_file(
    cluster: ClusterId,
    nodes: Vec<NodeId>,
    args: &JoinArgs,
    directory: &Path,
) -> anyhow::Result<serde_json::Value> {
    let mut file = ClusterFile::of_joining_nodes(cluster, nodes);

    // `plinth init --data-dir` takes precedence over the flags, which may be left from an earlier restore.
    let source = match Source::load(directory)? {
        Some(_) if args.from.is_standby() => anyhow::bail!(
            "--standby-of conflicts with the restore that `plinth init` has prepared in {}; empty that directory",
            directory.display()
        ),
        Some(prepared) => Some(prepared),
        // The founder has no earlier cluster file to compare the backup with.
        None => Source::find(&args.from, Path::new(""))?,
    };
    if let Some(source) = source {
        tracing::info!("the new cluster restores {}", source.describe());
        source.apply(&mut file)?;
    }
    file.parameters.set_initial(&args.set).context("--set")?;

    // A standby of an open primary loses these users, but a node with `--users-file` then refuses anonymous callers.
    file.users = founding_users(args.users_file.as_deref())?;
    file.open = args.open;
    Ok(serde_json::to_value(file)?)
}
