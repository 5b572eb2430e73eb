//! The flags of `plinth up`.

use std::path::PathBuf;

use clap::Args;

use crate::flags::{FromArgs, StartArgs};

/// The flags of `plinth up`.
#[derive(Args, Clone, Debug)]
pub struct UpArgs {
    /// The flags shared with `plinth dev`.
    #[command(flatten)]
    pub start: StartArgs,
    /// Data directory of the cluster
    #[arg(long, value_name = "DIR", default_value = "plinth-data", env = "PLINTH_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Return when the cluster is ready; `plinth down` stops it
    #[arg(long)]
    pub detach: bool,
    /// Port of the trace store; defaults to 16686 or the next free port
    #[arg(long, value_name = "PORT", conflicts_with = "otlp", value_parser = clap::value_parser!(u16).range(1..))]
    pub jaeger_port: Option<u16>,
    /// Do not run a trace store
    #[arg(long, conflicts_with_all = ["otlp", "jaeger_port"])]
    pub no_jaeger: bool,
    /// Use TLS between all processes and to the gateways, with certificates created in DIR/tls. TLS stays enabled
    /// as long as that directory exists
    #[arg(long)]
    pub tls: bool,
    /// File with the authorities of etcd clients' certificates, whose common names are users. Clients then need a
    /// certificate or a token. Needs TLS and --etcd-port
    #[arg(long, value_name = "FILE")]
    pub etcd_client_ca: Option<PathBuf>,
    /// File with the revoked certificates of etcd clients, as a revocation list in PEM or DER. Needs TLS and --etcd-port
    #[arg(long, value_name = "FILE")]
    pub etcd_client_crl: Option<PathBuf>,
    /// Turn etcd's API off, and forget the --etcd-* flags, which otherwise stay in effect at later starts
    #[arg(long, conflicts_with_all = ["etcd_client_ca", "etcd_client_crl"])]
    pub no_etcd: bool,
    /// Run one process per node instead of one per service, as `plinth node` does in production
    #[arg(long)]
    pub one_process: bool,
    /// Set by `--detach` for the process that stays
    #[arg(long, hide = true)]
    pub background: bool,
    /// The backup to restore or follow.
    #[command(flatten)]
    pub from: FromArgs,
}
