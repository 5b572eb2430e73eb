//! The flags that the commands for starting clusters, nodes and services share.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use plinth_service::StateReads;
use plinth_tls::Plaintext;
use plinth_types::{NodeId, ServiceName, Zone};

use super::durations::{UNBOUNDED, seconds};
use super::gateway_limits::GatewayLimitArgs;

/// Where a service listens that is not told where: at any port, on loopback.
pub(crate) const ANYWHERE: &str = "127.0.0.1:0";

/// How logs are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Readable text
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

/// A base URL that traces can be sent to.
fn otlp_url(text: &str) -> Result<String, String> {
    match text.parse::<http::Uri>() {
        Ok(uri) if matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some() => {
            Ok(text.to_owned())
        }
        _ => Err("expected a URL such as http://host:4318".to_owned()),
    }
}

/// Where traces and logs go.
#[derive(Args, Clone, Debug)]
pub struct TelemetryArgs {
    /// Base URL of an OTLP receiver over HTTP, such as http://127.0.0.1:4318
    #[arg(long, value_name = "URL", env = "PLINTH_OTLP", value_parser = otlp_url)]
    pub otlp: Option<String>,
    /// Base URL of the Jaeger UI that responses and the console link to; defaults to --otlp if that has port 16686
    #[arg(long, value_name = "URL", env = "PLINTH_TRACE_UI", value_parser = otlp_url)]
    pub trace_ui: Option<String>,
    /// Format of the log on standard error
    #[arg(long, value_enum, default_value_t, env = "PLINTH_LOG_FORMAT")]
    pub log_format: LogFormat,
    /// Log level, or directives such as info,plinth_log=debug
    #[arg(long, value_name = "FILTER", default_value = "info", env = "PLINTH_LOG")]
    pub log: String,
}

impl TelemetryArgs {
    /// Returns the base URL for links to traces. A receiver shows nothing, unless it is `plinth jaeger` on the UI's port.
    pub(crate) fn trace_ui(&self) -> Option<String> {
        let is_ui = |otlp: &String| otlp.trim_end_matches('/').ends_with(":16686");
        self.trace_ui.clone().or_else(|| self.otlp.clone().filter(is_ui))
    }

    /// Returns these settings for a cluster that sends its traces to the built-in store at `url`, if there is one.
    pub(crate) fn with_store(&self, url: Option<String>) -> TelemetryArgs {
        TelemetryArgs {
            otlp: self.otlp.clone().or_else(|| url.clone()),
            trace_ui: self.trace_ui.clone().or(url),
            ..self.clone()
        }
    }
}

/// The memory and processors that a node uses.
#[derive(Args, Clone, Copy, Debug)]
pub struct ResourceArgs {
    /// Memory for each node's caches, queues and buffers, such as 4GiB; defaults to half of the machine's memory or three
    /// quarters of the cgroup's limit, whichever is less, divided among the nodes that this command starts
    #[arg(long, value_name = "SIZE", env = "PLINTH_MEMORY", value_parser = super::size::memory)]
    pub memory: Option<u64>,
    /// Threads that a node's gateway and its storage may each use under load; defaults to half of the node's share of the
    /// processors, at most 8
    #[arg(long, value_name = "COUNT", env = "PLINTH_THREADS", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub threads: Option<u16>,
}

/// The files that say which cluster this is, and prove that one belongs to it.
#[derive(Args, Clone, Debug)]
pub struct ClusterArgs {
    /// Cluster file, which contains the cluster's id, coordinators and initial nodes
    #[arg(long, value_name = "FILE", env = "PLINTH_CLUSTER_FILE", required = true)]
    pub cluster_file: Option<PathBuf>,
    /// File with the cluster secret, which services use to authenticate each other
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
    /// Whether to allow plaintext connections when a certificate is configured
    #[arg(long, value_enum, default_value_t, value_name = "WHAT", env = "PLINTH_PLAINTEXT")]
    pub plaintext: PlaintextArg,
    /// Allow listening on a non-loopback address without a secret or TLS
    #[arg(long)]
    pub insecure: bool,
    /// Who may read the cluster's state (status, configuration, layout) without the administrator's token
    #[arg(long, value_enum, default_value_t, value_name = "WHO", env = "PLINTH_STATE_READS")]
    pub state_reads: StateReadsArg,
}

