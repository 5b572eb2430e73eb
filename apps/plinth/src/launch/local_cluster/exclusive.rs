//! One cluster of an id runs on a machine at a time.
//!
//! A copy of a cluster's directory names the same id, secrets and coordinators' ports as the original. Started beside
//! it, it would take part in it, and with what it has of an earlier time. Which of the two directories is the copy
//! nothing can tell, and a directory may be moved: so whichever is started first runs, and the other one is refused.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use plinth_api::common::Info;
use plinth_foreman::spawner::belongs_to_directory;
use plinth_os::MachineLock;
use plinth_types::ClusterId;

use super::cluster::Cluster;

/// How long a coordinator may take to say who it is.
const ANSWER: Duration = Duration::from_secs(1);

/// Held by the process that runs a cluster. It goes with the process, however that ends.
pub(crate) struct ClusterLock(#[expect(dead_code, reason = "held for its drop")] MachineLock);

/// Takes the cluster for this process. The lock is visible wherever the coordinators' ports on loopback are,
/// whatever the file system.
pub(crate) fn lock(cluster: ClusterId, data_dir: &Path) -> anyhow::Result<ClusterLock> {
    let name = format!("plinth-{cluster}");
    if let Some(lock) = MachineLock::try_acquire(&name).context("the cluster can't be locked")? {
        return Ok(ClusterLock(lock));
    }

    let who = match MachineLock::holder(&name) {
        Some(holder) => format!("process {}", holder.as_raw_nonzero()),
        None => "another process".to_owned(),
    };
    bail!(refusal(cluster, &who, data_dir))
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
