//! Starts, awaits and stops real clusters of Plinth and etcd, for the tests and the benchmark.
//!
//! Most tests use a [`cluster::Cluster`]. Below that, [`cluster_command`] runs a whole cluster, and [`init`], [`prepare`] and
//! [`node_command`] build one node by node. The caller adds its own flags to a command, and passes it to [`Process`].
//!
//! A release builds the benchmark, so this crate must not depend on the services or on test libraries.

pub mod cluster;
mod environment;
mod etcd;
mod ports;
mod process;
mod remains;
mod terminal;
mod waiting;

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::ensure;

pub use environment::{client, client_trusting, executable, rounds};
pub use etcd::EtcdCluster;
pub use ports::{adjacent_ports, coordinator_ports, free_port};
pub use process::{Frozen, Process, signal};
pub use remains::{Remains, has_ended, processes_of};
pub use terminal::Terminal;
pub use waiting::{PATIENCE, eventually};

/// Returns the command for a cluster in `directory`. The arguments begin with `up` or `dev`.
#[must_use]
pub fn cluster_command(executable: &Path, directory: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(executable);
    command.args(arguments).args(["--json", "--data-dir"]).arg(directory);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Creates the files of a cluster with one node for each coordinator port. The nodes are named `node-1` and so on.
///
/// # Errors
/// `plinth init` fails.
pub fn init(
    executable: &Path,
    directory: &Path,
    ports: &[u16],
    flags: &[&str],
) -> anyhow::Result<()> {
    let nodes: Vec<String> = (1..=ports.len()).map(|number| format!("node-{number}")).collect();
    let entry = |(node, port)| format!("coordinator-1@{node}=http://127.0.0.1:{port}");
    let coordinators: Vec<String> = nodes.iter().zip(ports).map(entry).collect();

    let mut command = Command::new(executable);
    command.args(["init", "--nodes", &nodes.join(","), "--coordinators", &coordinators.join(",")]);
    let output = command.arg("--dir").arg(directory).args(flags).output()?;
    ensure!(output.status.success(), "plinth init failed: {output:?}");
    Ok(())
}

/// Permits the node with this data directory to found a cluster.
///
/// # Errors
/// `plinth init` fails.
pub fn prepare(executable: &Path, data: &Path) -> anyhow::Result<()> {
    let output = Command::new(executable).args(["init", "--data-dir"]).arg(data).output()?;
    ensure!(output.status.success(), "plinth init failed: {output:?}");
    Ok(())
}

/// Returns the command for a node of the cluster whose files are in `directory`. `plinth` runs the executable, directly or
/// through a wrapper.
#[must_use]
pub fn node_command(mut plinth: Command, directory: &Path, node: &str, data: &Path) -> Command {
    plinth.args(["node", "--node", node, "--data-dir"]).arg(data);
    plinth.arg("--cluster-file").arg(directory.join("cluster.json"));
    plinth.arg("--secret-file").arg(directory.join("secret"));
    plinth.arg("--admin-token-file").arg(directory.join("admin-token"));
    plinth
}
