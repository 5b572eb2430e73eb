//! The flags of `plinth lock`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use plinth_api::leases::Ttl;
use plinth_api::locks::LockTickets;

use crate::flags::KeyArgs;
use crate::flags::durations::{time_or_zero, ttl};

/// The flags of `plinth lock`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "\
The command gets PLINTH_LOCK_KEY, PLINTH_LOCK_OWNER (the key's value) and PLINTH_LOCK_TOKEN (a fencing token).

The lock also excludes `etcdctl lock KEY`.
`plinth lease list --lock KEY` shows the holder and the waiters.

The exit status is the command's, or 75 if --timeout has passed, or 76 if the lock was lost.")]
pub struct LockArgs {
    /// Which cluster to ask, and how to parse the key
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key that exists while the lock is held
    pub key: OsString,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true)]
    pub command: Vec<OsString>,
    /// How long the lock outlasts a holder that has died or lost contact
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = ttl)]
    pub ttl: Ttl,
    /// How long to wait for the lock, such as 30s; 0 tries once. By default there is no limit
    #[arg(long, value_name = "TIME", value_parser = time_or_zero)]
    pub timeout: Option<Duration>,
    /// With 0, do not queue and do not exclude etcd's clients, so that KEY may be binary or a folder of other keys
    #[arg(long, value_name = "MODE", env = "PLINTH_LOCK_TICKETS", default_value = "required", value_parser = tickets)]
    pub tickets: LockTickets,
    /// Internal: become the command, and die with the process that has this id and holds the lock
    #[arg(long, hide = true, value_name = "PID")]
    pub child_of: Option<i32>,
}

fn tickets(text: &str) -> Result<LockTickets, &'static str> {
    match text {
        "0" => Ok(LockTickets::Off),
        "required" => Ok(LockTickets::Required),
        _ => Err("expected 0 or required"),
    }
}
