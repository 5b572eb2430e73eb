//! The flags of the commands that read and write keys.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::Version;

use super::confirmation::ConfirmArgs;
use super::connection::AskArgs;
use crate::cli::prefix::non_empty;

/// The flags that all of them have.
#[derive(Args, Clone, Debug)]
pub struct KeyArgs {
    /// Which cluster to ask, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Use the escapes \xNN, \n, \t and \\ in arguments and output
    #[arg(long, short)]
    pub escaped: bool,
}

/// Parses a lease's id. An id of etcd's API does not identify a lease, because several users can have the same one.
pub(crate) fn lease_id(text: &str) -> Result<LeaseId, &'static str> {
    const ADVICE: &str = "expected 32 hexadecimal digits; for a lease that etcdctl has granted, \
        use the id in `plinth lease list` that ends with etcdctl's 16 digits";
    text.parse().map_err(|_| ADVICE)
}

/// The flags of `plinth put`.
#[derive(Args, Clone, Debug)]
pub struct PutArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key
    pub key: OsString,
    /// The value; - reads standard input
    #[arg(allow_hyphen_values = true, required_unless_present = "file", conflicts_with = "file")]
    pub value: Option<OsString>,
    /// Read the value from a file
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Expire the key after this time, such as 30s, unless it is overwritten first
    #[arg(long, value_name = "TIME", value_parser = super::durations::ttl)]
    pub ttl: Option<Ttl>,
    /// Expire the key with this lease, unless it is overwritten first
    #[arg(long, value_name = "LEASE", conflicts_with = "ttl", value_parser = lease_id)]
    pub lease: Option<LeaseId>,
    /// Only if the key does not exist
    #[arg(long, conflicts_with_all = ["if_value", "if_version"])]
    pub if_absent: bool,
    /// The other conditions
    #[command(flatten)]
    pub conditions: ConditionArgs,
}

/// The conditions of `plinth put` and `plinth delete`. All that are given must hold.
#[derive(Args, Clone, Debug)]
pub struct ConditionArgs {
    /// Only if the key has this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    pub if_value: Option<OsString>,
    /// Only if the key was last changed at this version, the mod_version of get --json
    #[arg(long, value_name = "VERSION")]
    pub if_version: Option<Version>,
}

/// The flags of `plinth get`.
#[derive(Args, Clone, Debug)]
pub struct GetArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key, or the prefix with --prefix
    pub key: OsString,
    /// Print the keys with this prefix and their values, as `plinth list` does
    #[arg(long, conflicts_with = "number")]
    pub prefix: bool,
    /// Print a counter's value as a number
    #[arg(long, conflicts_with = "escaped")]
    pub number: bool,
    /// Read the key as it was at this version
    #[arg(long, value_name = "VERSION")]
    pub at: Option<Version>,
    /// Accept an outdated value, which a standby also serves
    #[arg(long, conflicts_with = "at")]
    pub stale: bool,
}

impl GetArgs {
    /// Returns the listing that `--prefix` stands for.
    pub(crate) fn as_list(&self) -> ListArgs {
        ListArgs {
            common: self.common.clone(),
            prefix: Some(self.key.clone()),
            from: None,
            to: None,
            limit: None,
            keys_only: false,
            count: false,
            reverse: false,
            mixed_versions: false,
            consistent: false,
            at: self.at,
            stale: self.stale,
        }
    }
}

/// The flags of `plinth delete`.
#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key, or the prefix with --prefix
    #[arg(required_unless_present = "all")]
    pub key: Option<OsString>,
    /// Delete all keys with this prefix, which must not be empty
    #[arg(long, group = "range", conflicts_with_all = ["if_value", "if_version"])]
    pub prefix: bool,
    /// Delete every key of the cluster. A script must add --yes
    #[arg(long, group = "range", conflicts_with_all = ["key", "if_value", "if_version"])]
    pub all: bool,
    /// Only print how many keys --prefix or --all would remove
    #[arg(long, requires = "range", conflicts_with_all = ["if_value", "if_version"])]
    pub dry_run: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// The conditions
    #[command(flatten)]
    pub conditions: ConditionArgs,
}

/// The flags of `plinth list`.
#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The prefix; by default all keys are listed
    #[arg(value_parser = non_empty())]
    pub prefix: Option<OsString>,
    /// Only keys from this one on
    #[arg(long, value_name = "KEY", value_parser = non_empty())]
    pub from: Option<OsString>,
    /// Only keys up to, but excluding, this one
    #[arg(long, value_name = "KEY")]
    pub to: Option<OsString>,
    /// Maximum number of keys to print
    #[arg(long, value_name = "KEYS")]
    pub limit: Option<u64>,
    /// Print only the keys; with --json also their fields and the lengths of their values
    #[arg(long)]
    pub keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "keys_only", "reverse"])]
    pub count: bool,
    /// List in descending order
    #[arg(long)]
    pub reverse: bool,
    /// If the listing cannot be read at one version, continue at later ones instead of failing
    #[arg(long, conflicts_with_all = ["at", "count"])]
    pub mixed_versions: bool,
    /// Read at one version or fail, which is the default
    #[arg(long, hide = true, conflicts_with = "mixed_versions")]
    pub consistent: bool,
    /// List the keys as they were at this version
    #[arg(long, value_name = "VERSION")]
    pub at: Option<Version>,
    /// Accept outdated keys and counts, which a standby also serves
    #[arg(long, conflicts_with = "at")]
    pub stale: bool,
}

/// The flags of `plinth watch`.
#[derive(Args, Clone, Debug)]
pub struct WatchArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key, or the prefix with --prefix
    #[arg(required_unless_present = "all", default_value = "", hide_default_value = true)]
    pub key: OsString,
    /// Print every future change to the keys with this prefix
    #[arg(long, default_value_if("all", "true", "true"))]
    pub prefix: bool,
    /// Print every future change to any key
    #[arg(long, conflicts_with_all = ["key", "prefix"])]
    pub all: bool,
    /// Print every change after this version, including past ones, instead of starting at the present
    #[arg(long, value_name = "VERSION")]
    pub after: Option<Version>,
    /// Exit after this many values, including the current one. With 1, wait until the key has a value
    #[arg(long, value_name = "VALUES", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
}

/// The flags of `plinth add`.
#[derive(Args, Clone, Debug)]
pub struct AddArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The counter's key; its value is a 64-bit little-endian integer
    pub key: OsString,
    /// The amount to add; a negative number subtracts
    #[arg(allow_negative_numbers = true)]
    pub number: i64,
}

/// The flags of `plinth transaction`.
#[derive(Args, Clone, Debug)]
#[command(after_help = r#"The transaction is the JSON of POST /v1/transactions, such as:

  {"checks": [{"key": "owner", "absent": true}],
   "mutations": [{"set": {"key": "owner", "value": "ada"}}]}"#)]
pub struct TransactionArgs {
    /// Which cluster to ask
    #[command(flatten)]
    pub ask: AskArgs,
    /// File with the transaction; - reads standard input
    pub file: PathBuf,
}
