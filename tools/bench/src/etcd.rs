//! Three nodes of etcd with its defaults, except for a larger storage quota.

use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use plinth_test_launcher::EtcdCluster;
use serde_json::Value;
use tokio::time::{Instant, sleep};

/// How long a start and an election may take. etcd first rebuilds its index from all keys.
const ELECTION: Duration = Duration::from_secs(300);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(20);

pub(crate) struct Etcd {
    pub(crate) cluster: EtcdCluster,
}

impl Etcd {
    /// Starts three nodes.
    pub(crate) fn start(executable: &Path, directory: &Path) -> anyhow::Result<Etcd> {
        // The default quota of 2 GiB would fill up with the history of a long run.
        let flags = ["--quota-backend-bytes=8589934592", "--log-level=error"];
        Ok(Etcd { cluster: EtcdCluster::start(executable, directory, 3, &flags)? })
    }

    /// The URL of the leader, once there is one.
    pub(crate) async fn leader(&self) -> anyhow::Result<String> {
        self.leader_index().await.map(|index| self.cluster.urls()[index].clone())
    }

    async fn leader_index(&self) -> anyhow::Result<usize> {
        let client = crate::http::client(Duration::from_secs(1))?;
        let deadline = Instant::now() + ELECTION;
        while Instant::now() < deadline {
            for (index, url) in self.cluster.urls().iter().enumerate() {
                let ask = client.post(format!("{url}/v3/maintenance/status")).body("{}");
                let Ok(answer) = ask.send().await else { continue };
                let Ok(status) = answer.json::<Value>().await else { continue };
                let own = status.pointer("/header/member_id").and_then(Value::as_str);
                if own.is_some() && own == status.get("leader").and_then(Value::as_str) {
                    return Ok(index);
                }
            }
            sleep(LOOK).await;
        }
        bail!("etcd has no leader after {} s", ELECTION.as_secs())
    }

    /// Waits until every node says that it is healthy.
    pub(crate) async fn all_healthy(&self) -> anyhow::Result<()> {
        let client = crate::http::client(Duration::from_secs(1))?;
        let deadline = Instant::now() + ELECTION;
        for url in self.cluster.urls() {
            loop {
                match client.get(format!("{url}/health")).send().await {
                    Ok(answer) if answer.status().is_success() => break,
                    _ if Instant::now() >= deadline => bail!("{url} is not healthy"),
                    Ok(_) | Err(_) => sleep(LOOK).await,
                }
            }
        }
        Ok(())
    }
}
