//! The command line.

mod bench;
mod certs;
mod check;
mod configuration;
mod drill;
mod keys;
mod users;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use plinth_service::StateReads;
use plinth_tls::Plaintext;
use plinth_types::{NodeId, ServiceKind, ServiceName, Zone};

use crate::cluster_file::CoordinatorEntry;

pub use bench::{BenchArgs, BenchTarget, FillOrder};
pub use certs::{CertsAction, CertsArgs, SigningArgs};
pub use check::CheckArgs;
pub use configuration::{
    ConfigAction, ConfigArgs, MembersAction, MembersArgs, NodesAction, NodesArgs, OrderArgs,
    RaiseArgs, SetArgs,
};
pub use drill::{DrillAction, DrillArgs, FaultArgs, FreezeArgs};
pub use keys::{
    AddArgs, DeleteArgs, GetArgs, KeyArgs, ListArgs, PutArgs, TransactionArgs, WatchArgs,
};

pub use users::{AddIssuerArgs, GrantArgs, IssuerAction, UserAction, UsersArgs};

/// Where the commands ask that are not told where.
pub(crate) const GATEWAY: &str = "http://127.0.0.1:4000";
/// Where a service listens that is not told where: at any port, on loopback.
pub(crate) const ANYWHERE: &str = "127.0.0.1:0";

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

/// How logs are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people
    #[default]
    Text,
    /// One JSON object a line
    Json,
}

/// A base URL that traces can be sent to.
fn otlp_url(text: &str) -> Result<String, String> {
    match text.parse::<http::Uri>() {
        Ok(uri) if matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some() => {
            Ok(text.to_owned())
        }
        _ => Err("it must be a URL like http://host:4318".to_owned()),
    }
}

/// Where traces and logs go.
#[derive(Args, Clone, Debug)]
pub struct TelemetryArgs {
    /// Base URL of an OTLP receiver over HTTP, such as http://127.0.0.1:4318
    #[arg(long, value_name = "URL", env = "PLINTH_OTLP", value_parser = otlp_url)]
    pub otlp: Option<String>,
    /// How logs are written to standard error
    #[arg(long, value_enum, default_value_t, env = "PLINTH_LOG_FORMAT")]
    pub log_format: LogFormat,
    /// What is logged: a level, or directives such as info,plinth_log=debug
    #[arg(long, value_name = "FILTER", default_value = "info", env = "PLINTH_LOG")]
    pub log: String,
}

/// The files that say which cluster this is, and prove that one belongs to it.
#[derive(Args, Clone, Debug)]
pub struct ClusterArgs {
    /// The cluster file: the cluster's id, its coordinators, its first nodes
    #[arg(long, value_name = "FILE", env = "PLINTH_CLUSTER_FILE")]
    pub cluster_file: PathBuf,
    /// File with the cluster secret, by which services know each other
    #[arg(long, value_name = "FILE", env = "PLINTH_SECRET_FILE")]
    pub secret_file: Option<PathBuf>,
    /// File with the administrator's token
    #[arg(long, value_name = "FILE", env = "PLINTH_ADMIN_TOKEN_FILE")]
    pub admin_token_file: Option<PathBuf>,
    /// Directory with the node's certificate: ca.pem, cert.pem and key.pem, or cert-manager's ca.crt, tls.crt and
    /// tls.key. All connections then use mutual TLS
    #[arg(long, value_name = "DIR", env = "PLINTH_TLS_DIR")]
    pub tls_dir: Option<PathBuf>,
    /// Set by a foreman for its workers: the certificate files that it currently uses
    #[arg(long, hide = true)]
    pub tls_inherited: Option<PathBuf>,
    /// What is done without TLS where there is a certificate
    #[arg(long, value_enum, default_value_t, value_name = "WHAT", env = "PLINTH_PLAINTEXT")]
    pub plaintext: PlaintextArg,
    /// Allow an address other than loopback without a secret, and without TLS
    #[arg(long)]
    pub insecure: bool,
    /// Who may read the cluster's state (status, configuration, layout …) without the
    /// administrator's token: by default any caller on loopback
    #[arg(long, value_enum, default_value_t, value_name = "WHO", env = "PLINTH_STATE_READS")]
    pub state_reads: StateReadsArg,
}

/// The values of `--plaintext`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum PlaintextArg {
    /// Nothing
    #[default]
    Refused,
    /// Callers without it are served, such as users on the same machine
    Accepted,
    /// Callers without it are served, and services without it are called without it: for switching a
    /// cluster's nodes over
    Both,
}

