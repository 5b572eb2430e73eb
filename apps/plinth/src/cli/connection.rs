//! The flags that select a running cluster and the credentials for it.

use std::path::PathBuf;

use clap::Args;

/// Where the commands ask that are not told where.
pub(crate) const GATEWAY: &str = "http://127.0.0.1:4000";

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
