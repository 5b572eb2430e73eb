//! The directory of a cluster on one machine, and what is decided before anything starts.
//!
//! | path | what |
//! |---|---|
//! | `cluster.json` | the cluster file; coordinators keep their ports |
//! | `secret`, `admin-token` | only for the owner |
//! | `tls/` | certificates, where the cluster uses TLS |
//! | `etcd.json` | the etcd flags of `plinth up`, if that API is on |
//! | `up.pid` | held by the process that runs the cluster, and its id |
//! | `url` | the gateways, for commands without `--url` |
//! | `node-N/` | a node's directory, with its workers' and their logs |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{Seek as _, Write as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use plinth_foreman::ballast;
use plinth_foreman::preparation::{self, Preparation};
use plinth_node::cluster_file::{ClusterFile, CoordinatorEntry};
use plinth_runtime::Runtime;
use plinth_service::Secrets;
use plinth_store::Disk;
use plinth_types::{ClusterId, NodeId, ServiceKind, ServiceName, ServiceRef};
use rustix::fs::{FlockOperation, flock};

use super::cluster::Cluster;
use super::exclusive::{self, ClusterLock};
use crate::connection::bucket::Source;
use crate::connection::local;
use crate::files::data_dir::{self, make_directory, pid_path, secret};
use crate::files::users_file;
use crate::flags::StartArgs;
use crate::launch::{ports, privacy};

/// How many nodes a new cluster has unless told otherwise.
const NODES: u32 = 3;
/// The first gateway's port unless told otherwise.
const GATEWAY_PORT: u16 = 4000;

/// The default port of the trace store.
const JAEGER_PORT: u16 = 16_686;

/// Ready to start.
pub(crate) struct Prepared {
    pub(crate) cluster: Cluster,
    /// Where the trace store listens; none where traces go elsewhere.
    pub(crate) jaeger_port: Option<u16>,
    /// The directory and the cluster, held as long as it runs.
    pub(crate) lock: (File, ClusterLock),
}

/// Leaves the release of the directory's lock to the kernel, and returns the cluster's lock.
///
/// `plinth down` returns as soon as the directory's lock is free, and a new cluster may then start. This process has ports
/// and files open until it exits.
pub(crate) fn hold_directory_until_exit((directory, cluster): (File, ClusterLock)) -> ClusterLock {
    std::mem::forget(directory);
    cluster
}

/// Records the gateways, for commands without `--url`.
pub(crate) fn record_url(cluster: &Cluster) -> anyhow::Result<()> {
    let path = data_dir::url_path(&cluster.data_dir);
    std::fs::write(&path, cluster.gateways().join("\n") + "\n")
        .with_context(|| format!("{} can't be written", path.display()))
}

/// Locks the directory, creates its missing files, and chooses the ports.
pub(crate) fn prepare(
    disk: &dyn Disk,
    data_dir: &Path,
    start: &StartArgs,
    jaeger: Option<Option<u16>>,
    source: Option<&Source>,
    runtime: &Runtime,
) -> anyhow::Result<Prepared> {
    let StartArgs { gateway_port, etcd_port, .. } = *start;
    let shown = data_dir.display();
    // Its own gateway may have the port that is named, which would be said instead.
    if let Some(running) = local::running(data_dir) {
        bail!(running);
    }
    // Before anything is made: a command that is refused leaves no cluster behind.
    ports::check_named("--gateway-port", gateway_port)?;
    ports::check_named("--etcd-port", etcd_port)?;
    ports::check_named("--jaeger-port", jaeger.flatten())?;
    privacy::exclude_other_users();
    make_directory(data_dir)?;
    let data_dir = data_dir
        .canonicalize()
        .with_context(|| format!("--data-dir {shown} can't be used; name a writable directory"))?;
    // Even the lock writes to the disk, which may be full.
    for name in disk.list(&data_dir).unwrap_or_default() {
        ballast::free_for_start(runtime, disk, &data_dir.join(name));
    }
    let lock = lock(&data_dir)?;
    let named = gateway_port.into_iter().chain(etcd_port).chain(jaeger.flatten()).collect();
    let is_new = !data_dir::has_cluster(&data_dir) || !data_dir::secret_path(&data_dir).exists();
    let file = Arc::new(cluster_file(&data_dir, start, &named, source, runtime)?);
    prepare_nodes(disk, &data_dir, &file, is_new, runtime)?;
    let lock = (lock, exclusive::lock(file.cluster, &data_dir)?);
    let secrets = Secrets {
        cluster: Some(secret(&data_dir.join("secret"), runtime)?),
        administrator: Some(secret(&data_dir.join("admin-token"), runtime)?),
    };
    // The coordinators' ports are theirs even while nobody listens there.
    let mut taken = coordinator_ports(&file);
    // The named port is set aside first, so that a gateway's own port does not take it.
    let is_set_aside = etcd_port.is_some_and(|port| taken.insert(port));
    let gateways = node_ports(&file, "--gateway-port", gateway_port, GATEWAY_PORT, &mut taken)?;
    let mut etcd_binds = BTreeMap::new();
    if let Some(first) = etcd_port {
        taken.retain(|port| !is_set_aside || *port != first);
        let ports = node_ports(&file, "--etcd-port", etcd_port, first, &mut taken)?;
        etcd_binds
            .extend(ports.into_iter().map(|(node, port)| (node, format!("127.0.0.1:{port}"))));
    }
    let jaeger_port = jaeger
        .map(|named| ports::named_or_next("--jaeger-port", named, JAEGER_PORT, &taken))
        .transpose()?;
    let cluster = Cluster {
        data_dir,
        file,
        secrets,
        nodes: gateways,
        etcd_binds,
        etcd_client_ca: None,
        etcd_client_crl: None,
        limits: start.limits.clone(),
        tls: None,
        has_log_files: false,
    };
    Ok(Prepared { cluster, jaeger_port, lock })
}

