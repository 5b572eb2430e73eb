//! Up to six `plinth node` processes, or three members of etcd, on loopback. Each node has a memory cgroup.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_test_launcher::{
    Process, adjacent_ports, coordinator_ports, init, node_command, prepare,
};
use serde::Serialize;
use tokio::time::sleep;

use super::cgroup::{Cgroup, Parent};
use crate::Bench;
use crate::processes::kill_all;

pub(super) const NEEDS_CGROUPS: &str =
    "cannot limit the nodes' memory: the large trial needs root, or a delegated memory cgroup";
const NAMES: [&str; 3] = ["node-1", "node-2", "node-3"];
const ADDED: [&str; 3] = ["node-4", "node-5", "node-6"];
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// etcd needs a quota far above the data. It keeps Raft's entries in memory until a snapshot, so those are as frequent as kubeadm's.
const ETCD_FLAGS: [&str; 3] =
    ["--quota-backend-bytes=68719476736", "--snapshot-count=10000", "--log-level=error"];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Server {
    Plinth,
    Etcd,
}

pub(super) struct Cluster {
    pub(super) server: Server,
    pub(super) nodes: Vec<Node>,
    /// Nodes that only the phase `grow` starts. They have no gateway at a known address.
    pub(super) added: Vec<Node>,
    pub(super) directory: PathBuf,
    executable: PathBuf,
    /// The ports of Plinth's coordinators, or those at which etcd's members call each other.
    coordinators: Vec<u16>,
}

pub(super) struct Node {
    pub(super) name: &'static str,
    pub(super) url: String,
    /// Where the node serves etcd's API.
    pub(super) etcd_url: String,
    pub(super) directory: PathBuf,
    command: RefCell<Command>,
    process: Cell<Option<Process>>,
    pub(super) cgroup: Cgroup,
    pub(super) peak_anonymous_bytes: Cell<Option<u64>>,
}

impl Cluster {
    /// Creates the files and cgroups of a cluster of Plinth, but starts nothing.
    pub(super) fn create(
        bench: &Bench,
        directory: PathBuf,
        parent: &Parent,
        memory_mib: u64,
    ) -> anyhow::Result<Cluster> {
        let first_port = adjacent_ports(2 * NAMES.len())?;
        let ports = (first_port..).zip(first_port + NAMES.len() as u16..);
        let mut nodes = Vec::new();
        for (name, (port, etcd_port)) in
            NAMES.into_iter().zip(ports).chain(ADDED.map(|name| (name, (0, 0))))
        {
            let cgroup = parent.create(name, memory_mib << 20).context(NEEDS_CGROUPS)?;
            let plinth = cgroup.command(&bench.plinth);
            let mut command = node_command(plinth, &directory, name, &directory.join(name));
            command.args(["--gateway-bind", &format!("127.0.0.1:{port}")]);
            if etcd_port != 0 {
                command.args(["--etcd-bind", &format!("127.0.0.1:{etcd_port}")]);
            }
            command.env("PLINTH_MEMORY", format!("{memory_mib}MiB"));
            let node = Node::new(name, port, &directory, command, cgroup);
            nodes.push(Node { etcd_url: url(etcd_port), ..node });
        }
        let cluster = Cluster {
            server: Server::Plinth,
            added: nodes.split_off(NAMES.len()),
            nodes,
            directory,
            executable: bench.plinth.clone(),
            coordinators: coordinator_ports(NAMES.len())?,
        };
        cluster.init(&[])?;
        Ok(cluster)
    }

    /// Creates the cgroups of a cluster of etcd, but starts nothing.
    pub(super) fn create_etcd(
        bench: &Bench,
        directory: PathBuf,
        parent: &Parent,
        memory_mib: u64,
    ) -> anyhow::Result<Cluster> {
        let executable = bench.etcd.clone().context("there is no etcd")?;
        let coordinators = coordinator_ports(NAMES.len())?;
        let peers = NAMES.into_iter().zip(coordinators.iter().copied().map(url));
        let members: Vec<String> =
            peers.clone().map(|(name, url)| format!("{name}={url}")).collect();

        let mut nodes = Vec::new();
        for ((name, peer_url), port) in peers.zip(adjacent_ports(NAMES.len())?..) {
            let cgroup = parent.create(name, memory_mib << 20).context(NEEDS_CGROUPS)?;
            let mut command = cgroup.command(&executable);
            command.args(ETCD_FLAGS).arg("--data-dir").arg(directory.join(name));
            command.args(["--name", name, "--initial-cluster", &members.join(",")]);
            command.args([
                "--listen-client-urls",
                &url(port),
                "--advertise-client-urls",
                &url(port),
            ]);
            command.args([
                "--listen-peer-urls",
                &peer_url,
                "--initial-advertise-peer-urls",
                &peer_url,
            ]);
            nodes.push(Node::new(name, port, &directory, command, cgroup));
        }
        let added = Vec::new();
        Ok(Cluster { server: Server::Etcd, nodes, added, directory, executable, coordinators })
    }

