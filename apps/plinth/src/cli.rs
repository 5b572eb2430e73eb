//! The command line.

mod environment;
mod etcd_hints;
mod help;
mod leading_flags;
mod local_url;
pub(crate) mod parsing;
mod prefix;

use clap::{Parser, Subcommand};

use crate::commands::add::AddArgs;
use crate::commands::backup::BackupArgs;
use crate::commands::bench::flags::BenchArgs;
use crate::commands::certs::flags::CertsArgs;
use crate::commands::check::CheckArgs;
use crate::commands::compare::CompareArgs;
use crate::commands::config::flags::ConfigArgs;
use crate::commands::delete::DeleteArgs;
use crate::commands::demote::DemoteArgs;
use crate::commands::dev::DevArgs;
use crate::commands::down::DownArgs;
use crate::commands::drill::flags::DrillArgs;
use crate::commands::du::DuArgs;
use crate::commands::events::EventsArgs;
use crate::commands::export::flags::ExportArgs;
use crate::commands::follow::FollowArgs;
use crate::commands::get::GetArgs;
use crate::commands::health::HealthArgs;
use crate::commands::import::flags::ImportArgs;
use crate::commands::init::InitArgs;
use crate::commands::jaeger::JaegerArgs;
use crate::commands::lease::flags::LeaseArgs;
use crate::commands::list::ListArgs;
use crate::commands::lock::flags::LockArgs;
use crate::commands::man::CompletionsArgs;
use crate::commands::members::MembersArgs;
use crate::commands::node::flags::{ForemanArgs, NodeArgs};
use crate::commands::nodes::flags::NodesArgs;
use crate::commands::promote::PromoteArgs;
use crate::commands::put::PutArgs;
use crate::commands::read_only::ReadOnlyArgs;
use crate::commands::recover::RecoverArgs;
use crate::commands::restore::RestoreArgs;
use crate::commands::services::GatewayArgs;
use crate::commands::shards::ShardsArgs;
use crate::commands::shell::ShellArgs;
use crate::commands::slow::SlowArgs;
use crate::commands::top::TopArgs;
use crate::commands::transaction::TransactionArgs;
use crate::commands::up::flags::UpArgs;
use crate::commands::users::flags::UsersArgs;
use crate::commands::watch::WatchArgs;
use crate::flags::{AskArgs, ServiceArgs};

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
    /// Makes a standby the primary, or takes over from a followed etcd
    Promote(PromoteArgs),
    /// Makes a primary that was replaced by force discard its last commits and follow
    Demote(DemoteArgs),
    /// Makes the cluster refuse writes, or accept them again
    ReadOnly(ReadOnlyArgs),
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
    /// Names the differences from a running etcd; exits with 4 if there are any
    Compare(CompareArgs),
    /// Copies a running etcd and forwards its clients' calls, until `plinth promote`
    Follow(FollowArgs),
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

#[cfg(test)]
mod tests;
