//! The command line.

mod bench;
mod certs;
mod check;
mod configuration;
mod connection;
mod drill;
mod keys;
mod launch;
mod size;
mod users;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use plinth_types::NodeId;

use crate::files::cluster_file::CoordinatorEntry;

pub use bench::{BenchArgs, BenchTarget, FillOrder};
pub use certs::{CertsAction, CertsArgs, SigningArgs};
pub use check::CheckArgs;
pub use configuration::{
    ConfigAction, ConfigArgs, MembersAction, MembersArgs, NodesAction, NodesArgs, OrderArgs,
    RaiseArgs, SetArgs,
};
pub(crate) use connection::GATEWAY;
pub use connection::{AskArgs, HealthArgs};
pub use drill::{DrillAction, DrillArgs, FaultArgs, FreezeArgs};
pub use keys::{
    AddArgs, DeleteArgs, GetArgs, KeyArgs, ListArgs, PutArgs, TransactionArgs, WatchArgs,
};
pub(crate) use launch::ANYWHERE;
pub use launch::{
    ClusterArgs, DevArgs, DownArgs, ForemanArgs, JaegerArgs, LogFormat, NodeArgs, PlaintextArg,
    ResourceArgs, ServiceArgs, StateReadsArg, TelemetryArgs, UpArgs,
};
pub use users::{AddIssuerArgs, GrantArgs, IssuerAction, UserAction, UsersArgs};

/// A strictly serializable, transactional key-value cluster that keeps its own configuration.
#[derive(Debug, Parser)]
#[command(name = "plinth", version, propagate_version = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Starts a cluster on this machine, every service a process of its own
    Up(UpArgs),
    /// Stops the cluster that `plinth up` runs in a directory
    Down(DownArgs),
    /// Runs a whole cluster in this one process
    Dev(DevArgs),
    /// Runs one machine's share: a foreman, which starts what the machine needs
    Node(NodeArgs),
    /// Runs a coordinator
    Coordinator(ServiceArgs),
    /// Runs a director
    Director(ServiceArgs),
    /// Runs a foreman that starts only what directors ask for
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
    Gateway(ServiceArgs),
    /// Runs a trace store with the Jaeger UI, which takes OTLP over HTTP
    Jaeger(JaegerArgs),
    /// Makes the files that the services of a cluster share, unless they are there
    Init(InitArgs),
    /// Issues, renews and shows the TLS certificates of a cluster
    Certs(CertsArgs),
    /// Asks one service whether it can do its work; exits with 0 if so
    Health(HealthArgs),
    /// Shows the cluster in one look
    Status(AskArgs),
    /// Compares all replicas of the data; exits with 1 if one is damaged or unavailable
    Check(CheckArgs),
    /// Shows the cluster's configuration, or changes its parameters or its format level
    Config(ConfigArgs),
    /// Shows who does what
    Layout(AskArgs),
    /// Shows the cluster's nodes, or has one drained or removed
    Nodes(NodesArgs),
    /// Shows the coordinators, or lets one into their group or takes one out
    Members(MembersArgs),
    /// Decides what the cluster can't: how it goes on where data or configuration may be lost by it
    Recover(RecoverArgs),
    /// Shows who may use the cluster, or adds, changes and removes users
    Users(UsersArgs),
    /// Loads a cluster and measures how it does
    Bench(BenchArgs),
    /// Writes a key
    Put(PutArgs),
    /// Prints the value of a key; exits with 1 where it has none
    Get(GetArgs),
    /// Removes a key, or all that begin with a prefix
    Delete(DeleteArgs),
    /// Prints the keys that begin with a prefix, and their values
    List(ListArgs),
    /// Prints the value of a key, and every later one
    Watch(WatchArgs),
    /// Adds to a counter, and prints the sum
    Add(AddArgs),
    /// Commits a transaction that is described in JSON, as POST /v1/transactions takes it
    Transaction(TransactionArgs),
    /// Reads and writes keys line by line, in transactions that stay open, as fdbcli does
    Shell(ShellArgs),
    /// Prints a script that completes commands and flags in a shell
    Completions(CompletionsArgs),
    /// Prints the manual page
    Man,
    /// Prints the versions of Plinth and of the RocksDB that it contains
    Version,
    /// Has a process or a node of a cluster on this machine fail, and measures how long commits wait
    Drill(DrillArgs),
}

/// The flags of `plinth init`.
#[derive(Args, Clone, Debug)]
pub struct InitArgs {
    /// Where the files are made: cluster.json, secret, admin-token
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// The coordinators, separated by commas, each as coordinator-1@node-1=http://host:port
    #[arg(long, required = true, value_delimiter = ',', value_name = "COORDINATORS")]
    pub coordinators: Vec<CoordinatorEntry>,
    /// The nodes that must all be heard before the cluster may be taken for a new one, separated by
    /// commas
    #[arg(long, required = true, value_delimiter = ',', value_name = "NODES")]
    pub nodes: Vec<NodeId>,
    /// Also make a certificate authority in DIR/tls, and a certificate for each node in DIR/tls/NODE
    #[arg(long)]
    pub tls: bool,
    /// Names and addresses under which people reach the nodes, separated by commas, for the certificates
    #[arg(long, value_delimiter = ',', value_name = "NAMES", requires = "tls")]
    pub tls_names: Vec<String>,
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
    /// For which shell
    pub shell: clap_complete::Shell,
}

/// The flags of `plinth recover`.
#[derive(Args, Clone, Debug)]
pub struct RecoverArgs {
    /// Which cluster to ask, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Only show what would be done, and what may be lost by it, as without --plan
    #[arg(long)]
    pub dry_run: bool,
    /// Do it, if this is still the plan that was shown
    #[arg(long, value_name = "ID", conflicts_with = "dry_run")]
    pub plan: Option<String>,
}

#[cfg(test)]
mod tests;
