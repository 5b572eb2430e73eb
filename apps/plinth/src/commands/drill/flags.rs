//! The flags of `plinth drill`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::flags::durations;

/// The flags of `plinth drill`.
#[derive(Args, Clone, Debug)]
pub struct DrillArgs {
    /// What is to fail
    #[command(subcommand)]
    pub action: DrillAction,
}

/// How something fails.
#[derive(Clone, Debug, Subcommand)]
pub enum DrillAction {
    /// Kills a process with SIGKILL
    Kill(FaultArgs),
    /// Freezes a process with SIGSTOP, then resumes it with SIGCONT
    Freeze(FreezeArgs),
    /// Kills all processes of a node at once. Unlike a real power loss, this keeps unsynced writes
    PowerCut(FaultArgs),
    /// Kills every coordinator and deletes its data, so that the cluster restarts from the configuration in its storage
    Wipe(LocalClusterArgs),
    /// Makes the system transaction of a recovery fail, so that its director exits and another one recovers
    SystemTransaction(LocalClusterArgs),
}

/// Where, and what.
#[derive(Args, Clone, Debug)]
pub struct FaultArgs {
    /// A kind of service such as sequencer, or a service such as log-1@node-2. power-cut also accepts a node
    #[arg(value_name = "KIND", default_value = "sequencer")]
    pub target: String,
    /// The cluster and the output format.
    #[command(flatten)]
    pub cluster: LocalClusterArgs,
}

/// The flags of `plinth drill freeze`.
#[derive(Args, Clone, Debug)]
pub struct FreezeArgs {
    /// As for the others
    #[command(flatten)]
    pub fault: FaultArgs,
    /// Duration of the freeze
    #[arg(long, default_value_t = 5, value_parser = durations::seconds(1..=3600))]
    pub seconds: u64,
}

/// The flags that all drills share.
#[derive(Args, Clone, Debug)]
pub struct LocalClusterArgs {
    /// Data directory of the cluster; defaults to plinth-data or data, whichever contains one
    #[arg(long, value_name = "DIR", env = "PLINTH_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Id of the intended cluster. A directory with any other cluster is refused
    #[arg(long, value_name = "ID", env = "PLINTH_CLUSTER_ID")]
    pub cluster_id: Option<plinth_types::ClusterId>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}
