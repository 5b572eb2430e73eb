//! The directory of a cluster on one machine, and what is decided before anything starts.
//!
//! | path | what |
//! |---|---|
//! | `cluster.json` | the cluster file; coordinators keep their ports |
//! | `secret`, `admin-token` | only for the owner |
//! | `tls/` | certificates, where the cluster uses TLS |
//! | `up.pid` | held by the process that runs the cluster, and its id |
//! | `node-N/` | a node's directory, with its workers' and their logs |

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{Seek as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use http::{HeaderMap, HeaderName, HeaderValue};
use plinth_api::HEADER_CLUSTER;
use plinth_runtime::Runtime;
use plinth_service::{Secret, Secrets};
use plinth_system_config::Parameters;
use plinth_types::{ClusterId, NodeId, ServiceKind, ServiceName, ServiceRef};
use rustix::fs::{FlockOperation, flock};

use crate::certificates;
use crate::cli::{DevArgs, UpArgs};
use crate::cluster_file::{ClusterFile, CoordinatorEntry};
use crate::data_dir::{self, pid_path};
use crate::launch::node_directory;
use crate::ports;

use super::JAEGER_PORT;
use super::exclusive::{self, ClusterLock};

/// How many nodes a new cluster has unless told otherwise.
const NODES: u32 = 3;
/// The first gateway's port unless told otherwise.
const GATEWAY_PORT: u16 = 4000;

/// A cluster on this machine.
#[derive(Clone)]
pub struct Cluster {
    /// Its directory, absolute.
    pub data_dir: PathBuf,
    /// Its cluster file.
    pub file: Arc<ClusterFile>,
    /// What proves who calls.
    pub secrets: Secrets,
    /// The nodes, and where their gateways listen.
    pub nodes: Vec<(NodeId, u16)>,
    /// The directory with the certificates, where it uses TLS.
    pub tls: Option<PathBuf>,
}

impl Cluster {
    /// The path of the cluster file.
    #[must_use]
    pub fn file_path(&self) -> PathBuf {
        data_dir::file_path(&self.data_dir)
    }

    /// The path of the cluster secret.
    #[must_use]
    pub fn secret_path(&self) -> PathBuf {
        crate::data_dir::secret_path(&self.data_dir)
    }

    /// The path of the administrator's token.
    #[must_use]
    pub fn token_path(&self) -> PathBuf {
        data_dir::token_path(&self.data_dir)
    }

    /// A node's directory.
    #[must_use]
    pub fn node_directory(&self, node: &NodeId) -> PathBuf {
        node_directory(&self.data_dir, node)
    }

    /// The base URL of every gateway.
    #[must_use]
    pub fn gateways(&self) -> Vec<String> {
        self.nodes.iter().map(|(_, port)| self.url(&format!("127.0.0.1:{port}"))).collect()
    }

    /// The base URL of an address.
    #[must_use]
    pub fn url(&self, address: &str) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    /// Asks its services, and never another cluster's: a process that has taken one of their ports meanwhile refuses.
    ///
    /// # Errors
    /// Its authority can't be read.
    pub(crate) fn client(&self, limit: Duration) -> anyhow::Result<reqwest::Client> {
        let ours = HeaderValue::try_from(self.file.cluster.to_string())?;
        let headers = HeaderMap::from_iter([(HeaderName::from_static(HEADER_CLUSTER), ours)]);
        let ca = data_dir::authority(&self.data_dir).filter(|_| self.tls.is_some());
        let trusted = certificates::trusting(ca.as_deref(), &[])?;
        let client = reqwest::Client::builder().no_proxy().default_headers(headers);
        Ok(client.tls_backend_preconfigured(trusted).timeout(limit).build()?)
    }
}

/// Ready to start.
pub(crate) struct Prepared {
    pub(crate) cluster: Cluster,
    /// Where the trace store listens; none where traces go elsewhere.
    pub(crate) jaeger_port: Option<u16>,
    /// The directory and the cluster, held as long as it runs.
    pub(crate) lock: (File, ClusterLock),
}

/// Prepares for `plinth up`.
///
/// # Errors
/// What is wrong with the flags or the directory, and what to do.
pub(crate) fn for_up(args: &UpArgs, runtime: &Runtime) -> anyhow::Result<Prepared> {
    let jaeger = (args.telemetry.otlp.is_none() && !args.no_jaeger).then_some(args.jaeger_port);
    let mut prepared = prepare(&args.data_dir, args.nodes, args.gateway_port, jaeger, runtime)?;
    let cluster = &mut prepared.cluster;
    let tls = data_dir::tls_path(&cluster.data_dir);
    if args.tls || tls.exists() {
        let file = &cluster.file;
        certificates::make(&tls, file, &file.initial_nodes, &[], runtime)?;
        cluster.tls = Some(tls);
    }
    Ok(prepared)
}

/// Prepares for `plinth dev`.
///
/// # Errors
/// As for `up`.
pub(crate) fn for_dev(args: &DevArgs, runtime: &Runtime) -> anyhow::Result<Prepared> {
    let jaeger = args.telemetry.otlp.is_none().then_some(None);
    prepare(&args.data_dir, args.nodes, args.gateway_port, jaeger, runtime)
}

fn prepare(
    data_dir: &Path,
    nodes: Option<u32>,
    gateway_port: Option<u16>,
    jaeger: Option<Option<u16>>,
    runtime: &Runtime,
) -> anyhow::Result<Prepared> {
    let shown = data_dir.display();
    // Its own gateway may have the port that is named, which would be said instead.
    if let Some(running) = data_dir::running(data_dir) {
        bail!(running);
    }
    // Before anything is made: a command that is refused leaves no cluster behind.
    ports::check_named("--gateway-port", gateway_port)?;
    ports::check_named("--jaeger-port", jaeger.flatten())?;
    make_directory(data_dir)?;
    let data_dir = data_dir
        .canonicalize()
        .with_context(|| format!("--data-dir {shown} can't be used; name a writable directory"))?;
    let lock = lock(&data_dir)?;
    let named = gateway_port.into_iter().chain(jaeger.flatten()).collect();
    let file = Arc::new(cluster_file(&data_dir, nodes, &named, runtime)?);
    let lock = (lock, exclusive::lock(file.cluster, &data_dir)?);
    let secrets = Secrets {
        cluster: Some(secret(&data_dir.join("secret"), runtime)?),
        administrator: Some(secret(&data_dir.join("admin-token"), runtime)?),
    };
    // The coordinators' ports are theirs even while nobody listens there.
    let mut taken = coordinator_ports(&file);
    let mut gateways = Vec::new();
    for node in &file.initial_nodes {
        let (named, first) = match gateways.last() {
            None => (gateway_port, GATEWAY_PORT),
            Some((_, port)) => (None, port + 1),
        };
        let port = ports::named_or_next("--gateway-port", named, first, &taken)?;
        taken.insert(port);
        gateways.push((node.clone(), port));
    }
    let jaeger_port = jaeger
        .map(|named| ports::named_or_next("--jaeger-port", named, JAEGER_PORT, &taken))
        .transpose()?;
    let cluster = Cluster { data_dir, file, secrets, nodes: gateways, tls: None };
    Ok(Prepared { cluster, jaeger_port, lock })
}

/// Makes the directory, for the owner alone, where it is missing.
pub(crate) fn make_directory(data_dir: &Path) -> anyhow::Result<()> {
    let path = std::path::absolute(data_dir)?;
    // It goes to the nodes' command lines and into JSON.
    ensure!(
        path.to_str().is_some(),
        "--data-dir {} is no UTF-8 text: name another directory",
        path.display()
    );
    DirBuilder::new().recursive(true).mode(0o700).create(data_dir).with_context(|| {
        format!("--data-dir {} can't be made; name a writable directory", data_dir.display())
    })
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
        let running = data_dir::running(data_dir);
        bail!(running.unwrap_or_else(|| format!("{} is being taken: try again", path.display())));
    }
    file.set_len(0)?;
    file.rewind()?;
    writeln!(file, "{}", std::process::id())?;
    Ok(file)
}

