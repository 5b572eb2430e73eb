//! Three nodes of ZooKeeper with its defaults.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::bail;
use plinth_runtime::Runtime;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout};

use crate::ports::kept_ports;
use crate::processes::Owned;

const MAIN: &str = "org.apache.zookeeper.server.quorum.QuorumPeerMain";
/// The times of its sample configuration. One address makes all connections, and three nodes can't share an admin port.
const SETTINGS: &str =
    "tickTime=2000\ninitLimit=10\nsyncLimit=5\nmaxClientCnxns=0\nadmin.enableServer=false\n";
/// How long an election may take.
const ELECTION: Duration = Duration::from_secs(60);
/// Between two looks, and the time for an answer.
const LOOK: Duration = Duration::from_millis(200);

pub(crate) struct Zookeeper {
    world: Runtime,
    nodes: Vec<Owned>,
    urls: Vec<String>,
}

impl Zookeeper {
    pub(crate) fn start(
        world: &Runtime,
        class_path: &Path,
        directory: &Path,
    ) -> anyhow::Result<Zookeeper> {
        let ports = kept_ports(directory, 9)?;
        let (ports, _) = ports.as_chunks::<3>();
        let members: String = (1..)
            .zip(ports)
            .map(|(id, [client, peer, election])| {
                format!("server.{id}=127.0.0.1:{peer}:{election};127.0.0.1:{client}\n")
            })
            .collect();
        let mut nodes = Vec::new();
        for id in 1..=ports.len() {
            let own = std::path::absolute(directory.join(format!("node-{id}")))?;
            std::fs::create_dir_all(&own)?;
            std::fs::write(own.join("myid"), id.to_string())?;
            let config = own.join("zoo.cfg");
            std::fs::write(&config, format!("{SETTINGS}dataDir={}\n{members}", own.display()))?;
            let mut command = Command::new("java");
            command.arg("-cp").arg(class_path).arg(MAIN).arg(config);
            nodes.push(Owned::spawn(&mut command, &own.with_extension("log"))?);
        }
        let urls = ports.iter().map(|[client, ..]| format!("http://127.0.0.1:{client}")).collect();
        Ok(Zookeeper { world: world.clone(), nodes, urls })
    }

    pub(crate) fn urls(&self) -> &[String] {
        &self.urls
    }

    pub(crate) fn processes(&self) -> Vec<u32> {
        self.nodes.iter().map(Owned::id).collect()
    }

    /// The URL of the leader, once there is one.
    pub(crate) async fn leader(&self) -> anyhow::Result<String> {
        let deadline = Instant::now() + ELECTION;
        while Instant::now() < deadline {
            for url in &self.urls {
                if let Ok(Ok(true)) = timeout(LOOK, self.leads(url)).await {
                    return Ok(url.clone());
                }
            }
            sleep(LOOK).await;
        }
        bail!("ZooKeeper has no leader after {} s", ELECTION.as_secs())
    }

    async fn leads(&self, url: &str) -> std::io::Result<bool> {
        let mut stream = self.world.network().connect(url.trim_start_matches("http://")).await?;
        stream.write_all(b"srvr").await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer.contains("Mode: leader"))
    }

    pub(crate) async fn stop(&mut self) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            node.stop().await?;
        }
        Ok(())
    }
}