impl From<PlaintextArg> for Plaintext {
    fn from(arg: PlaintextArg) -> Plaintext {
        match arg {
            PlaintextArg::Refused => Plaintext::Refused,
            PlaintextArg::Accepted => Plaintext::Accepted,
            PlaintextArg::Both => Plaintext::Both,
        }
    }
}

/// The values of `--state-reads`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum StateReadsArg {
    /// Any caller that reaches a service that listens on loopback
    #[default]
    Loopback,
    /// Any caller that reaches the service
    Anyone,
    /// The administrator alone
    Administrator,
}

impl From<StateReadsArg> for StateReads {
    fn from(arg: StateReadsArg) -> StateReads {
        match arg {
            StateReadsArg::Loopback => StateReads::Loopback,
            StateReadsArg::Anyone => StateReads::Anyone,
            StateReadsArg::Administrator => StateReads::Administrator,
        }
    }
}

/// The flags of every service.
#[derive(Args, Clone, Debug)]
pub struct ServiceArgs {
    /// The machine's name
    #[arg(long, env = "PLINTH_NODE")]
    pub node: NodeId,
    /// What the machine fails together with; by default itself
    #[arg(long, env = "PLINTH_ZONE")]
    pub zone: Option<Zone>,
    /// The service's name, such as storage-2
    #[arg(long, conflicts_with = "number")]
    pub name: Option<ServiceName>,
    /// The service's number among its kind on this node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub number: u32,
    /// Where to listen, host:port; port 0 takes a free one
    #[arg(long, value_name = "ADDRESS", default_value = ANYWHERE, env = "PLINTH_BIND")]
    pub bind: String,
    /// Where others reach it, host or host:port; by default where it listens
    #[arg(long, value_name = "ADDRESS", env = "PLINTH_ADVERTISE")]
    pub advertise: Option<String>,
    /// Its directory, for a service that keeps something
    #[arg(long, value_name = "DIR", env = "PLINTH_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// The node's foreman, to make oneself known to
    #[arg(long, value_name = "URL", env = "PLINTH_FOREMAN")]
    pub foreman: Option<String>,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Traces and logs.
    #[command(flatten)]
    pub telemetry: TelemetryArgs,
}

/// The flags of `plinth foreman`.
#[derive(Args, Clone, Debug)]
pub struct ForemanArgs {
    /// As for every service.
    #[command(flatten)]
    pub service: ServiceArgs,
    /// The kinds of worker it makes when a director asks, separated by commas; by default all that
    /// directors ask for. Leave out a kind whose workers something else starts: they announce
    /// themselves
    #[arg(long, value_delimiter = ',', value_name = "KINDS", value_parser = made_kind)]
    pub makes: Option<Vec<ServiceKind>>,
}

fn made_kind(text: &str) -> Result<ServiceKind, String> {
    let kinds = plinth_foreman::Config::KINDS;
    let kind = text.parse().ok().filter(|kind| kinds.contains(kind));
    kind.ok_or_else(|| {
        let names = kinds.map(ServiceKind::as_str).join(", ");
        format!("directors ask for no such workers; name some of {names}")
    })
}

/// The flags of `plinth node`.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// As for the foreman.
    #[command(flatten)]
    pub foreman: ForemanArgs,
    /// Workers that always run here, separated by commas. By default a coordinator where the
    /// cluster file names one, a director and a gateway
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub statics: Option<Vec<ServiceName>>,
    /// Run a coordinator here that the cluster file does not name, or that answers elsewhere now: it
    /// listens there, host:port, and others reach it there. A new one waits for `plinth members add`
    #[arg(long, value_name = "ADDRESS", env = "PLINTH_COORDINATOR")]
    pub coordinator: Option<String>,
    /// Where the node's gateway listens
    #[arg(long, value_name = "ADDRESS", env = "PLINTH_GATEWAY_BIND", default_value = ANYWHERE)]
    pub gateway_bind: String,
    /// Run the node's services as tasks of this process, not as processes of their own: they need less
    /// memory, a lone request is answered sooner, and they end together when it is killed
    #[arg(long, env = "PLINTH_ONE_PROCESS")]
    pub one_process: bool,
    /// Stop everything when standard input, a pipe, is closed
    #[arg(long)]
    pub parent_pipe: bool,
    /// How long to wait for a directory that an ending process still has, in seconds
    #[arg(long, default_value_t = 0, value_name = "SECONDS")]
    pub lock_patience: u64,
}

