//! `plinth init`: creates the files that the nodes of a new cluster share, and permits a node to found it.

use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::{ArgGroup, Args};
use plinth_foreman::discovery;
use plinth_foreman::preparation::{self, Preparation};
use plinth_node::cluster_file::{ClusterFile, CoordinatorEntry};
use plinth_runtime::Runtime;
use plinth_store::Disk;
use plinth_types::{ClusterId, NodeId};

use crate::connection::bucket::{Source, show_plan};
use crate::files::data_dir::{self, make_directory, secret};
use crate::files::{certificates, users_file};
use crate::flags::FromArgs;
use crate::output::{self, note};

/// The flags of `plinth init`.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("directories").args(["dir", "data_dir"]).required(true).multiple(true))]
pub struct InitArgs {
    /// Directory in which to create cluster.json, secret and admin-token
    #[arg(long, value_name = "DIR", requires = "nodes")]
    pub dir: Option<PathBuf>,
    /// Permit the node with this empty data directory to found the cluster, once. One node is enough, and it may already be
    /// waiting. With --from, run this on every node. With --dir, it applies only if this command creates the secret
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The coordinators, separated by commas, each as coordinator-1@node-1=http://host:port. Without them no cluster.json
    /// is created, for nodes that start with --join
    #[arg(long, value_delimiter = ',', value_name = "COORDINATORS", requires = "dir")]
    pub coordinators: Vec<CoordinatorEntry>,
    /// The initial nodes, separated by commas. A new cluster starts only when all of them are running
    #[arg(long, value_delimiter = ',', value_name = "NODES", requires = "dir")]
    pub nodes: Vec<NodeId>,
    /// Also create a certificate authority in DIR/tls, and a certificate for each node in DIR/tls/NODE
    #[arg(long, requires = "dir")]
    pub tls: bool,
    /// Host names and addresses that clients use, separated by commas, to include in the certificates
    #[arg(long, value_delimiter = ',', value_name = "NAMES", requires = "tls")]
    pub tls_names: Vec<String>,
    /// Users of the new cluster, in the format of `plinth users apply`. With --join, pass it to `plinth node` instead
    #[arg(long, value_name = "FILE", requires = "coordinators")]
    pub users_file: Option<PathBuf>,
    /// Let anyone who reaches the new cluster read and write all keys. With --join, pass it to `plinth node` instead
    #[arg(long, requires = "coordinators")]
    pub open: bool,
    /// The backup to restore or follow.
    #[command(flatten)]
    pub from: FromArgs,
}

/// Creates the files that are missing. The existing ones are kept, because they are the cluster's identity.
pub(crate) fn init(disk: &dyn Disk, args: &InitArgs) -> ExitCode {
    let cluster_file = args.dir.as_deref().map(data_dir::file_path).unwrap_or_default();
    if let Err(error) = check(disk, args) {
        return output::usage(&error);
    }
    let source = match Source::find(&args.from, &cluster_file) {
        Ok(source) if args.from.dry_run => return show_plan(source.as_ref()),
        Ok(source) => source,
        Err(error) => return output::failure(&error),
    };

    let done = match (&args.dir, &args.data_dir) {
        (Some(dir), _) => create_files(disk, args, dir, source.as_ref()),
        (None, Some(node)) => prepare_node(disk, node, source.as_ref()),
        (None, None) => Ok(()),
    };
    done.map_or_else(|error| output::usage(&error), |()| ExitCode::SUCCESS)
}

/// Refuses a backup that the new cluster would ignore.
fn check(disk: &dyn Disk, args: &InitArgs) -> anyhow::Result<()> {
    if args.from.url().is_none() || args.from.dry_run || !args.coordinators.is_empty() {
        return Ok(());
    }
    let node = args.data_dir.as_deref().filter(|_| args.dir.is_none() && !args.from.is_standby());
    let node = node.context(
        "--from and --standby-of need --coordinators; with --join, run `plinth init --data-dir DIR --from BACKUP` on each node, or pass --standby-of to `plinth node`",
    )?;

    // A foreman starts only with a cluster file, which has already settled what the cluster begins with.
    let has_started = ["workers.json", "coordinator-1"].iter().any(|name| node.join(name).exists());
    ensure!(
        !has_started
            && Preparation::read(disk, node)? != Preparation::InCluster
            && !discovery::cluster_file_path(node).exists(),
        "{} belongs to an existing cluster, which is never overwritten. If you have just prepared another node, its restore may already be running: see `plinth status`. Otherwise restore into an empty directory",
        node.display()
    );
    Ok(())
}

