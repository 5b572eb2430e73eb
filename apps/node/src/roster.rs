//! The roster: how a service of each kind is made from what it is told.

use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use plinth_api::Target;
use plinth_foreman::{Spawner, discovery};
use plinth_runtime::{Placement, Runtime};
use plinth_service::{Exit, Host, HostError, HostOptions};
use plinth_store::Disk;
use plinth_types::{ServiceKind, ServiceName, ServiceRef};
use tokio::time::timeout;

use crate::addresses::{host_of, is_public};
use crate::cluster_file::{ClusterFile, FromBackup};
use crate::errors::{is_temporary, with_sources};
use crate::launch::Launch;
use crate::limits::Tuning;

/// How long an ending service waits for its store to close.
pub const CLOSE_STORES: Duration = Duration::from_secs(1);

/// What a foreman is told beside.
#[derive(Clone)]
pub struct ForemanLaunch {
    /// Starts its workers.
    pub spawner: Arc<dyn Spawner>,
    /// Workers that always run.
    pub statics: Vec<ServiceName>,
    /// The kinds of worker that it makes when a director asks.
    pub kinds: Vec<ServiceKind>,
    /// How long to wait for a directory that an ending process still has.
    pub lock_patience: Duration,
    /// The longest delay of a planned stop while the cluster depends on the node.
    pub stop_wait: Duration,
}

/// The world that services run in.
#[derive(Clone)]
pub struct World {
    /// Clock, randomness, network.
    pub runtime: Runtime,
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// The limits of what runs in it.
    pub tuning: Tuning,
}

/// What always runs on a node: its coordinator where the cluster file names one or the node is told to run
/// one, a director and a gateway.
#[must_use]
pub fn default_statics(
    cluster: &ClusterFile,
    foreman: &ServiceRef,
    is_told: bool,
) -> Vec<ServiceName> {
    let coordinators = cluster.coordinators.iter().map(|entry| &entry.service);
    let here = coordinators.filter(|service| service.node == foreman.node);
    let mut statics: Vec<ServiceName> = here.map(|service| service.name).collect();
    if statics.is_empty() && is_told {
        statics.push(ServiceName::new(ServiceKind::Coordinator, 1));
    }
    let others = [ServiceKind::Director, ServiceKind::Gateway];
    statics.extend(others.map(|kind| ServiceName::new(kind, 1)));
    statics
}

/// Returns whether a service's tasks may leave its event loop.
///
/// The work of a gateway or a storage grows with what users ask for. The others handle bounded batches, and every commit
/// waits for them, so they keep the loop.
#[must_use]
pub fn placement(kind: ServiceKind) -> Placement {
    match kind {
        ServiceKind::Gateway | ServiceKind::Storage => Placement::Movable,
        _ => Placement::Pinned,
    }
}

/// Runs a service other than a foreman until it has ended and closed its store.
pub fn run(world: World, launch: Launch) -> BoxFuture<'static, Exit> {
    async move {
        let host = match bind(&world, &launch).await {
            Ok(host) => host,
            Err(exit) => return exit,
        };
        let scope = host.context().scope().clone();
        let exit = serve(world, launch, host).await;

        // A store that takes longer keeps its lock, so a successor cannot open it too early.
        let _ = timeout(CLOSE_STORES, scope.closed()).await;
        exit
    }
    .boxed()
}

/// Runs a foreman until it ends.
pub fn run_foreman(
    world: World,
    launch: Launch,
    foreman: ForemanLaunch,
) -> BoxFuture<'static, Exit> {
    async move {
        match bind(&world, &launch).await {
            Ok(host) => serve_foreman(world, launch, foreman, host).await,
            Err(exit) => exit,
        }
    }
    .boxed()
}

