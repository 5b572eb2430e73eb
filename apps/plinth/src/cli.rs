//! The command line.

pub(crate) mod check;
mod environment;
mod etcd_hints;
mod help;
pub(crate) mod init;
mod leading_flags;
mod local_url;
pub(crate) mod parsing;
pub(crate) mod prefix;
pub(crate) mod reports;
pub(crate) mod shards;
pub(crate) mod standby;

use clap::{Args, Parser, Subcommand};
use plinth_types::NodeId;

use self::check::CheckArgs;
use self::init::InitArgs;
use self::reports::{DuArgs, EventsArgs, SlowArgs, TopArgs};
use self::shards::ShardsArgs;
use self::standby::{DemoteArgs, PromoteArgs};
use crate::commands::bench::flags::BenchArgs;
use crate::commands::certs::flags::CertsArgs;
use crate::commands::drill::flags::DrillArgs;
use crate::commands::import::flags::{ExportArgs, ImportArgs};
use crate::commands::lock::flags::{LeaseArgs, LockArgs};
use crate::commands::nodes::flags::{ConfigArgs, MembersArgs, NodesArgs};
use crate::commands::users::flags::UsersArgs;
use crate::flags::{
    AddArgs, AskArgs, BackupArgs, ConfirmArgs, DeleteArgs, DevArgs, DownArgs, ForemanArgs,
    GatewayArgs, GetArgs, HealthArgs, JaegerArgs, ListArgs, NodeArgs, PutArgs, RestoreArgs,
    ServiceArgs, TransactionArgs, UpArgs, WatchArgs,
};

/// A strictly serializable, transactional key-value cluster.
#[derive(Debug, Parser)]
#[command(name = "plinth", version, propagate_version = true, args = leading_flags::flags())]
#[command(mut_subcommands = prefix::add_switch)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Starts a cluster on this machine
    Up(UpArgs),
    /// Stops the cluster that `plinth up` started
    Down(DownArgs),
    /// Runs a whole cluster in one process
    Dev(DevArgs),
    /// Runs one node of a cluster
    Node(Box<NodeArgs>),
    /// Runs a coordinator
    Coordinator(ServiceArgs),
    /// Runs a director
    Director(ServiceArgs),
    /// Runs a foreman, which starts workers on request
    Foreman(ForemanArgs),
    /// Runs a sequencer
    Sequencer(ServiceArgs),
    /// Runs a commit proxy
    CommitProxy(ServiceArgs),
    /// Runs a resolver
    Resolver(ServiceArgs),
    /// Runs a log
    Log(ServiceArgs),
    /// Runs a storage
    Storage(ServiceArgs),
    /// Runs a gateway
    Gateway(GatewayArgs),
    /// Runs a trace store with the Jaeger UI
    Jaeger(JaegerArgs),
    /// Creates the files of a new cluster, or permits a node to found it
    Init(InitArgs),
    /// Manages the TLS certificates of nodes and of etcd's clients
    Certs(CertsArgs),
    /// Checks one service; exits with 0 if it is ready
    Health(HealthArgs),
    /// Shows the cluster's health, problems and load
    Status(AskArgs),
    /// Shows recent slow requests, and the stage that took the time
    Slow(SlowArgs),
    /// Shows the busiest prefixes, keys and users
    Top(TopArgs),
    /// Shows the size of a prefix and of its largest folders
    Du(DuArgs),
    /// Shows past recoveries, configuration changes, shard moves and findings
    Events(EventsArgs),
    /// Compares all replicas; exits with 1 if one is damaged or unavailable
    Check(CheckArgs),
    /// Shows or changes the configuration
    Config(ConfigArgs),
    /// Shows the services of the current epoch
    Layout(AskArgs),
    /// Lists, drains or removes nodes
    Nodes(NodesArgs),
    /// Lists, splits, merges and moves shards
    Shards(ShardsArgs),
    /// Lists, adds or removes coordinators
    Members(MembersArgs),
    /// Shows or applies a manual recovery plan, which may lose data
    Recover(RecoverArgs),
    /// Starts, stops, lists and verifies backups
    Backup(BackupArgs),
    /// Restores a prefix from a backup into the running cluster
    Restore(RestoreArgs),
    /// Makes a standby the primary
    Promote(PromoteArgs),
    /// Makes a primary that was replaced by force discard its last commits and follow
    Demote(DemoteArgs),
    /// Manages users, grants and tokens
    Users(UsersArgs),
    /// Generates load and measures throughput and latency
    Bench(BenchArgs),
    /// Writes a key
    Put(PutArgs),
    /// Prints the value of a key; exits with 3 if there is none
    Get(GetArgs),
    /// Deletes a key, the keys with a prefix, or all keys
    Delete(DeleteArgs),
    /// Prints the keys with a prefix or in a range, and their values
    List(ListArgs),
    /// Prints the value of a key and each change to it
    Watch(WatchArgs),
    /// Adds to a counter and prints the sum
    Add(AddArgs),
    /// Commits a transaction given as JSON
    Transaction(TransactionArgs),
    /// Grants, renews, revokes and lists leases; shows who holds a lock
    Lease(LeaseArgs),
    /// Runs a command while holding a lock
    Lock(LockArgs),
    /// Writes the keys with a prefix to a file, all at one version
    Export(ExportArgs),
    /// Reads keys from an export of Plinth, etcd or Consul, or from a snapshot of etcd
    Import(ImportArgs),
    /// Opens an interactive shell with transactions
    Shell(ShellArgs),
    /// Prints a shell completion script
    Completions(CompletionsArgs),
    /// Prints the manual page
    Man,
    /// Prints the versions of Plinth and RocksDB
    Version,
    /// Injects a failure into a local cluster and measures the outage
    Drill(DrillArgs),
}

/// The flags of `plinth shell`.
#[derive(Args, Clone, Debug)]
pub struct ShellArgs {
    /// Which cluster to ask
    #[command(flatten)]
    pub ask: AskArgs,
}

/// The flags of `plinth completions`.
#[derive(Args, Clone, Debug)]
pub struct CompletionsArgs {
    /// The shell to generate completions for
    pub shell: clap_complete::Shell,
}

/// The flags of `plinth recover`.
#[derive(Args, Clone, Debug)]
pub struct RecoverArgs {
    /// Which cluster to ask, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Only show the plan and its risks, which is the default
    #[arg(long)]
    pub dry_run: bool,
    /// Apply the plan with this id, unless it has changed
    #[arg(long, value_name = "ID", conflicts_with = "dry_run")]
    pub plan: Option<String>,
    /// Nodes that are gone for good, separated by commas. Shards that only they hold are given up
    #[arg(long, value_delimiter = ',', value_name = "NODES")]
    pub without: Vec<NodeId>,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

#[cfg(test)]
mod tests;