/// Permits the node of `directory` to found a cluster. With `--join`, that cluster restores `source`.
fn prepare_node(disk: &dyn Disk, directory: &Path, source: Option<&Source>) -> anyhow::Result<()> {
    let shown = directory.display();
    ensure!(
        !data_dir::has_cluster(directory),
        "{shown} has the files of a whole cluster; name the data directory of one node"
    );

    let context = || format!("--data-dir {shown} can't be prepared; name a writable directory");
    if !directory.exists() {
        disk.create_directory(directory).with_context(context)?;
        adopt_owner_of_parent(directory).with_context(context)?;
        note!("plinth: created {shown}; if it belongs on a volume, delete it and mount that first");
    }
    source.iter().try_for_each(|source| source.save(directory))?;
    let expiry = preparation::expiry(Runtime::real().unix_ms());
    if !preparation::prepare(disk, directory, expiry).with_context(context)? {
        note!("plinth: {shown} already belongs to a cluster, and is unchanged");
        return Ok(());
    }

    // The node may run as another user. If it is waiting, it may already have used the permission up.
    let marker = directory.join(preparation::MARKER);
    match std::fs::set_permissions(marker, Permissions::from_mode(0o644)) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        result => result.with_context(context)?,
    }

    match Source::load(directory)? {
        Some(source) => note!("plinth: the new cluster of {shown} restores {}", source.describe()),
        None => note!(
            "plinth: the node of {shown} may found a new cluster within an hour. It begins empty, unless the nodes' settings name a backup"
        ),
    }
    Ok(())
}

/// Gives a directory that the superuser has created to its parent's owner, as whom the node probably runs.
fn adopt_owner_of_parent(directory: &Path) -> std::io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let parent = directory.join("..").metadata()?;
    std::os::unix::fs::chown(directory, Some(parent.uid()), Some(parent.gid()))
}

/// Creates the secrets and certificates in `dir`. Without coordinators, the nodes create the cluster file themselves.
fn create_files(
    disk: &dyn Disk,
    args: &InitArgs,
    dir: &Path,
    source: Option<&Source>,
) -> anyhow::Result<()> {
    let runtime = Runtime::real();
    make_directory(dir)?;
    let mut file = None;
    if !args.coordinators.is_empty() {
        file = Some(cluster_file(args, dir, source, &runtime)?);
    }

    // Compose repeats this command at every start, which must not permit another founding. The secret is created after the
    // permission, so an interrupted first run is completed by the next.
    if let Some(node) = &args.data_dir
        && !data_dir::secret_path(dir).exists()
    {
        prepare_node(disk, node, None)?;
    }
    make_credentials(args, dir, file.as_ref(), &runtime)?;

    if let Some(source) = source {
        note!("plinth: at its first start, the cluster restores {}", source.describe());
    } else if args.from.is_standby() {
        note!("plinth: --standby-of is ignored, because the cluster file exists");
    }
    match file {
        Some(file) => {
            note!("plinth: {} contains the files of cluster {}", dir.display(), file.cluster)
        }
        None => {
            note!("plinth: {} contains the credentials for `plinth node --join`", dir.display())
        }
    }
    Ok(())
}

/// Reads the cluster file in `dir`, or creates it.
fn cluster_file(
    args: &InitArgs,
    dir: &Path,
    source: Option<&Source>,
    runtime: &Runtime,
) -> anyhow::Result<ClusterFile> {
    let path = data_dir::file_path(dir);
    if path.exists() {
        let file = ClusterFile::read(&path)?;
        // Further nodes only get certificates: a node joins without being named in the cluster file.
        let adds_nodes =
            args.tls && file.initial_nodes.iter().all(|node| args.nodes.contains(node));
        ensure!(
            file.coordinators == args.coordinators
                && (file.initial_nodes == args.nodes || adds_nodes),
            "{} names other coordinators or nodes; pass the same ones, or use another --dir",
            path.display()
        );
        users_file::check_founded_with(args.users_file.as_deref(), &file.users)?;
        return Ok(file);
    }

    let cluster = ClusterId(runtime.random_u128());
    let mut file = ClusterFile::new(cluster, args.coordinators.clone(), args.nodes.clone());
    file.users = users_file::founding_users(args.users_file.as_deref())?;
    file.open = args.open;
    source.iter().try_for_each(|source| source.apply(&mut file))?;
    file.write(&path)?;
    Ok(file)
}

