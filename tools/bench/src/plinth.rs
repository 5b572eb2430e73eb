//! Three nodes of Plinth by `plinth up`, without a trace store beside.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use plinth_api::coordinator::{ProcessRow, Processes, Recoveries, Recovery};
use plinth_api::gateway::ClusterStatus;
use plinth_test_launcher::{Process, adjacent_ports, cluster_command};
use tokio::time::{Instant, sleep};

/// The arguments that every measured cluster shares.
pub(crate) const UP: [&str; 4] = ["up", "--nodes", "3", "--no-jaeger"];
/// The `--memory` of each node.
pub(crate) const MEMORY_GIB: u64 = 1;
/// How long the cluster may take until everything is in its place.
const SETTLED: Duration = Duration::from_secs(120);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(20);

/// How a node's services are divided among processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deployment {
    ProcessPerNode,
    ProcessPerService,
}

pub(crate) struct Plinth {
    up: Process,
    urls: Vec<String>,
    /// Where the nodes serve etcd's API, if they do.
    etcd_urls: Vec<String>,
    log: PathBuf,
    directory: PathBuf,
    client: reqwest::Client,
    /// How many processes of services it had when it was complete; none before.
    complete: Option<usize>,
}

impl Plinth {
    /// Starts the production form.
    pub(crate) fn start(executable: &Path, directory: &Path) -> anyhow::Result<Plinth> {
        Plinth::spawn(executable, directory, adjacent_ports(3)?, &["--one-process"])
    }

    /// Starts a process for each service, so that one can be killed alone.
    pub(crate) fn start_separate(executable: &Path, directory: &Path) -> anyhow::Result<Plinth> {
        Plinth::spawn(executable, directory, adjacent_ports(3)?, &[])
    }

    pub(crate) fn start_with_etcd_port(
        executable: &Path,
        directory: &Path,
        deployment: Deployment,
    ) -> anyhow::Result<Plinth> {
        let first = adjacent_ports(6)?;
        let etcd_port = (first + 3).to_string();
        let mut options = vec!["--etcd-port", &etcd_port];
        if deployment == Deployment::ProcessPerNode {
            options.push("--one-process");
        }
        let plinth = Plinth::spawn(executable, directory, first, &options)?;
        Ok(Plinth { etcd_urls: node_urls(first + 3), ..plinth })
    }

    fn spawn(
        executable: &Path,
        directory: &Path,
        first: u16,
        options: &[&str],
    ) -> anyhow::Result<Plinth> {
        let log = directory.with_extension("log");
        let mut command = cluster_command(executable, directory, &UP);
        command.args(options).args(["--gateway-port", &first.to_string()]);
        // Less than the headline's data needs to be cached. Earlier releases ignore the variable.
        command.env("PLINTH_MEMORY", format!("{MEMORY_GIB}GiB"));
        let up = Process::spawn_logged(&mut command, &log)?;

        let client = crate::http::client(Duration::from_secs(5))?;
        Ok(Plinth {
            up,
            urls: node_urls(first),
            etcd_urls: Vec::new(),
            log,
            directory: directory.to_owned(),
            client,
            complete: None,
        })
    }

    pub(crate) fn urls(&self) -> &[String] {
        &self.urls
    }

    pub(crate) fn etcd_urls(&self) -> &[String] {
        &self.etcd_urls
    }

    pub(crate) fn root(&self) -> u32 {
        self.up.id()
    }

    /// Sets a parameter, and waits until the cluster is complete again.
    pub(crate) async fn configure(&mut self, name: &str, value: u64) -> anyhow::Result<()> {
        let token = std::fs::read_to_string(self.directory.join("admin-token"))?;
        let request =
            self.client.patch(format!("{}/v1/config", self.urls[0])).bearer_auth(token.trim());
        let body = serde_json::json!({"parameters": {name: value}});
        request.header("If-Match", "*").json(&body).send().await?.error_for_status()?;
        // The epoch ends just after the response.
        sleep(Duration::from_secs(1)).await;
        self.settled().await.map(drop)
    }

    pub(crate) async fn stop(&mut self) -> anyhow::Result<()> {
        self.up.stop().await
    }

    /// Waits until the cluster is ready and complete: a director active and one standing by, a
    /// leader, every process back that was there when it first was. Gives its processes.
    pub(crate) async fn settled(&mut self) -> anyhow::Result<Vec<ProcessRow>> {
        if self.complete.is_none() {
            self.up.wait_until_ready(SETTLED)?;
        }

        let deadline = Instant::now() + SETTLED;
        let mut last = String::new();
        while Instant::now() < deadline {
            if let Some(status) = self.up.exit_status() {
                bail!("plinth up ended: {status}; it said: {}", tail(&self.log));
            }
            match self.complete_now().await {
                Ok(rows) => {
                    self.complete.get_or_insert(rows.len());
                    return Ok(rows);
                }
                Err(error) => last = format!("{error:#}"),
            }
            sleep(LOOK).await;
        }
        bail!("the cluster is not settled after {} s: {last}", SETTLED.as_secs())
    }

    /// The recoveries that became ready, newest first. Retries, because the request can fail during an election.
    pub(crate) async fn recoveries(&self) -> anyhow::Result<Vec<Recovery>> {
        let deadline = Instant::now() + SETTLED;
        loop {
            let result = self.recoveries_now().await;
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
            sleep(LOOK).await;
        }
    }

    async fn recoveries_now(&self) -> anyhow::Result<Vec<Recovery>> {
        let url = self.urls.first().context("no gateway")?;
        let answer = self.client.get(format!("{url}/v1/recoveries")).send().await?;
        Ok(answer.error_for_status()?.json::<Recoveries>().await?.recoveries)
    }

    async fn complete_now(&self) -> anyhow::Result<Vec<ProcessRow>> {
        let url = self.urls.first().context("no gateway")?;
        let get = |path: &str| self.client.get(format!("{url}{path}")).send();
        let status: ClusterStatus = get("/v1/status").await?.error_for_status()?.json().await?;
        if !status.ready {
            bail!("epoch {}: {} ({})", status.epoch, status.phase, status.problems.join("; "));
        }
        let rows = get("/v1/processes").await?.error_for_status()?.json::<Processes>().await?;
        let rows = rows.processes;
        let has = |role: &str| rows.iter().any(|row| row.role == role);
        for role in ["active", "standby", "leader", "follower"] {
            if !has(role) {
                bail!("no process is {role}");
            }
        }
        let kinds: BTreeSet<_> = rows.iter().map(|row| row.service.clone()).collect();
        match self.complete {
            Some(count) if rows.len() < count => {
                bail!("{} of {count} processes: {kinds:?}", rows.len())
            }
            Some(_) | None => Ok(rows),
        }
    }
}

fn node_urls(first_port: u16) -> Vec<String> {
    (first_port..first_port + 3).map(|port| format!("http://127.0.0.1:{port}")).collect()
}

/// The end of a log, for a message.
fn tail(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(5)..].join(" | ")
}