/// The values of `--plaintext`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum PlaintextArg {
    /// Require TLS on all connections
    #[default]
    Refused,
    /// Accept plaintext clients, such as users on the same machine
    Accepted,
    /// Accept plaintext clients and use plaintext to peers without TLS, while migrating to TLS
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
    /// Any client, if the service listens only on loopback
    #[default]
    Loopback,
    /// Any client
    Anyone,
    /// Only the administrator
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
    /// Name of the node; with --join, it defaults to the first label of the host name
    #[arg(long, env = "PLINTH_NODE", required = true)]
    pub node: Option<NodeId>,
    /// Failure zone of the node, such as its rack; dots become hyphens; defaults to the node's name
    #[arg(long, env = "PLINTH_ZONE")]
    pub zone: Option<Zone>,
    /// Name of the service, such as storage-2
    #[arg(long, conflicts_with = "number")]
    pub name: Option<ServiceName>,
    /// Number that distinguishes services of the same kind on this node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub number: u32,
    /// Address to listen on, as host:port; port 0 selects a free port. With --join, a host is enough, and the default is
    /// 0.0.0.0:4500
    #[arg(long, value_name = "ADDRESS", default_value = ANYWHERE, env = "PLINTH_BIND")]
    pub bind: String,
    /// Ports from which to select a free one, such as 4501-4599, which is the default with --join; otherwise any port
    #[arg(long, value_name = "FIRST-LAST", env = "PLINTH_WORKER_PORTS", value_parser = port_range)]
    pub worker_ports: Option<RangeInclusive<u16>>,
    /// Address that other services connect to, as host or host:port; defaults to --bind, or with --join to the machine's
    /// IP address
    #[arg(long, value_name = "ADDRESS", env = "PLINTH_ADVERTISE")]
    pub advertise: Option<String>,
    /// Data directory, for a service that stores data
    #[arg(long, value_name = "DIR", env = "PLINTH_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Address of the node's foreman, with which the service registers
    #[arg(long, value_name = "URL", env = "PLINTH_FOREMAN")]
    pub foreman: Option<String>,
    /// Call other services only by HTTP and JSON, without binary links
    #[arg(long, env = "PLINTH_NO_LINKS", value_parser = clap::builder::BoolishValueParser::new())]
    pub no_links: bool,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Memory and threads.
    #[command(flatten)]
    pub resources: ResourceArgs,
    /// Traces and logs.
    #[command(flatten)]
    pub telemetry: TelemetryArgs,
}

fn port_range(text: &str) -> Result<RangeInclusive<u16>, &'static str> {
    let bounds = text.split_once('-').map(|(first, last)| (first.parse(), last.parse()));
    match bounds {
        Some((Ok(first), Ok(last))) if 0 < first && first <= last => Ok(first..=last),
        _ => Err("expected a range of ports such as 4501-4599"),
    }
}

/// The flags of a gateway's port for etcd's API.
#[derive(Args, Clone, Debug, Default)]
pub struct EtcdArgs {
    /// Serve etcd's v3 API at this host:port, such as 0.0.0.0:2379; off by default. With --join, :2379 uses the
    /// host of --bind
    #[arg(long, value_name = "ADDRESS", env = "PLINTH_ETCD_BIND")]
    pub etcd_bind: Option<String>,
    /// Address that the member list gives to etcd clients, as host, host:port or URL; defaults to --etcd-bind, with
    /// the host of --advertise in place of 0.0.0.0
    #[arg(long, value_name = "ADDRESS", env = "PLINTH_ETCD_ADVERTISE")]
    pub etcd_advertise: Option<String>,
    /// File with the authorities of etcd clients' certificates, whose common names are users. Clients then need a
    /// certificate or a token, at every gateway. The cluster's own authority is refused
    #[arg(long, value_name = "FILE", env = "PLINTH_ETCD_CLIENT_CA")]
    pub etcd_client_ca: Option<PathBuf>,
    /// File with the revoked certificates of etcd clients, as a revocation list in PEM or DER. Every gateway then refuses
    /// them
    #[arg(long, value_name = "FILE", env = "PLINTH_ETCD_CLIENT_CRL")]
    pub etcd_client_crl: Option<PathBuf>,
}

impl EtcdArgs {
    /// Returns the address to listen on. An empty one leaves the port off.
    pub(crate) fn bind(&self) -> Option<&str> {
        self.etcd_bind.as_deref().filter(|bind| !bind.is_empty())
    }
}

/// The flags that `plinth up` and `plinth dev` share.
#[derive(Args, Clone, Debug)]
pub struct StartArgs {
    /// Number of nodes; defaults to 3 for a new cluster
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub nodes: Option<u32>,
    /// Port of the first gateway; defaults to 4000 or the next free port
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub gateway_port: Option<u16>,
    /// Serve etcd's v3 API at this port of the first gateway, such as 2379, and at the next free ports of the others
    #[arg(long, value_name = "PORT", env = "PLINTH_ETCD_PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub etcd_port: Option<u16>,
    /// Users of a new cluster, in the format of `plinth users apply`; ignored at later starts
    #[arg(long, value_name = "FILE")]
    pub users_file: Option<PathBuf>,
    /// Print one line of JSON when the cluster is ready
    #[arg(long)]
    pub json: bool,
    /// How long to wait for the cluster to become ready
    #[arg(long, value_name = "TIME", default_value_t = 120, value_parser = seconds(0..=UNBOUNDED))]
    pub ready_timeout: u64,
    /// Memory and threads.
    #[command(flatten)]
    pub resources: ResourceArgs,
    /// The limits of gateways.
    #[command(flatten)]
    pub limits: GatewayLimitArgs,
    /// Traces and logs. Without --otlp, a trace store is started too.
    #[command(flatten)]
    pub telemetry: TelemetryArgs,
}