/// Binds a service's socket, and lets the launch's stop reach it.
///
/// # Errors
/// The exit of a service that cannot listen.
pub async fn bind(world: &World, launch: &Launch) -> Result<Host, Exit> {
    let cluster = match launch.service.kind() {
        // They belong to a cluster only once their foreman says so: before the founding nothing
        // durable may be made.
        ServiceKind::Log | ServiceKind::Storage => None,
        _ => Some(launch.cluster.cluster),
    };
    let options = HostOptions {
        service: launch.service.clone(),
        bind: launch.bind.clone(),
        advertise: launch.advertise.clone(),
        cluster,
        secrets: launch.secrets.clone(),
    };
    let mut runtime = world.runtime.clone();
    if launch.cluster.has_virtual_hosts() {
        let mut node_directory = launch.directory.clone();
        if launch.service.kind() != ServiceKind::Foreman {
            node_directory.pop();
        }
        runtime = discovery::with_virtual_hosts(runtime, Arc::clone(&world.disk), node_directory);
    }
    match &launch.tls {
        Some(tls) => runtime = tls.encrypt(runtime),
        None if launch.insecure => {}
        None => {
            warn_of_plaintext(&launch.bind);
            launch.etcd.iter().for_each(|etcd| warn_of_plaintext(&etcd.bind));
        }
    }
    let host = match launch.ports.clone().filter(|_| launch.bind.ends_with(":0")) {
        Some(ports) => bind_in_range(runtime, options, ports).await,
        None => Host::bind(runtime, options).await,
    };
    let host = host.map_err(|error| cannot_bind(&launch.service, &error))?;
    let host = host.with_state_reads(launch.state_reads);
    let context = host.context();
    context.scope().set_name(launch.service.to_string());
    if launch.no_links {
        context.transport().disable_links();
    }
    crate::machine_metrics::export(&context, &launch.directory)
        .map_err(|error| refused(&launch.service, &error))?;
    if let Some(tls) = &launch.tls {
        crate::certificate_monitor::monitor(&context, tls.credentials.clone())
            .map_err(|error| refused(&launch.service, &error))?;
    }

    // A foreman receives the signal itself, and hands over before it stops.
    if launch.service.kind() == ServiceKind::Foreman {
        return Ok(host);
    }
    let mut stop = launch.stop.clone();
    host.context().scope().spawn("stop", async move {
        // A sender that is gone asks for nothing more.
        if stop.wait_for(|stop| *stop).await.is_ok() {
            context.request_stop();
        }
    });
    Ok(host)
}

/// Binds a free port of a range. The search begins at random, so that calls to a worker that has just ended seldom reach
/// its successor.
async fn bind_in_range(
    runtime: Runtime,
    options: HostOptions,
    range: RangeInclusive<u16>,
) -> Result<Host, HostError> {
    let host = host_of(&options.bind);
    let skipped = usize::try_from(runtime.random_u64() % range.len() as u64).unwrap_or_default();
    for port in range.clone().cycle().skip(skipped).take(range.len()) {
        let options = HostOptions { bind: format!("{host}:{port}"), ..options.clone() };
        match Host::bind(runtime.clone(), options).await {
            Err(HostError::Bind { source, .. }) if source.kind() == ErrorKind::AddrInUse => {}
            result => return result,
        }
    }

    let address = format!("{host}, on any of --worker-ports {}-{}", range.start(), range.end());
    Err(HostError::Bind { address, source: ErrorKind::AddrInUse.into() })
}

fn refused(service: &ServiceRef, error: &dyn std::error::Error) -> Exit {
    let reason = with_sources(error);
    tracing::error!(%service, reason, "can't be started");
    Exit::usage(reason)
}

/// Logs that a service cannot listen, and returns its exit.
#[must_use]
pub fn cannot_bind(service: &ServiceRef, error: &HostError) -> Exit {
    let exit = refused(service, error);
    let may_pass = matches!(error, HostError::Bind { source, .. } if is_temporary(source));
    if may_pass { Exit::failure(exit.reason) } else { exit }
}

/// Warns of an unencrypted port that other machines can reach. Only a cluster without
/// [`ClusterFile::requires_tls`] gets this far.
fn warn_of_plaintext(bind: &str) {
    if is_public(bind) {
        tracing::warn!(
            bind,
            "connections to this address are not encrypted; set --tls-dir, or pass --insecure, without which this node will not start with an empty directory",
        );
    }
}

