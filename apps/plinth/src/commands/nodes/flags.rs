//! The flags of the commands that change the cluster's configuration, its nodes and its coordinators.

use clap::{Args, Subcommand};
use plinth_system_config::Parameters;
use plinth_types::{NodeId, ServiceRef};

use crate::flags::durations::{UNBOUNDED, milliseconds, seconds};
use crate::flags::size::size;
use crate::flags::{AskArgs, ConfirmArgs};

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
    /// Prints the value of a parameter, or all parameters with their defaults and bounds
    Get {
        /// A parameter such as logs, or another row of `plinth config` such as format_level
        name: Option<String>,
    },
    /// Changes parameters atomically
    Set(SetArgs),
    /// Raises the format level after all nodes have been upgraded. This cannot be undone
    Raise(RaiseArgs),
}

/// The flags of `plinth config set`.
#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    /// Parameters with their new values, such as logs=5, history_ms=1h, shard_bytes=64MiB or automatic_logs=true
    #[arg(required = true, value_name = "NAME=VALUE", value_parser = assignment)]
    pub assignments: Vec<(String, u64)>,
    /// Validate and show the change without applying it
    #[arg(long)]
    pub dry_run: bool,
    /// Whether to ask before the history is shortened.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

/// The flags of `plinth config raise`.
#[derive(Args, Clone, Debug)]
pub struct RaiseArgs {
    /// The format level; defaults to the newest that the nodes support
    #[arg(value_name = "LEVEL")]
    pub level: Option<u32>,
    /// Nodes that may be down, separated by commas. They must never restart with an older release
    #[arg(long, value_delimiter = ',', value_name = "NODES")]
    pub without: Vec<NodeId>,
    /// Validate and show the change without applying it
    #[arg(long)]
    pub dry_run: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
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
    /// Lists the nodes, which is the default
    List,
    /// Moves all services and data off a node
    Drain(OrderArgs),
    /// Returns a draining or removed node to service
    Undrain(OrderArgs),
    /// Removes a drained node
    Remove(OrderArgs),
    /// Makes the cluster consist of these nodes: returns them to service, puts the coordinators on them, and drains and
    /// removes all others. Can be repeated, and exits with 0 only when nothing is left to do
    Keep(KeepArgs),
}

/// The flags of `plinth nodes keep`.
///
/// An orchestrator runs `keep NAMES --prepare --wait` before it starts or stops nodes, and `keep NAMES --wait` afterwards.
/// Both get the new list of names, whether the cluster grows, shrinks or stays the same.
#[derive(Args, Clone, Debug)]
pub struct KeepArgs {
    /// The names of the nodes, separated by commas. Earlier ones are preferred as coordinators. A cluster of three or more
    /// nodes cannot shrink below three
    #[arg(required = true, value_delimiter = ',', value_name = "NODES")]
    pub nodes: Vec<NodeId>,
    /// Wait for nodes, copies and recoveries, and retry after failures, until the change is complete
    #[arg(long)]
    pub wait: bool,
    /// Do only what must precede starting or stopping nodes: return the named ones to service, and remove the others. New
    /// nodes need not be running yet
    #[arg(long)]
    pub prepare: bool,
    /// Time after which to give up; repeating the command continues the change
    #[arg(long, value_name = "TIME", default_value_t = 600, value_parser = seconds(1..=UNBOUNDED))]
    pub timeout: u64,
    /// Show the nodes that would be removed and the first step, without changing anything
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

/// The flags of an order about a node.
#[derive(Args, Clone, Debug)]
pub struct OrderArgs {
    /// The node, such as node-4
    #[arg(value_name = "NODE")]
    pub on: NodeId,
    /// Validate and show the change without applying it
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
    /// Lists the coordinators, which is the default
    List,
    /// Adds a coordinator, which must already be running
    Add {
        /// The coordinator, such as coordinator-1@node-4
        service: ServiceRef,
        /// Its address, as host:port
        address: String,
        /// Validate and show the change without applying it
        #[arg(long)]
        dry_run: bool,
    },
    /// Removes a coordinator
    Remove {
        /// The coordinator, such as coordinator-1@node-1
        service: ServiceRef,
        /// Validate and show the change without applying it
        #[arg(long)]
        dry_run: bool,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// Parses a parameter and its value. A parameter's name states its unit, which applies to a bare number.
pub(crate) fn assignment(text: &str) -> Result<(String, u64), String> {
    let (name, value) = match text.split_once('=') {
        Some((name, value)) if !name.trim().is_empty() => (name.trim(), value.trim()),
        _ => return Err("expected NAME=VALUE, such as logs=5".to_owned()),
    };

    let known = Parameters::default().all().into_iter().find(|known| known.name == name);
    let number = if let Ok(number) = value.parse() {
        number
    } else if name.ends_with("_ms") {
        milliseconds(value).ok_or("expected whole milliseconds, such as 500, 500ms or 45s")?
    } else if name.split('_').any(|word| word == "bytes") {
        size(value)?
    } else if known.is_some_and(|known| known.most == 1) {
        match value {
            "true" | "on" => 1,
            "false" | "off" => 0,
            _ => return Err("expected true or false".to_owned()),
        }
    } else if known.is_none() {
        return Err(format!("there is no parameter {name}; `plinth config` lists them"));
    } else {
        return Err("expected a whole number, as in logs=5".to_owned());
    };
    Ok((name.to_owned(), number))
}
