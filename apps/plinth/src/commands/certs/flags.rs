//! The flags of `plinth certs`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use plinth_tls::{ClientFiles, MAX_DAYS};
use plinth_types::NodeId;

use crate::flags::{AskArgs, ConfirmArgs, durations};

/// The flags of `plinth certs`.
#[derive(Args, Clone, Debug)]
pub struct CertsArgs {
    /// The directory of `plinth init` or `plinth up`, or the tls directory in it; by default plinth-data or data
    #[arg(long, global = true, value_name = "DIR", env = "PLINTH_DATA_DIR")]
    pub dir: Option<PathBuf>,
    /// The action.
    #[command(subcommand)]
    pub action: CertsAction,
}

/// The actions of `plinth certs`.
#[derive(Clone, Debug, Subcommand)]
pub enum CertsAction {
    /// Issues a certificate for a new node or client, in DIR/tls/NAME
    Issue {
        /// The node or client, such as node-4 or prometheus
        name: NodeId,
        /// Issue a client certificate, which can scrape metrics but cannot act as a node
        #[arg(long, conflicts_with = "names")]
        client: bool,
        /// The contents and the signing key.
        #[command(flatten)]
        signing: SigningArgs,
    },
    /// Replaces certificates and their keys, keeping their names
    Renew {
        /// The nodes and clients to renew; by default all
        #[arg(value_name = "NAME")]
        holders: Vec<NodeId>,
        /// The contents and the signing key.
        #[command(flatten)]
        signing: SigningArgs,
    },
    /// Lists and validates certificates; exits with 1 if one is unusable. --dir may also be a node's --tls-dir
    Show {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Checks certificates of etcd's clients as a gateway would; exits with 1 if one is refused. Without
    /// --etcd-client-ca, it uses the cluster's authorities and revoked certificates
    Check {
        /// Files in PEM, each with a client's certificate and any intermediates that the client sends
        #[arg(value_name = "FILE", required = true)]
        certificates: Vec<PathBuf>,
        /// The authorities and the revoked certificates.
        #[command(flatten)]
        files: ClientFileArgs,
        /// As for every command that asks a cluster.
        #[command(flatten)]
        ask: AskArgs,
    },
    /// Shows or changes the cluster's authorities and revoked certificates for etcd's clients
    Clients {
        /// As for every command that asks a cluster.
        #[command(flatten)]
        ask: AskArgs,
        /// What to do; by default show them
        #[command(subcommand)]
        action: Option<ClientsAction>,
    },
}

/// The changes of `plinth certs clients`.
#[derive(Clone, Debug, Subcommand)]
pub enum ClientsAction {
    /// Replaces the authorities, the revoked certificates, or both. Clients then need a certificate or a token, at every
    /// gateway
    Set {
        /// The new settings.
        #[command(flatten)]
        files: ClientFileArgs,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Ends the need for certificates, so that a password is enough
    Remove {
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// The files that decide about the certificates of etcd's clients.
#[derive(Args, Clone, Debug)]
pub struct ClientFileArgs {
    /// File with the trusted authorities, in PEM
    #[arg(long, value_name = "FILE")]
    pub etcd_client_ca: Option<PathBuf>,
    /// File with the revoked certificates, as a revocation list in PEM or DER
    #[arg(long, value_name = "FILE")]
    pub etcd_client_crl: Option<PathBuf>,
}

impl ClientFileArgs {
    pub(crate) fn files(&self) -> ClientFiles {
        ClientFiles {
            authorities: self.etcd_client_ca.clone(),
            revoked: self.etcd_client_crl.clone(),
        }
    }
}

/// The flags that `issue` and `renew` share.
#[derive(Args, Clone, Debug)]
pub struct SigningArgs {
    /// Additional host names and IP addresses at which clients reach the node, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub names: Vec<String>,
    /// Days until the certificate expires. The default is the maximum: Apple's systems refuse more than 825 days
    #[arg(long, default_value_t = MAX_DAYS, value_parser = durations::certificate_days)]
    pub days: u32,
    /// The authority's private key, if it is not DIR/tls/ca-key.pem
    #[arg(long, value_name = "FILE")]
    pub ca_key: Option<PathBuf>,
}
