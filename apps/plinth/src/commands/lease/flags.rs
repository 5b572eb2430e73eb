//! The flags of `plinth lease`.

use std::ffi::OsString;

use clap::{Args, Subcommand, value_parser};
use plinth_api::leases::{LeaseId, Ttl};

use crate::flags::durations::ttl;
use crate::flags::keys::{lease_id, non_empty};
use crate::flags::{AskArgs, ConfirmArgs};

/// The flags of `plinth lease`.
#[derive(Args, Clone, Debug)]
pub struct LeaseArgs {
    /// Which cluster to ask, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// What to do
    #[command(subcommand)]
    pub action: LeaseAction,
}

/// An operation on a lease.
#[derive(Clone, Debug, Subcommand)]
pub enum LeaseAction {
    /// Grants a lease and prints its id, for put --lease
    Grant {
        /// How long the lease lasts after its grant or a renewal, such as 30s or 5m; a bare number is in seconds
        #[arg(value_parser = ttl)]
        ttl: Ttl,
    },
    /// Restarts the TTL of a lease; exits with 3 if it has ended
    Renew {
        /// The lease's id
        #[arg(value_parser = lease_id)]
        lease: LeaseId,
        /// Keep renewing it until this command is stopped or the lease ends
        #[arg(long)]
        keep_alive: bool,
    },
    /// Ends a lease and deletes its keys
    Revoke {
        /// The lease's id
        #[arg(value_parser = lease_id)]
        lease: LeaseId,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Lists leases with their holders, locks and time left
    List(LeaseListArgs),
    /// Prints the TTL and the keys of a lease
    Show {
        /// The lease's id
        #[arg(value_parser = lease_id)]
        lease: LeaseId,
    },
}

/// The flags of `plinth lease list`.
#[derive(Args, Clone, Debug)]
pub struct LeaseListArgs {
    /// Only the holder of this lock or election, and then its waiters
    #[arg(long, value_name = "NAME", conflicts_with_all = ["prefix", "limit"])]
    pub lock: Option<OsString>,
    /// Only the leases of keys with this prefix
    #[arg(long, value_parser = non_empty())]
    pub prefix: Option<OsString>,
    /// Use the escapes \xNN, \n, \t and \\ in the name or prefix
    #[arg(long, short)]
    pub escaped: bool,
    /// Maximum number of leases
    #[arg(long, value_name = "COUNT", default_value_t = 100, value_parser = value_parser!(u32).range(1..=100_000))]
    pub limit: u32,
}