    fn init(&self, flags: &[&str]) -> anyhow::Result<()> {
        init(&self.executable, &self.directory, &self.coordinators, flags)?;
        prepare(&self.executable, &self.nodes[0].directory)
    }

    /// Deletes the cluster, and prepares a new one on the same nodes that restores a backup.
    pub(super) async fn replace(&self, backup: &str) -> anyhow::Result<()> {
        self.kill().await?;
        self.nodes.iter().try_for_each(|node| std::fs::remove_dir_all(&node.directory))?;
        std::fs::remove_file(self.directory.join("cluster.json"))?;
        self.init(&["--from", backup])
    }

    /// Runs a command of the administrator.
    pub(super) async fn administer(&self, args: &[&str]) -> anyhow::Result<()> {
        let mut command = tokio::process::Command::new(&self.executable);
        command.args(args).args(["--url", &self.nodes[0].url, "--admin-token-file"]);
        let output = command.arg(self.directory.join("admin-token")).output().await?;
        ensure!(output.status.success(), "plinth {args:?} failed: {output:?}");
        Ok(())
    }

    /// Returns the anonymous memory of the largest node, in MiB.
    pub(super) fn node_mib(&self) -> u64 {
        let anonymous_kib = |process: u32| {
            let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
            status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse::<u64>().ok()
        };
        self.processes().into_iter().filter_map(anonymous_kib).max().unwrap_or(0) >> 10
    }

    pub(super) fn start(&self) -> anyhow::Result<()> {
        self.nodes.iter().try_for_each(Node::start)
    }

    pub(super) async fn kill(&self) -> anyhow::Result<()> {
        futures::future::try_join_all(self.nodes.iter().chain(&self.added).map(Node::kill))
            .await
            .map(drop)
    }

    pub(super) fn processes(&self) -> Vec<u32> {
        self.nodes.iter().flat_map(|node| node.cgroup.processes()).collect()
    }

    /// Waits until the kernel has killed a process for lack of memory, and returns the name of its node.
    pub(super) async fn until_out_of_memory(&self) -> &'static str {
        loop {
            if let Some(node) = self.nodes.iter().find(|node| node.cgroup.oom_kills() > Some(0)) {
                return node.name;
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// The kernel's own peak includes the page cache, which grows to any limit, so anonymous memory is sampled.
    pub(super) async fn sample_memory(&self) -> Infallible {
        loop {
            for node in &self.nodes {
                node.peak_anonymous_bytes.update(|peak| peak.max(node.cgroup.anonymous_bytes()));
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}

impl Node {
    fn new(name: &'static str, port: u16, parent: &Path, command: Command, cgroup: Cgroup) -> Node {
        Node {
            name,
            url: url(port),
            etcd_url: url(port),
            directory: parent.join(name),
            command: command.into(),
            process: Cell::default(),
            cgroup,
            peak_anonymous_bytes: Cell::default(),
        }
    }

    /// Starts a new member of a running cluster of etcd.
    pub(super) fn join_etcd(&self) -> anyhow::Result<()> {
        self.command.borrow_mut().arg("--initial-cluster-state=existing");
        self.start()
    }

    /// Kills the node and deletes its data.
    pub(super) async fn wipe(&self) -> anyhow::Result<()> {
        self.kill().await?;
        // Deleting gigabytes on this thread would stall the load.
        Ok(tokio::fs::remove_dir_all(&self.directory).await?)
    }

    pub(super) fn start(&self) -> anyhow::Result<()> {
        let log = self.directory.with_extension("log");
        self.process.set(Some(Process::spawn_logged(&mut self.command.borrow_mut(), &log)?));
        Ok(())
    }

    /// Sends SIGKILL to all of the node's processes, and waits until they are gone.
    pub(super) async fn kill(&self) -> anyhow::Result<()> {
        kill_all(&self.cgroup.processes()).await?;
        self.process.set(None);
        // The foreman may just have started a service, and threads outlive their process's main thread.
        while !self.cgroup.processes().is_empty() {
            kill_all(&self.cgroup.processes()).await?;
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }
}

/// Returns the space that a directory takes.
pub(super) async fn disk_mib(directory: &Path) -> anyhow::Result<u64> {
    // `du` fails if a compaction deletes a file meanwhile, but still prints the sum.
    let output = tokio::process::Command::new("du").arg("-sm").arg(directory).output().await?;
    let text = String::from_utf8(output.stdout)?;
    Ok(text.split_whitespace().next().context("du printed nothing")?.parse()?)
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}
