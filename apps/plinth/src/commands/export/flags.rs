//! The flags of `plinth export`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use plinth_types::Version;

use crate::flags::{ESCAPED_HELP, KeyArgs};

/// The flags of `plinth export`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("escaped", |flag| flag.help(ESCAPED_HELP)))]
pub struct ExportArgs {
    /// The cluster and credentials
    #[command(flatten)]
    pub common: KeyArgs,
    /// The prefix, which must not be empty; without it, all keys are exported
    pub prefix: Option<OsString>,
    /// Write to this file instead of standard output; a name that ends in .gz is compressed
    #[arg(long, short, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// The format; by default csv for a name that ends in .csv or .csv.gz, and otherwise jsonl
    #[arg(long)]
    pub format: Option<ExportFormat>,
    /// Export the keys as they were at this version. A key whose lease has ended since gets a TTL of 1 s
    #[arg(long, value_name = "VERSION")]
    pub at: Option<Version>,
    /// Export only the keys that were written after this version, without TTLs. Works at a replaced primary too
    #[arg(long, value_name = "VERSION", conflicts_with = "at")]
    pub changed_after: Option<Version>,
    /// Leave out TTLs, so that the keys never expire after an import
    #[arg(long)]
    pub no_ttl: bool,
    /// Add each key's mod_version, create_version and change_count. An import ignores them
    #[arg(long)]
    pub with_fields: bool,
    /// Leave out the keys that no replica can read, and name them in the summary, instead of failing
    #[arg(long)]
    pub skip_damaged: bool,
}

/// The formats that `plinth export` writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    /// JSON Lines
    Jsonl,
    /// CSV with a header
    Csv,
    /// A file that etcd restores, with the prefix's leases, users and roles; needs an administrator
    EtcdSnapshot,
}
