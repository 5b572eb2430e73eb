//! The flags of `plinth init`.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use plinth_node::cluster_file::CoordinatorEntry;
use plinth_types::NodeId;

use crate::flags::FromArgs;

/// The flags of `plinth init`.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("directories").args(["dir", "data_dir"]).required(true).multiple(true))]
pub struct InitArgs {
    /// Directory in which to create cluster.json, secret and admin-token
    #[arg(long, value_name = "DIR", requires = "nodes")]
    pub dir: Option<PathBuf>,
    /// Permit the node with this empty data directory to found the cluster, once. One node is enough, and it may already be
    /// waiting. With --from, run this on every node. With --dir, it applies only if this command creates the secret
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The coordinators, separated by commas, each as coordinator-1@node-1=http://host:port. Without them no cluster.json
    /// is created, for nodes that start with --join
    #[arg(long, value_delimiter = ',', value_name = "COORDINATORS", requires = "dir")]
    pub coordinators: Vec<CoordinatorEntry>,
    /// The initial nodes, separated by commas. A new cluster starts only when all of them are running
    #[arg(long, value_delimiter = ',', value_name = "NODES", requires = "dir")]
    pub nodes: Vec<NodeId>,
    /// Also create a certificate authority in DIR/tls, and a certificate for each node in DIR/tls/NODE
    #[arg(long, requires = "dir")]
    pub tls: bool,
    /// Host names and addresses that clients use, separated by commas, to include in the certificates
    #[arg(long, value_delimiter = ',', value_name = "NAMES", requires = "tls")]
    pub tls_names: Vec<String>,
    /// Users of the new cluster, in the format of `plinth users apply`. With --join, pass it to `plinth node` instead
    #[arg(long, value_name = "FILE", requires = "coordinators")]
    pub users_file: Option<PathBuf>,
    /// Let anyone who reaches the new cluster read and write all keys. With --join, pass it to `plinth node` instead
    #[arg(long, requires = "coordinators")]
    pub open: bool,
    /// The backup to restore or follow.
    #[command(flatten)]
    pub from: FromArgs,
}