/// Runs a foreman on a socket that is bound already, until it ends.
pub fn serve_foreman(
    world: World,
    launch: Launch,
    foreman: ForemanLaunch,
    host: Host,
) -> BoxFuture<'static, Exit> {
    let has_gateway = foreman.statics.iter().any(|name| name.kind == ServiceKind::Gateway);
    let is_protected = launch.etcd.as_ref().is_some_and(|port| port.requires_credentials);

    let config = plinth_foreman::Config {
        directory: launch.directory,
        zone: launch.zone,
        cluster: Some(launch.cluster.cluster),
        coordinators: launch.cluster.targets(),
        statics: foreman.statics,
        requires_credentials: has_gateway.then_some(is_protected),
        kinds: foreman.kinds,
        lock_patience: foreman.lock_patience,
        planned_stop: Some(launch.stop),
        stop_wait: foreman.stop_wait,
    };
    plinth_foreman::serve(host, config, world.disk, foreman.spawner).boxed()
}

async fn serve(world: World, launch: Launch, host: Host) -> Exit {
    let World { runtime, disk, tuning } = world;
    let coordinators = launch.cluster.targets();
    let Launch { service, directory, foreman, cluster, advertise, traces, etcd, .. } = launch;
    match service.kind() {
        ServiceKind::Coordinator => {
            let has_moved = advertise.is_some() && !cluster.has_virtual_hosts();
            // With `--join`, discovery has already waited.
            let cold_start_wait =
                if cluster.has_virtual_hosts() { Duration::ZERO } else { tuning.cold_start_wait };
            let first_failure_timeout =
                Duration::from_millis(cluster.parameters.failure_timeout_ms);
            let mut cluster = cluster.for_coordinator();
            if has_moved {
                // With the port, which the flag need not say.
                cluster.move_to(&service, &host.context().pid().address);
            }
            let config = plinth_coordinator::Config {
                directory,
                cluster,
                foreman,
                cold_start_wait,
                first_failure_timeout,
            };
            plinth_coordinator::serve(host, config, disk).await
        }
        ServiceKind::Director => {
            plinth_director::serve(host, director_config(&cluster, foreman, tuning)).await
        }
        ServiceKind::Sequencer => {
            let config = plinth_sequencer::Config { foreman, limits: tuning.sequencer };
            plinth_sequencer::serve(host, config).await
        }
        ServiceKind::CommitProxy => {
            let config = plinth_commit_proxy::Config { foreman, limits: tuning.commit_proxy };
            plinth_commit_proxy::serve(host, config).await
        }
        ServiceKind::Resolver => {
            let config = plinth_resolver::Config { foreman, limits: tuning.resolver };
            plinth_resolver::serve(host, config).await
        }
        ServiceKind::Log => {
            let config = plinth_log::Config { directory, foreman, limits: tuning.log };
            plinth_log::serve(host, config, disk).await
        }
        ServiceKind::Storage => {
            let config = plinth_storage::Config { directory, foreman, limits: tuning.storage };
            plinth_storage::serve(host, config, disk).await
        }
        ServiceKind::Gateway => {
            let config = plinth_gateway::Config::new(coordinators, foreman)
                .with_budgets(tuning.gateway_budget);
            let config = plinth_gateway::Config {
                directory,
                traces,
                download_jwks: crate::jwks::download,
                destinations: tuning.destinations,
                backup: tuning.backup,
                expects_users: tuning.expects_users,
                ..tuning.gateway.apply(config, etcd.is_some())
            };
            let address = host.context().pid().address.clone();
            let port = OptionFuture::from(etcd.map(|etcd| etcd.bind(&runtime, &address)));
            match port.await.transpose() {
                Ok(port) => plinth_gateway::serve_with_etcd(host, config, port).await,
                Err(error) => cannot_bind(&service, &error),
            }
        }
        ServiceKind::Foreman => Exit::usage("a foreman is started with `plinth node`"),
    }
}

/// Returns a director's settings, most of which describe the cluster that it would found.
fn director_config(
    cluster: &ClusterFile,
    foreman: Option<Target>,
    tuning: Tuning,
) -> plinth_director::Config {
    let parameters = cluster.parameters.founded_on(cluster.initial_nodes.len());
    let shards = cluster.from.as_ref().and_then(FromBackup::shards).unwrap_or(tuning.first_shards);
    let most_storages = if shards.is_split() { cluster.initial_nodes.len() } else { usize::MAX };
    let restore = cluster.from.as_ref().map(|from| from.fence.clone());

    plinth_director::Config {
        coordinators: cluster.targets(),
        foreman,
        parameters,
        shards,
        most_storages,
        format_level: tuning.first_level,
        restore,
        users: cluster.first_users(),
        authentication: cluster.first_authentication(),
    }
}