/// The flags of `plinth up`.
#[derive(Args, Clone, Debug)]
pub struct UpArgs {
    /// How many nodes; by default 3, or as many as the directory has
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub nodes: Option<u32>,
    /// Where everything is kept
    #[arg(long, value_name = "DIR", default_value = "plinth-data", env = "PLINTH_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Print one line of JSON when the cluster is ready
    #[arg(long)]
    pub json: bool,
    /// Return when the cluster is ready; `plinth down` stops it
    #[arg(long)]
    pub detach: bool,
    /// The first gateway's port; by default 4000, or the next free one
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub gateway_port: Option<u16>,
    /// The trace store's port; by default 16686, or the next free one
    #[arg(long, value_name = "PORT", conflicts_with = "otlp", value_parser = clap::value_parser!(u16).range(1..))]
    pub jaeger_port: Option<u16>,
    /// Run no trace store
    #[arg(long, conflicts_with_all = ["otlp", "jaeger_port"])]
    pub no_jaeger: bool,
    /// Use TLS between all processes and to the gateways, with certificates that are made in DIR/tls. Once that is
    /// there, the cluster always does
    #[arg(long)]
    pub tls: bool,
    /// Run one process a node, not one a service: less memory, and a lone request is answered sooner
    #[arg(long)]
    pub one_process: bool,
    /// How long the cluster may take to become ready, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    pub ready_timeout: u64,
    /// Traces and logs. Without --otlp a trace store runs beside.
    #[command(flatten)]
    pub telemetry: TelemetryArgs,
    /// Set by `--detach` for the process that stays
    #[arg(long, hide = true)]
    pub background: bool,
}

/// The flags of `plinth down`.
#[derive(Args, Clone, Debug)]
pub struct DownArgs {
    /// The directory of the cluster; by default plinth-data, or data where a cluster is there
    #[arg(long, value_name = "DIR", env = "PLINTH_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
}

/// The flags of `plinth dev`.
#[derive(Args, Clone, Debug)]
pub struct DevArgs {
    /// How many nodes; by default 3, or as many as the directory has
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub nodes: Option<u32>,
    /// Where everything is kept
    #[arg(long, value_name = "DIR", default_value = "plinth-dev", env = "PLINTH_DATA_DIR")]
    pub data_dir: PathBuf,
    /// The first gateway's port; by default 4000, or the next free one
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub gateway_port: Option<u16>,
    /// Print one line of JSON when the cluster is ready
    #[arg(long)]
    pub json: bool,
    /// How long the cluster may take to become ready, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    pub ready_timeout: u64,
    /// Traces and logs. Without --otlp a trace store runs beside.
    #[command(flatten)]
    pub telemetry: TelemetryArgs,
}

/// The flags of `plinth jaeger`.
#[derive(Args, Clone, Debug)]
pub struct JaegerArgs {
    /// Where to listen, host:port; it lets everybody in
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:16686")]
    pub bind: String,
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

/// The flags of `plinth health`.
#[derive(Args, Clone, Debug)]
pub struct HealthArgs {
    /// The service
    #[arg(long, value_name = "URL", default_value = GATEWAY, env = "PLINTH_URL")]
    pub url: String,
    /// File with the authorities that are trusted, in PEM
    #[arg(long, value_name = "FILE", env = "PLINTH_CA")]
    pub ca: Option<PathBuf>,
    /// Directory with a node's certificate, by which services are asked that talk to services alone
    #[arg(long, value_name = "DIR", env = "PLINTH_TLS_DIR")]
    pub tls_dir: Option<PathBuf>,
    /// How long it may take to answer, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=60))]
    pub timeout: u64,
}

/// The flags of the commands that ask a cluster.
#[derive(Args, Clone, Debug, Default)]
pub struct AskArgs {
    /// A gateway or coordinator, as http://host:port or host:port, or several separated by commas: the next is
    /// asked where one does not answer
    #[arg(
        long,
        global = true,
        value_name = "URL",
        default_value = GATEWAY,
        env = "PLINTH_URL"
    )]
    pub url: String,
    /// File with the authorities that are trusted for https, in PEM. For the cluster of plinth-data or data on this
    /// machine it is found there
    #[arg(long, global = true, value_name = "FILE", env = "PLINTH_CA")]
    pub ca: Option<PathBuf>,
    /// File with a user's token
    #[arg(long, global = true, value_name = "FILE", env = "PLINTH_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// File with the administrator's token, which changes need, and reading away from loopback. For the cluster of
    /// plinth-data or data on this machine it is found there
    #[arg(long, global = true, value_name = "FILE", env = "PLINTH_ADMIN_TOKEN_FILE")]
    pub admin_token_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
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