/// Permits the nodes of a new cluster to found it. Those of an earlier one must not all have lost their directories.
fn prepare_nodes(
    disk: &dyn Disk,
    data_dir: &Path,
    file: &ClusterFile,
    is_new: bool,
    runtime: &Runtime,
) -> anyhow::Result<()> {
    let mut can_start = false;
    for node in &file.initial_nodes {
        let directory = data_dir::node_directory(data_dir, node);
        privacy::close_directory(&directory)?;

        // The permission of a first start that was interrupted may have expired since.
        if is_new || matches!(Preparation::read(disk, &directory)?, Preparation::Prepared { .. }) {
            preparation::prepare(disk, &directory, preparation::expiry(runtime.unix_ms()))?;
        }
        can_start |= Preparation::read(disk, &directory)? != Preparation::Unprepared;
    }

    ensure!(
        can_start,
        "{0} has the files of a cluster, but none of its nodes' data; put that back, or delete {0} to begin a new cluster",
        data_dir.display()
    );
    Ok(())
}

/// Takes a port for each node: the named or default one for the first, and the next free ones for the others.
fn node_ports(
    file: &ClusterFile,
    flag: &str,
    mut named: Option<u16>,
    mut next: u16,
    taken: &mut BTreeSet<u16>,
) -> anyhow::Result<Vec<(NodeId, u16)>> {
    let take = |node: &NodeId| {
        let port = ports::named_or_next(flag, named.take(), next, taken)?;
        taken.insert(port);
        next = port.saturating_add(1);
        Ok((node.clone(), port))
    };
    file.initial_nodes.iter().map(take).collect()
}

fn coordinator_ports(file: &ClusterFile) -> BTreeSet<u16> {
    let addresses = file.coordinators.iter().map(CoordinatorEntry::address);
    addresses.filter_map(|address| address.rsplit_once(':')?.1.parse().ok()).collect()
}

/// Takes the directory for this process.
fn lock(data_dir: &Path) -> anyhow::Result<File> {
    let path = pid_path(data_dir);
    let shown = data_dir.display();
    let mut file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(&path)
        .with_context(|| {
            format!("--data-dir {shown} can't be written; name a writable directory")
        })?;
    if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
        let running = local::running(data_dir);
        bail!(running.unwrap_or_else(|| format!(
            "{} is being locked by another process; retry",
            path.display()
        )));
    }
    // The port of the previous run may belong to another cluster by now.
    std::fs::write(data_dir::url_path(data_dir), "")?;
    file.set_len(0)?;
    file.rewind()?;
    writeln!(file, "{}", std::process::id())?;
    Ok(file)
}

/// The cluster file of the directory, made where it is missing. Its coordinators get none of the ports that are
/// named for others.
fn cluster_file(
    data_dir: &Path,
    start: &StartArgs,
    named: &BTreeSet<u16>,
    source: Option<&Source>,
    runtime: &Runtime,
) -> anyhow::Result<ClusterFile> {
    let (nodes, users) = (start.nodes, start.users_file.as_deref());
    let path = data_dir.join("cluster.json");
    if path.exists() {
        let file = ClusterFile::read(&path)?;
        let have = file.initial_nodes.len();
        ensure!(
            nodes.is_none_or(|nodes| nodes as usize == have),
            "{} holds a cluster of {have} nodes: leave --nodes out, or name another --data-dir",
            data_dir.display()
        );
        users_file::check_founded_with(users, &file.users)?;
        return Ok(file);
    }
    let mut file = new_cluster(nodes.unwrap_or(NODES), named, runtime)?;
    file.users = users_file::founding_users(users)?;
    source.iter().try_for_each(|source| source.apply(&mut file))?;
    file.write(&path)?;
    Ok(file)
}

