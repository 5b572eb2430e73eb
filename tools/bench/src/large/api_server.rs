//! A real kube-apiserver beside the imitated ones. `tests/trials/kube/probed.py` runs and checks it.

use std::path::Path;
use std::process::Stdio;

use anyhow::Context as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use super::cluster::Cluster;

const PYTHON_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/trials");

/// The script stops the server once its input is closed, so dropping this leaves no process behind.
pub(super) struct ApiServer {
    script: Child,
    requests: ChildStdin,
    responses: Lines<BufReader<ChildStdout>>,
}

impl ApiServer {
    /// Starts the kube-apiserver in `programs`, and returns it with the seconds until it was ready.
    pub(super) async fn start(
        programs: &Path,
        cluster: &Cluster,
    ) -> anyhow::Result<(ApiServer, f64)> {
        let mut command = Command::new("python3");
        command.env("PYTHONPATH", PYTHON_PATH).args(["-B", "-m", "kube.probed"]);
        command.arg(programs).arg(&cluster.directory);
        command.args(cluster.nodes.iter().map(|node| &node.etcd_url));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut script = command.spawn().context("cannot run python3")?;

        let requests = script.stdin.take().context("the script has no input")?;
        let output = script.stdout.take().context("the script has no output")?;
        let mut server = ApiServer { script, requests, responses: BufReader::new(output).lines() };
        let seconds = server.response().await?;
        Ok((server, seconds))
    }

    /// Creates, watches and reads objects through the server, and returns the seconds that this took.
    pub(super) async fn probe(&mut self) -> anyhow::Result<f64> {
        self.requests.write_all(b"\n").await.context("kube-apiserver has been stopped")?;
        self.response().await
    }

    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        drop(self.requests);
        self.script.wait().await?;
        Ok(())
    }

    async fn response(&mut self) -> anyhow::Result<f64> {
        let line = self.responses.next_line().await?;
        Ok(line.context("kube-apiserver has failed a check; see the error above")?.parse()?)
    }
}
