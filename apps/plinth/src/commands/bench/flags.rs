//! The flags of `plinth bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use plinth_types::ClusterId;

use crate::flags::durations::precise;
use crate::flags::{CONNECTION, GATEWAY, size};

/// The flags of `plinth bench`.
#[derive(Args, Clone, Debug)]
pub struct BenchArgs {
    /// Servers, separated by commas; connections are distributed round-robin
    #[arg(
        long,
        value_name = "URLS",
        value_delimiter = ',',
        default_value = GATEWAY,
        env = "PLINTH_URL", help_heading = CONNECTION
    )]
    pub url: Vec<String>,
    /// Id of the intended cluster, for Plinth's targets. Any other cluster refuses the load
    #[arg(long, value_name = "ID", env = "PLINTH_CLUSTER_ID", help_heading = CONNECTION)]
    pub cluster_id: Option<ClusterId>,
    /// PEM file with certificate authorities, which makes host:port mean HTTPS. The load then needs --tls-dir too
    #[arg(long, value_name = "FILE", env = "PLINTH_CA", help_heading = CONNECTION)]
    pub ca: Option<PathBuf>,
    /// Directory with a node's certificate, for gateways that use TLS; found automatically for a local cluster
    #[arg(long, value_name = "DIR", env = "PLINTH_TLS_DIR", help_heading = CONNECTION)]
    pub tls_dir: Option<PathBuf>,
    /// File with a user's token
    #[arg(long, value_name = "FILE", env = "PLINTH_TOKEN_FILE", help_heading = CONNECTION)]
    pub token_file: Option<PathBuf>,
    /// File with the administrator's token, for `--target plinth`; found automatically for a local cluster
    #[arg(long, value_name = "FILE", env = "PLINTH_ADMIN_TOKEN_FILE", help_heading = CONNECTION)]
    pub admin_token_file: Option<PathBuf>,
    /// File with the cluster secret, for `--target rust-client`; found automatically for a local cluster
    #[arg(long, value_name = "FILE", env = "PLINTH_SECRET_FILE", help_heading = CONNECTION)]
    pub secret_file: Option<PathBuf>,
    /// The kind of server
    #[arg(long, value_enum, default_value_t)]
    pub target: BenchTarget,
    /// Number of connections, each with one request in flight
    #[arg(long, default_value_t = 64)]
    pub connections: usize,
    /// How long to measure
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = precise)]
    pub duration: Duration,
    /// How long to send before measuring
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = precise)]
    pub warm_up: Duration,
    /// Open loop: send this many requests per second, and measure latency from the scheduled time. By default each
    /// connection sends as soon as it has a response
    #[arg(long, value_name = "PER_SECOND")]
    pub rate: Option<f64>,
    /// The share of linearizable reads of one key, in proportion to the other operations
    #[arg(long, value_name = "WEIGHT", default_value_t = 1)]
    pub get: u32,
    /// The share of writes of one key
    #[arg(long, value_name = "WEIGHT", default_value_t = 1)]
    pub put: u32,
    /// The share of transactions: write one key if it has the expected value
    #[arg(long, value_name = "WEIGHT", default_value_t = 0)]
    pub transaction: u32,
    /// The share of reads of 100 keys
    #[arg(long, value_name = "WEIGHT", default_value_t = 0)]
    pub range: u32,
    /// The share of transactions that read ten keys and write them
    #[arg(long, value_name = "WEIGHT", default_value_t = 0)]
    pub update: u32,
    /// Number of keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,
    /// Write even if there may be keys below bench/, such as those of an earlier run
    #[arg(long)]
    pub overwrite: bool,
    /// Write every key once before anything else, so that reads find them. A load that reads and writes does so by
    /// itself if Plinth has no keys below bench/
    #[arg(long)]
    pub fill: bool,
    /// Write every key once, report how long that took, and exit
    #[arg(long)]
    pub fill_only: bool,
    /// The order in which --fill and --fill-only write the keys
    #[arg(long, value_enum, value_name = "ORDER", default_value_t)]
    pub fill_order: FillOrder,
    /// The size of a value, such as 100 or 4KiB
    #[arg(long, value_name = "SIZE", default_value_t = 100, value_parser = size::size)]
    pub value_size: u64,
    /// Choose keys from a Zipf distribution with this exponent, such as 0.99, instead of uniformly
    #[arg(long, value_name = "EXPONENT")]
    pub zipf: Option<f64>,
    /// How long a request may take
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = precise)]
    pub timeout: Duration,
    /// Seed for the choice of operations, keys and values
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Processes of the servers on this machine, separated by commas, to measure their processor time
    #[arg(long, value_name = "PIDS", value_delimiter = ',')]
    pub server_pids: Vec<u32>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// What `plinth bench` loads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum BenchTarget {
    /// A Plinth gateway
    #[default]
    Plinth,
    /// Plinth through its Rust client, bypassing the gateway; each connection is a task of one client
    RustClient,
    /// ZooKeeper's client port
    Zookeeper,
    /// etcd's HTTP/JSON gateway, version 3
    Etcd,
    /// etcd's gRPC API, without TLS or authentication; the "connections" to one URL are streams of one connection
    EtcdGrpc,
}

/// The order in which keys are filled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum FillOrder {
    /// Ascending
    #[default]
    Sorted,
    /// Shuffled
    Random,
}
