//! One cluster of an id runs on a machine at a time.
//!
//! A copy of a cluster's directory names the same id, secrets and coordinators' ports as the original. Started beside
//! it, it would take part in it, and with what it has of an earlier time. Which of the two directories is the copy
//! nothing can tell, and a directory may be moved: so whichever is started first runs, and the other one is refused.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use plinth_api::common::Info;
use plinth_foreman::spawner::belongs_to_directory;
use plinth_types::ClusterId;
use rustix::net::sockopt::socket_peercred;

use super::cluster::Cluster;

/// How long a coordinator may take to say who it is.
const ANSWER: Duration = Duration::from_secs(1);

/// Held by the process that runs a cluster. It goes with the process, however that ends.
pub(crate) struct ClusterLock(#[expect(dead_code, reason = "held for its drop")] UnixListener);

/// Takes the cluster for this process. The socket is as far to see as the coordinators' ports on loopback are: from
/// the same network namespace, whatever the file system.
pub(crate) fn lock(cluster: ClusterId, data_dir: &Path) -> anyhow::Result<ClusterLock> {
    let address = SocketAddr::from_abstract_name(format!("plinth-{cluster}"))?;
    match UnixListener::bind_addr(&address) {
        Ok(listener) => Ok(ClusterLock(listener)),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let holder = UnixStream::connect_addr(&address).ok();
            let holder = holder.and_then(|stream| socket_peercred(&stream).ok());
            let who = match holder {
                Some(holder) => format!("process {}", holder.pid.as_raw_nonzero()),
                None => "another process".to_owned(),
            };
            bail!(refusal(cluster, &who, data_dir))
        }
        Err(error) => Err(error).context("the cluster can't be locked"),
    }
}

/// Refuses a cluster whose coordinators run already, from another directory: without a `plinth up`, as where that was
/// killed and its processes were not, or with `plinth node`.
pub(crate) async fn check(cluster: &Cluster) -> anyhow::Result<()> {
    let id = cluster.file.cluster;
    let client = cluster.client(ANSWER)?;
    for coordinator in &cluster.file.coordinators {
        let base = cluster.url(&coordinator.address());
        let asked = client.get(format!("{base}/v1/info")).send().await;
        // If a process outside this cluster has the port, it refuses or answers something else.
        let Ok(answer) = asked.and_then(reqwest::Response::error_for_status) else { continue };
        let Ok(info) = answer.json::<Info>().await else { continue };
        let directory = cluster.node_directory(&coordinator.service.node);
        if !belongs_to_directory(info.pid.os_pid, &directory) {
            let who = format!("{} is process {}", info.service, info.pid.os_pid);
            bail!(refusal(id, &who, &cluster.data_dir));
        }
    }
    Ok(())
}

fn refusal(cluster: ClusterId, who: &str, data_dir: &Path) -> String {
    format!(
        "cluster {cluster} is already running from another directory ({who}), and {} is a copy of that or its original: stop the other one first, since only one of them can run on this machine at a time",
        data_dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_has_one_process_at_a_time() {
        let cluster = ClusterId(plinth_runtime::Runtime::real().random_u128());
        let held = lock(cluster, Path::new("first")).unwrap();
        let error = lock(cluster, Path::new("second")).err().unwrap().to_string();
        let own = format!("process {}", std::process::id());
        assert!(error.contains(&own) && error.contains("second"), "{error}");
        drop(held);
        lock(cluster, Path::new("second")).unwrap();
    }
}
