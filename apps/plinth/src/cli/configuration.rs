//! The flags of the commands that change the cluster's configuration, its nodes and its coordinators.

use clap::{Args, Subcommand};
use plinth_types::{NodeId, ServiceRef};

use super::connection::AskArgs;

/// The flags of `plinth config`.
#[derive(Args, Clone, Debug)]
pub struct ConfigArgs {
    /// As for every command that asks a cluster.
    #[command(flatten)]
    pub ask: AskArgs,
    /// What to do; by default show it
    #[command(subcommand)]
    pub action: Option<ConfigAction>,
}

/// What `plinth config` does beside showing.
#[derive(Clone, Debug, Subcommand)]
pub enum ConfigAction {
    /// Changes parameters, all of them or none
    Set(SetArgs),
    /// Raises the level that the configuration is written at, once every node runs a release that
    /// reads it. It never goes back
    Raise(RaiseArgs),
}

/// The flags of `plinth config set`.
#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    /// Parameters with their new values, such as logs=5 replication=3
    #[arg(required = true, value_name = "NAME=VALUE", value_parser = assignment)]
    pub assignments: Vec<(String, u64)>,
    /// Only say what would be done
    #[arg(long)]
    pub dry_run: bool,
}

/// The flags of `plinth config raise`.
#[derive(Args, Clone, Debug)]
pub struct RaiseArgs {
    /// The format level, such as 3
    #[arg(value_name = "LEVEL")]
    pub level: u32,
    /// Nodes that may be silent, separated by commas: they never come back with an older release
    #[arg(long, value_delimiter = ',', value_name = "NODES")]
    pub without: Vec<NodeId>,
    /// Only say what would be done
    #[arg(long)]
    pub dry_run: bool,
}

/// The flags of `plinth nodes`.
#[derive(Args, Clone, Debug)]
pub struct NodesArgs {
    /// As for every command that asks a cluster.
    #[command(flatten)]
    pub ask: AskArgs,
    /// What to do; by default show them
    #[command(subcommand)]
    pub action: Option<NodesAction>,
}

/// What `plinth nodes` does beside showing.
#[derive(Clone, Debug, Subcommand)]
pub enum NodesAction {
    /// Has everything on a node move to other nodes, and gives it nothing new
    Drain(OrderArgs),
    /// Uses a node again that is being drained, or was removed
    #[command(alias = "use")]
    Undrain(OrderArgs),
    /// Removes a node that is drained
    Remove(OrderArgs),
}

/// The flags of an order about a node.
#[derive(Args, Clone, Debug)]
pub struct OrderArgs {
    /// The node, such as node-4
    #[arg(value_name = "NODE")]
    pub on: NodeId,
    /// Only say what would be done
    #[arg(long)]
    pub dry_run: bool,
}

/// The flags of `plinth members`.
#[derive(Args, Clone, Debug)]
pub struct MembersArgs {
    /// As for every command that asks a cluster.
    #[command(flatten)]
    pub ask: AskArgs,
    /// What to do; by default show them
    #[command(subcommand)]
    pub action: Option<MembersAction>,
}

/// What `plinth members` does beside showing.
#[derive(Clone, Debug, Subcommand)]
pub enum MembersAction {
    /// Lets a coordinator into the group that runs and waits for it
    Add {
        /// The coordinator, such as coordinator-1@node-4
        service: ServiceRef,
        /// Where it answers, host:port
        address: String,
        /// Only say what would be done
        #[arg(long)]
        dry_run: bool,
    },
    /// Takes a coordinator out of the group
    Remove {
        /// The coordinator, such as coordinator-1@node-1
        service: ServiceRef,
        /// Only say what would be done
        #[arg(long)]
        dry_run: bool,
    },
}

/// A parameter and its value.
fn assignment(text: &str) -> Result<(String, u64), String> {
    let parsed = text.split_once('=').and_then(|(name, value)| {
        let name = name.trim();
        (!name.is_empty()).then_some(())?;
        Some((name.to_owned(), value.trim().parse().ok()?))
    });
    parsed.ok_or_else(|| "it must be a name and a whole number, such as logs=5".to_owned())
}
