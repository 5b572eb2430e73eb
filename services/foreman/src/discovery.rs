//! Discovery for `plinth node --join`: obtains the cluster file, and keeps track of the other nodes' addresses.
//!
//! Each node greets the listed hosts and every node that it hears of, for as long as it runs. A greeting and its response
//! both carry the sender's address and cluster file. The node's services start once it has that file, and from there on
//! behave as with a file that an operator wrote. In particular, the coordinators still decide on the cold start.
//!
//! | module | job |
//! |---|---|
//! | `exchange` | sends and receives greetings |
//! | `founding` | decides when to adopt or create a cluster file, without I/O |
//! | `conflicts` | decides when a running node stops, as a copy or as a second cluster, without I/O |
//! | `network` | resolves the coordinators' virtual host names in every service |
//! | `files` | the node's `join` directory |
//! | `greeting` | the message, and the entries of `--join` |

mod conflicts;
mod exchange;
mod files;
mod founding;
mod greeting;
mod network;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_service::{Exit, Host, Secrets, Serving};
use plinth_store::Disk;
use plinth_types::NodeId;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use exchange::{Exchange, Progress};
use files::JoinFiles;
pub use files::{cluster_file_path, node_name_path};
pub use greeting::Seed;
pub use network::with_virtual_hosts;

/// The interval at which a starting node checks its progress.
const POLL: Duration = Duration::from_millis(50);
/// The minimum interval between two messages about what a starting node waits for.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the cluster file of a new cluster with these nodes, or the reason why there can be none.
pub type NewCluster =
    Box<dyn Fn(Vec<NodeId>) -> BoxFuture<'static, Result<Value, String>> + Send + Sync>;

/// The settings of discovery.
pub struct Config {
    /// The node's directory.
    pub directory: PathBuf,
    /// How long to wait for an exiting process to release the directory.
    pub lock_patience: Duration,
    /// The entries of `--join`.
    pub seeds: Vec<Seed>,
    /// True if there is one entry, and it is an address at which this node listens.
    pub lists_only_itself: bool,
    /// The port of every node's coordinator.
    pub coordinator_port: u16,
    /// How long all of them must be empty before a cluster is founded. It must exceed a greeting's timeout of 2 s.
    pub founding_wait: Duration,
    /// True if `--users-file` restricts access. A founder without it fails if a listed node has it.
    pub has_users: bool,
    /// True if the node has `--from` or `--standby-of`. The same rule applies.
    pub has_backup: bool,
    /// The parameters of `--set`. The same rule applies.
    pub parameters: BTreeMap<String, u64>,
    /// Called if this node is the founder.
    pub new_cluster: NewCluster,
    /// Authenticates the greetings.
    pub secrets: Secrets,
    /// The signal that stops the node. It also ends the wait for a cluster, and discovery sets it if the node must not run.
    pub stop: watch::Sender<bool>,
}

/// Waits until [`cluster_file_path`] exists, and then runs `node` to its end. `host` has the same port on every node.
pub fn serve(host: Host, config: Config, disk: Arc<dyn Disk>, mut node: Serving) -> Serving {
    Box::pin(async move {
        let name = host.context().service().node.clone();
        let opened = JoinFiles::open(disk, config.directory.clone(), name, config.lock_patience);
        let files = match opened.await {
            Ok(files) => files,
            Err(error) => return crate::exit(&error),
        };
        let exchange = Exchange::start(host.context(), files, &config);
        let Config { new_cluster, coordinator_port, stop, .. } = config;

        let routes = exchange.routes();
        let main = async move {
            let mut signal = stop.subscribe();
            let stopped = async move { signal.wait_for(|stop| *stop).await.is_ok() };
            let joined = tokio::select! {
                biased;
                true = stopped => Err(Exit::clean()),
                joined = join(&exchange, &new_cluster, coordinator_port) => joined,
            };
            if let Err(exit) = joined {
                return exit;
            }

            tokio::select! {
                biased;
                exit = &mut node => exit,
                exit = exchange.until_conflict() => {
                    // Workers outlive a foreman that is merely dropped. The repetition overrides `--stop-wait`.
                    stop.send_replace(true);
                    while timeout(POLL, &mut node).await.is_err() {
                        stop.send_replace(true);
                    }
                    exit
                }
            }
        };
        host.run(routes, main).await
    })
}

/// Waits until the node may start its services, and founds the cluster if that falls to this node.
async fn join(
    exchange: &Exchange,
    new_cluster: &NewCluster,
    coordinator_port: u16,
) -> Result<(), Exit> {
    exchange.check_former_hosts(coordinator_port).await?;

    let (mut logged, mut logged_at) = (String::new(), Instant::now());
    loop {
        match exchange.progress().map_err(|error| crate::exit(&error))? {
            Progress::Joined => return Ok(()),
            Progress::Refused(exit) => return Err(exit),
            Progress::Founder(nodes) => {
                let file = new_cluster(nodes).await.map_err(Exit::failure)?;
                let file = serde_json::from_value(file)
                    .map_err(|error| Exit::failure(format!("invalid cluster file: {error}")))?;
                exchange.found(file).map_err(|error| crate::exit(&error))?;
            }
            Progress::Waiting(reason) => {
                if reason != logged && logged_at.elapsed() >= LOG_INTERVAL {
                    tracing::info!("waiting to found or join a cluster: {reason}");
                    (logged, logged_at) = (reason, Instant::now());
                }
            }
        }
        sleep(POLL).await;
    }
}