/// The cluster file of the directory, made where it is missing. Its coordinators get none of the ports that are
/// named for others.
fn cluster_file(
    data_dir: &Path,
    nodes: Option<u32>,
    named: &BTreeSet<u16>,
    runtime: &Runtime,
) -> anyhow::Result<ClusterFile> {
    let path = data_dir.join("cluster.json");
    if path.exists() {
        let file = ClusterFile::read(&path)?;
        let have = file.initial_nodes.len();
        ensure!(
            nodes.is_none_or(|nodes| nodes as usize == have),
            "{} holds a cluster of {have} nodes: leave --nodes out, or name another --data-dir",
            data_dir.display()
        );
        return Ok(file);
    }
    let file = new_cluster(nodes.unwrap_or(NODES), named, runtime)?;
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
    Ok(ClusterFile { cluster, coordinators, initial_nodes, parameters: Parameters::default() })
}

/// The secret of a file, made where it is missing.
///
/// # Errors
/// It can't be made, or what is there is no secret.
pub(crate) fn secret(path: &Path, runtime: &Runtime) -> anyhow::Result<Secret> {
    if !path.exists() {
        Secret::generate(runtime).save(path)?;
    }
    Ok(Secret::from_file(path)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn prepare_in(path: &Path, nodes: Option<u32>) -> anyhow::Result<Prepared> {
        prepare(path, nodes, None, None, &Runtime::real())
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
    fn one_three_or_five_coordinators() {
        let none = BTreeSet::new();
        let made = |nodes| new_cluster(nodes, &none, &Runtime::real()).unwrap();
        let count = |nodes| made(nodes).coordinators.len();
        assert_eq!([1, 2, 3, 4, 5, 7].map(count), [1, 1, 3, 3, 5, 5]);
    }
}