fn make_credentials(
    args: &InitArgs,
    dir: &Path,
    file: Option<&ClusterFile>,
    runtime: &Runtime,
) -> anyhow::Result<()> {
    for name in ["secret", "admin-token"] {
        secret(&dir.join(name), runtime)?;
    }
    if args.tls {
        let tls = data_dir::tls_path(dir);
        certificates::make(&tls, file, &args.nodes, &args.tls_names, runtime)?;
    }
    Ok(())
}

#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod tests {
    use plinth_store_rocksdb::RocksDisk;

    use super::*;

    fn args(dir: &Path, coordinators: &[&str]) -> InitArgs {
        InitArgs {
            dir: Some(dir.to_owned()),
            data_dir: None,
            coordinators: coordinators.iter().map(|entry| entry.parse().unwrap()).collect(),
            nodes: vec!["a".parse().unwrap()],
            tls: false,
            tls_names: Vec::new(),
            users_file: None,
            open: false,
            from: Default::default(),
        }
    }

    /// Returns the cluster file that the command leaves.
    fn make(args: &InitArgs) -> anyhow::Result<ClusterFile> {
        let dir = args.dir.as_deref().unwrap();
        create_files(&RocksDisk::default(), args, dir, None)?;
        ClusterFile::read(&data_dir::file_path(dir))
    }

    #[test]
    fn what_is_there_is_kept_and_another_cluster_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster");
        let one = args(&path, &["coordinator-1@a=http://coordinator-1:7000"]);
        let first = make(&one).unwrap();
        assert_eq!(first.coordinators[0].address(), "coordinator-1:7000");
        let secret = std::fs::read(path.join("secret")).unwrap();
        assert_eq!(make(&one).unwrap(), first);
        assert_eq!(std::fs::read(path.join("secret")).unwrap(), secret);
        assert_ne!(std::fs::read(path.join("admin-token")).unwrap(), secret);
        let other = args(&path, &["coordinator-1@a=http://elsewhere:7000"]);
        let error = make(&other).unwrap_err();
        assert!(error.to_string().contains("names other coordinators"), "{error}");
    }

    #[test]
    fn certificates_name_the_coordinator_s_host_and_are_added_for_new_nodes() {
        let directory = tempfile::tempdir().unwrap();
        let tls = directory.path().join("tls");
        let mut args = args(directory.path(), &["coordinator-1@a=http://10.0.0.1:7000"]);
        args.tls = true;
        let file = make(&args).unwrap();
        let first = std::fs::read(tls.join("a/cert.pem")).unwrap();
        let names = plinth_tls::CertificateInfo::all(&first).remove(0).names;
        assert!(names.contains(&"10.0.0.1".to_owned()), "{names:?}");

        args.nodes.push("b".parse().unwrap());
        assert_eq!(make(&args).unwrap(), file);
        assert_eq!(std::fs::read(tls.join("a/cert.pem")).unwrap(), first);
        assert_eq!(certificates::of_node(&tls, None), tls.join("a"));
        assert_eq!(certificates::of_node(&tls.join("b"), args.nodes.first()), tls.join("b"));
        for secret in ["ca-key.pem", "b/key.pem"] {
            let mode = std::fs::metadata(tls.join(secret)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{secret}");
        }
    }

    /// Compose runs this command at every start.
    #[test]
    fn a_repeated_command_permits_no_second_founding() {
        let directory = tempfile::tempdir().unwrap();
        let node = directory.path().join("node");
        let mut args = args(&directory.path().join("cluster"), &["coordinator-1@a=http://a:1"]);
        args.data_dir = Some(node.clone());
        let preparation = || Preparation::read(&RocksDisk::default(), &node).unwrap();

        make(&args).unwrap();
        let now = Runtime::real().unix_ms();
        assert!(preparation().permits(now) && !preparation().permits(preparation::expiry(now)));

        std::fs::remove_dir_all(&node).unwrap();
        make(&args).unwrap();
        assert_eq!(preparation(), Preparation::Unprepared);
    }

    #[test]
    fn nothing_is_made_for_a_cluster_that_cannot_be() {
        let directory = tempfile::tempdir().unwrap();
        let two = ["coordinator-1@a=http://a:1", "coordinator-1@b=http://b:1"];
        let error = make(&args(directory.path(), &two)).unwrap_err();
        assert!(format!("{error:#}").contains("names 2 coordinators"), "{error:#}");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
        for wrong in ["coordinator-1@a", "coordinator@a=http://a:1", "=http://a:1"] {
            let error = wrong.parse::<plinth_node::cluster_file::CoordinatorEntry>().unwrap_err();
            assert!(error.contains("coordinator-1@node-1=http://host:port"), "{error}");
        }
    }
}
