//! The command line.

mod backup;
mod bench;
mod certs;
mod check;
mod configuration;
mod confirmation;
mod connection;
mod drill;
mod dump;
mod durations;
mod environment;
mod etcd_hints;
mod gateway_limits;
mod help;
mod init;
mod keys;
mod launch;
mod leading_flags;
mod leases;
mod local_url;
mod parsing;
mod prefix;
mod reports;
mod shards;
mod size;
mod standby;
mod users;

use clap::{Args, Parser, Subcommand};
use plinth_types::NodeId;

pub use backup::{AccessArgs, BackupAction, BackupArgs, FromArgs, JobArgs, RestoreArgs, WhichArgs};
pub use bench::{BenchArgs, BenchTarget, FillOrder};
pub use certs::{CertsAction, CertsArgs, ClientFileArgs, ClientsAction, SigningArgs};
pub use check::CheckArgs;
pub use configuration::{
    ConfigAction, ConfigArgs, KeepArgs, MembersAction, MembersArgs, NodesAction, NodesArgs,
    OrderArgs, RaiseArgs, SetArgs,
};
pub use confirmation::ConfirmArgs;
pub use connection::{AskArgs, HealthArgs};
pub use drill::{DrillAction, DrillArgs, FaultArgs, FreezeArgs, LocalClusterArgs};
pub use dump::{EtcdSourceArgs, ExportArgs, ExportFormat, ImportArgs, ImportFormat};
pub use gateway_limits::{EtcdOptionArgs, GatewayLimitArgs};
pub use init::InitArgs;
pub use keys::{
    AddArgs, ConditionArgs, DeleteArgs, GetArgs, KeyArgs, ListArgs, PutArgs, TransactionArgs,
    WatchArgs,
};
pub(crate) use launch::{ANYWHERE, DISCOVERY_PORT, FOREMAN_PORT, GATEWAY_PORT, WORKER_PORTS};
pub use launch::{
    ClusterArgs, DevArgs, DownArgs, EtcdArgs, ForemanArgs, GatewayArgs, JaegerArgs, JoinArgs,
    LogFormat, NodeArgs, PlaintextArg, ResourceArgs, ServiceArgs, StartArgs, StateReadsArg,
    TelemetryArgs, UpArgs,
};
pub use leases::{LeaseAction, LeaseArgs, LockArgs};
pub(crate) use parsing::{parse, parse_worker};
pub use reports::{DuArgs, EventsArgs, LeaseListArgs, SlowArgs, TopArgs};
pub use shards::{BoundaryArgs, ShardsAction, ShardsArgs};
pub use standby::{DemoteArgs, PromoteArgs};
pub use users::{AddIssuerArgs, GrantArgs, IssuerAction, LimitArgs, UserAction, UsersArgs};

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
