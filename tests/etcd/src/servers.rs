//! The two servers of etcd's API. Dropping one ends its processes and removes its data.

use plinth_test_launcher::cluster::Cluster;
use plinth_test_launcher::{
    EtcdCluster, cluster_command, coordinator_ports, executable, free_port,
};
use tempfile::TempDir;

use crate::Program;
use crate::command::tool;

/// A cluster whose gateways serve etcd's API.
pub struct Plinth {
    /// The cluster.
    pub cluster: Cluster,
    /// The `plinth` command, as the cluster's administrator.
    pub cli: Program,
    /// The `plinth` command, without a token.
    pub anonymous_cli: Program,
    directory: TempDir,
}

impl Plinth {
    /// Starts one node in one process.
    ///
    /// # Errors
    /// The cluster does not become ready.
    pub fn dev() -> anyhow::Result<Plinth> {
        Plinth::start(&["dev", "--nodes", "1"])
    }

    /// Runs `plinth dev` or `plinth up`, with flags.
    ///
    /// # Errors
    /// The cluster does not become ready.
    pub fn start(arguments: &[&str]) -> anyhow::Result<Plinth> {
        let port = coordinator_ports(1)?[0].to_string();
        Plinth::run(tempfile::tempdir()?, &[arguments, &["--etcd-port", &port]].concat())
    }

    /// Stops the cluster, and starts it with only these arguments.
    ///
    /// # Errors
    /// The cluster does not stop, or does not become ready.
    pub fn restart(self, arguments: &[&str]) -> anyhow::Result<Plinth> {
        self.cluster.stop()?;
        Plinth::run(self.directory, arguments)
    }

    fn run(directory: TempDir, arguments: &[&str]) -> anyhow::Result<Plinth> {
        let mut command = cluster_command(&executable()?, directory.path(), arguments);
        command.args(["--gateway-port", &free_port()?.to_string()]);
        let cluster = Cluster::run(command, directory.path())?;
        let file = |name| directory.path().join(name).display().to_string();
        let mut anonymous_cli = Program::new(executable()?).with(&["--url", cluster.gateway()?]);
        if cluster.gateway()?.starts_with("https://") {
            anonymous_cli = anonymous_cli.with(&["--ca", &file("tls/ca.pem")]);
        }
        let cli = anonymous_cli.with(&["--admin-token-file", &file("admin-token")]);
        Ok(Plinth { cluster, cli, anonymous_cli, directory })
    }

    /// Returns the URL of etcd's API on the first node.
    #[must_use]
    pub fn url(&self) -> String {
        self.cluster.ready.etcd[0].clone()
    }
}

/// A real etcd.
pub struct Etcd {
    /// The first member's client URL.
    pub url: String,
    cluster: EtcdCluster,
    _directory: TempDir,
}

impl Etcd {
    /// Starts etcd with further flags. Its URL has TLS if these name a certificate. It answers the first request when
    /// it is ready.
    ///
    /// # Errors
    /// It is not installed, or does not start.
    pub fn start(flags: &[&str]) -> anyhow::Result<Etcd> {
        Etcd::with_members(1, flags)
    }

    /// As [`Etcd::start`], with any number of members.
    ///
    /// # Errors
    /// It is not installed, or does not start.
    pub fn with_members(members: usize, flags: &[&str]) -> anyhow::Result<Etcd> {
        Etcd::run(tempfile::tempdir()?, members, flags)
    }

    /// Returns the members' client URLs.
    #[must_use]
    pub fn urls(&self) -> &[String] {
        self.cluster.urls()
    }

    /// Kills the member with this URL.
    ///
    /// # Errors
    /// There is no such member, or it does not end.
    pub fn kill(&mut self, url: &str) -> anyhow::Result<()> {
        self.cluster.kill(url)
    }

    /// Restores a snapshot, and starts etcd from it.
    ///
    /// # Errors
    /// etcd refuses the file, or does not start.
    pub fn restore(snapshot: &str) -> anyhow::Result<Etcd> {
        let directory = tempfile::tempdir()?;
        let data = EtcdCluster::data_directory(directory.path(), 0).display().to_string();
        Program::new(tool("etcdctl")?).run(&[
            "snapshot",
            "restore",
            snapshot,
            "--data-dir",
            &data,
        ])?;
        Etcd::run(directory, 1, &[])
    }

    /// Kills the server, and starts it again with its data.
    ///
    /// # Errors
    /// It does not end, or does not start.
    pub fn crash(&mut self) -> anyhow::Result<()> {
        self.cluster.kill(&self.url)?;
        self.cluster.restart(&self.url)?;
        self.cluster.wait_until_listening()
    }

    fn run(directory: TempDir, members: usize, flags: &[&str]) -> anyhow::Result<Etcd> {
        // The shortest lease lasts one and a half election timeouts.
        let quick = [
            "--heartbeat-interval=20",
            "--election-timeout=200",
            "--bcrypt-cost=4",
            "--unsafe-no-fsync",
        ];
        let flags = [&quick[..], flags].concat();
        let cluster = EtcdCluster::start(&tool("etcd")?, directory.path(), members, &flags)?;
        cluster.wait_until_listening()?;
        Ok(Etcd { url: cluster.urls()[0].clone(), cluster, _directory: directory })
    }
}