fn new_cluster(
    nodes: u32,
    named: &BTreeSet<u16>,
    runtime: &Runtime,
) -> anyhow::Result<ClusterFile> {
    let initial_nodes = (1..=nodes)
        .map(|number| format!("node-{number}").parse())
        .collect::<Result<Vec<NodeId>, _>>()?;
    let coordinators = match nodes {
        0..=2 => 1,
        3..=4 => 3,
        5.. => 5,
    };
    let ports = ports::pick_kept(runtime, coordinators, named)?;
    let coordinators = initial_nodes
        .iter()
        .zip(ports)
        .map(|(node, port)| CoordinatorEntry {
            service: ServiceRef::new(ServiceName::new(ServiceKind::Coordinator, 1), node.clone()),
            url: format!("http://127.0.0.1:{port}"),
        })
        .collect();
    let cluster = ClusterId(runtime.random_u128());
    Ok(ClusterFile::new(cluster, coordinators, initial_nodes))
}

#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod tests {
    use super::*;
    use crate::cli::{Cli, Command};
    use clap::Parser as _;
    use plinth_runtime::{DiskSpace, DiskSpaces};
    use std::os::unix::fs::PermissionsExt as _;

    fn prepare_in(path: &Path, nodes: Option<u32>) -> anyhow::Result<Prepared> {
        let Command::Dev(args) = Cli::parse_from(["plinth", "dev"]).command else { unreachable!() };
        let disk = plinth_store_rocksdb::RocksDisk::default();
        prepare(&disk, path, &StartArgs { nodes, ..args.start }, None, None, &Runtime::real())
    }

    #[test]
    fn a_cluster_keeps_its_file_and_secrets() {
        let directory = tempfile::tempdir().unwrap();
        let first = prepare_in(directory.path(), None).unwrap();
        assert_eq!(first.cluster.file.initial_nodes.len(), 3);
        assert_eq!(first.cluster.file.coordinators.len(), 3);
        let token = std::fs::read(first.cluster.token_path()).unwrap();
        for secret in [first.cluster.token_path(), first.cluster.secret_path()] {
            let mode = std::fs::metadata(secret).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
        }
        let file = first.cluster.file.clone();
        drop(first);
        let again = prepare_in(directory.path(), None).unwrap();
        assert_eq!(again.cluster.file, file);
        assert_eq!(std::fs::read(again.cluster.token_path()).unwrap(), token);
    }

    #[test]
    fn a_directory_in_use_and_another_number_of_nodes_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let first = prepare_in(directory.path(), Some(1)).unwrap();
        let error = prepare_in(directory.path(), None).err().unwrap();
        assert!(error.to_string().contains("plinth down"), "{error}");
        drop(first);
        let error = prepare_in(directory.path(), Some(2)).err().unwrap();
        assert!(error.to_string().contains("1 nodes"), "{error}");
    }

    #[test]
    fn a_cluster_whose_nodes_are_all_gone_is_not_founded_again() {
        let directory = tempfile::tempdir().unwrap();
        drop(prepare_in(directory.path(), Some(1)).unwrap());
        std::fs::remove_dir_all(directory.path().join("node-1")).unwrap();

        let error = prepare_in(directory.path(), None).err().unwrap();
        assert!(error.to_string().contains("none of its nodes' data"), "{error}");
    }

    #[test]
    fn a_start_on_a_full_disk_frees_the_ballast() {
        struct Full;

        impl DiskSpaces for Full {
            fn of(&self, _: &Path) -> Option<DiskSpace> {
                Some(DiskSpace { free: 0, total: 1 << 30 })
            }
        }

        let directory = tempfile::tempdir().unwrap();
        drop(prepare_in(directory.path(), Some(1)).unwrap());
        let disk = plinth_store_rocksdb::RocksDisk::default();
        let node = directory.path().join("node-1");
        disk.set_ballast(&node, 1 << 20).unwrap();

        let Command::Dev(args) = Cli::parse_from(["plinth", "dev"]).command else { unreachable!() };
        let start = StartArgs { nodes: None, ..args.start };
        let runtime = Runtime::real().with_disks(Arc::new(Full));
        drop(prepare(&disk, directory.path(), &start, None, None, &runtime).unwrap());
        assert_eq!(disk.ballast(&node), 0);
    }

    #[test]
    fn one_three_or_five_coordinators() {
        let none = BTreeSet::new();
        let made = |nodes| new_cluster(nodes, &none, &Runtime::real()).unwrap();
        let count = |nodes| made(nodes).coordinators.len();
        assert_eq!([1, 2, 3, 4, 5, 7].map(count), [1, 1, 3, 3, 5, 5]);
    }
}
