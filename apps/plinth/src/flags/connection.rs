//! The flags that select a running cluster and the credentials for it.

use std::path::PathBuf;

use clap::Args;
use plinth_types::ClusterId;
use tokio::time::Instant;

/// The help's heading for the flags that select a cluster and the credentials for it.
pub(crate) const CONNECTION: &str = "Connection";
/// The help's heading for the flags that choose the form of results and errors.
const OUTPUT: &str = "Output";

/// The default of `--url`, unless a local cluster runs. It has no scheme, so that `--ca` selects HTTPS.
pub(crate) const GATEWAY: &str = "127.0.0.1:4000";

/// The flags of the commands that ask a cluster.
#[derive(Args, Clone, Debug, Default)]
pub struct AskArgs {
    /// Gateway or coordinator, as a URL or host:port. Several, separated by commas, are tried in order; found
    /// automatically for a local cluster
    #[arg(
        long,
        global = true,
        value_name = "URL",
        default_value = GATEWAY,
        env = "PLINTH_URL", help_heading = CONNECTION
    )]
    pub url: String,
    /// Id of the intended cluster, as `plinth status` shows it. Any other cluster refuses the command
    #[arg(long, global = true, value_name = "ID", env = "PLINTH_CLUSTER_ID", help_heading = CONNECTION)]
    pub cluster_id: Option<ClusterId>,
    /// PEM file with the trusted certificate authorities, which makes host:port mean HTTPS; found automatically for a
    /// local cluster
    #[arg(long, global = true, value_name = "FILE", env = "PLINTH_CA", help_heading = CONNECTION)]
    pub ca: Option<PathBuf>,
    /// File with a user's token
    #[arg(long, global = true, value_name = "FILE", env = "PLINTH_TOKEN_FILE", help_heading = CONNECTION)]
    pub token_file: Option<PathBuf>,
    /// File with the administrator's token, required for changes and for remote status queries; found automatically for a
    /// local cluster
    #[arg(long, global = true, value_name = "FILE", env = "PLINTH_ADMIN_TOKEN_FILE", help_heading = CONNECTION)]
    pub admin_token_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long, global = true, help_heading = OUTPUT)]
    pub json: bool,
    /// Not a flag: when requests and their retries are abandoned, for a command with a time limit of its own.
    #[arg(skip)]
    pub cutoff: Option<Instant>,
}
