//! The flags of `plinth nodes`.

use clap::{Args, Subcommand};
use plinth_types::NodeId;

use crate::flags::durations::{UNBOUNDED, seconds};
use crate::flags::{AskArgs, ConfirmArgs};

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
