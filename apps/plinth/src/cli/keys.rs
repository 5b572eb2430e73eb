//! The flags of the commands that read and write keys.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use plinth_api::leases::Ttl;

use super::connection::AskArgs;

/// The flags that all of them have.
#[derive(Args, Clone, Debug)]
pub struct KeyArgs {
    /// Which cluster to ask, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Take and print \xNN for a byte that is no text, \n, \t and \\, as fdbcli does
    #[arg(long, short)]
    pub escaped: bool,
}

/// The flags of `plinth put`.
#[derive(Args, Clone, Debug)]
pub struct PutArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key
    pub key: OsString,
    /// Its new value; - reads standard input
    #[arg(allow_hyphen_values = true, required_unless_present = "file", conflicts_with = "file")]
    pub value: Option<OsString>,
    /// Take the value from a file, as it is
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// The key goes after this time, such as 30s, unless it is written again before
    #[arg(long, value_name = "TIME")]
    pub ttl: Option<Ttl>,
}

/// The flags of `plinth get`.
#[derive(Args, Clone, Debug)]
pub struct GetArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key
    pub key: OsString,
    /// Print a counter's value as a number
    #[arg(long, conflicts_with = "escaped")]
    pub number: bool,
}

/// The flags of `plinth delete`.
#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key, or with --prefix what keys begin with
    pub key: OsString,
    /// Remove every key that begins so
    #[arg(long)]
    pub prefix: bool,
    /// Only print how many keys --prefix would remove
    #[arg(long, requires = "prefix")]
    pub dry_run: bool,
}

/// The flags of `plinth list`.
#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// What the keys begin with; by default all are listed
    #[arg(default_value = "")]
    pub prefix: OsString,
    /// Print so many keys at most
    #[arg(long, value_name = "KEYS")]
    pub limit: Option<u64>,
    /// Print no values
    #[arg(long)]
    pub keys_only: bool,
    /// Begin with the last key
    #[arg(long)]
    pub reverse: bool,
}

/// The flags of `plinth watch`.
#[derive(Args, Clone, Debug)]
pub struct WatchArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key, or with --prefix what keys begin with
    pub key: OsString,
    /// Print every change of all keys that begin so, from now on
    #[arg(long)]
    pub prefix: bool,
    /// End after so many values, the present one included; by default at Ctrl-C. With 1 it waits until there is one
    #[arg(long, value_name = "VALUES", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
}

/// The flags of `plinth add`.
#[derive(Args, Clone, Debug)]
pub struct AddArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The counter's key; its value is a number of eight bytes, little-endian
    pub key: OsString,
    /// What is added; a negative number subtracts
    #[arg(allow_negative_numbers = true)]
    pub number: i64,
}

/// The flags of `plinth transaction`.
#[derive(Args, Clone, Debug)]
pub struct TransactionArgs {
    /// Which cluster to ask
    #[command(flatten)]
    pub ask: AskArgs,
    /// File with the transaction; - reads standard input
    pub file: PathBuf,
}
