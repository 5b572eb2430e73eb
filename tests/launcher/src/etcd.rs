//! Real etcd, for comparisons.

use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use rustix::process::Signal;

use crate::{Process, coordinator_ports, eventually};

/// The members of an etcd cluster. Dropping it kills them.
pub struct EtcdCluster {
    members: Vec<Member>,
    urls: Vec<String>,
}

struct Member {
    command: Command,
    client_port: u16,
    log: PathBuf,
    process: Process,
}

impl EtcdCluster {
    /// Starts `size` members with further flags, and does not wait for them. The client URLs have TLS if the flags name a
    /// certificate. If `directory` has the data of an earlier cluster, that one starts again.
    ///
    /// # Errors
    /// No ports are free, or the executable cannot be started.
    pub fn start(
        executable: &Path,
        directory: &Path,
        size: usize,
        flags: &[&str],
    ) -> anyhow::Result<EtcdCluster> {
        let ports = kept_ports(directory, 2 * size)?;
        let (client_ports, peer_ports) = ports.split_at(size);
        let scheme = if flags.contains(&"--cert-file") { "https" } else { "http" };
        let urls: Vec<String> =
            client_ports.iter().map(|port| format!("{scheme}://127.0.0.1:{port}")).collect();
        let peer_url = |index: usize| format!("http://127.0.0.1:{}", peer_ports[index]);
        let peers: Vec<String> =
            (0..size).map(|index| format!("{}={}", name(index), peer_url(index))).collect();

        let mut members = Vec::new();
        for (index, url) in urls.iter().enumerate() {
            let mut command = Command::new(executable);
            command.arg("--data-dir").arg(EtcdCluster::data_directory(directory, index));
            command.args(["--name", &name(index), "--initial-cluster", &peers.join(",")]);
            command.args(["--listen-client-urls", url, "--advertise-client-urls", url]);
            command.args(["--listen-peer-urls", &peer_url(index)]);
            command.args(["--initial-advertise-peer-urls", &peer_url(index)]).args(flags);

            let log = directory.join(name(index) + ".log");
            let process = Process::spawn_logged(&mut command, &log)?;
            members.push(Member { command, client_port: client_ports[index], log, process });
        }
        Ok(EtcdCluster { members, urls })
    }

    /// Returns the directory in which the member with this index, from 0, keeps its data.
    #[must_use]
    pub fn data_directory(directory: &Path, index: usize) -> PathBuf {
        directory.join(name(index))
    }

    /// Blocks until every member accepts connections. A member responds to the first request once it is ready.
    ///
    /// # Errors
    /// A member does not listen in time. The error quotes its log.
    pub fn wait_until_listening(&self) -> anyhow::Result<()> {
        self.members.iter().try_for_each(|member| {
            eventually("etcd listens", || {
                let connected = TcpStream::connect((Ipv4Addr::LOCALHOST, member.client_port));
                ensure!(connected.is_ok(), "{}", std::fs::read_to_string(&member.log)?);
                Ok(())
            })
        })
    }

    /// Returns the members' client URLs.
    #[must_use]
    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Returns the members' process ids.
    #[must_use]
    pub fn processes(&self) -> Vec<u32> {
        self.members.iter().map(|member| member.process.id()).collect()
    }

    /// Kills the member at this URL, and blocks until it has ended.
    ///
    /// # Errors
    /// There is no such member, or it does not end.
    pub fn kill(&mut self, url: &str) -> anyhow::Result<()> {
        self.member(url)?.process.stop_with(Signal::KILL).map(drop)
    }

    /// Starts the killed member at this URL again.
    ///
    /// # Errors
    /// There is no such member, or it cannot be started.
    pub fn restart(&mut self, url: &str) -> anyhow::Result<()> {
        let member = self.member(url)?;
        member.process = Process::spawn_logged(&mut member.command, &member.log)?;
        Ok(())
    }

    /// Stops the members in turn, with SIGTERM.
    ///
    /// # Errors
    /// A member does not stop.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        for member in &mut self.members {
            member.process.stop().await?;
        }
        Ok(())
    }

    fn member(&mut self, url: &str) -> anyhow::Result<&mut Member> {
        let index = self.urls.iter().position(|known| known == url);
        Ok(&mut self.members[index.with_context(|| format!("no member has the URL {url}"))?])
    }
}

impl Drop for EtcdCluster {
    fn drop(&mut self) {
        // After SIGTERM, etcd would wait for its open streams.
        for member in &mut self.members {
            let _ = member.process.stop_with(Signal::KILL);
        }
    }
}

fn name(index: usize) -> String {
    format!("node-{}", index + 1)
}

/// Free ports on loopback, all different. They are kept in the directory: a cluster's members are known by them when it
/// starts again.
fn kept_ports(directory: &Path, count: usize) -> anyhow::Result<Vec<u16>> {
    let kept = directory.join("ports");
    if let Ok(text) = std::fs::read_to_string(&kept) {
        return Ok(text.lines().map(str::parse).collect::<Result<_, _>>()?);
    }
    let ports = coordinator_ports(count)?;
    std::fs::write(&kept, ports.iter().map(|port| format!("{port}\n")).collect::<String>())?;
    Ok(ports)
}
