//! The flags of `plinth config`.

use clap::{Args, Subcommand};
use plinth_types::NodeId;

use crate::flags::parameters::assignment;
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
