//! The flags of `plinth export` and `plinth import`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use plinth_api::leases::Ttl;
use plinth_types::Version;

use super::keys::KeyArgs;

const ESCAPED_HELP: &str = r"Use the escapes \xNN, \n, \t and \\ in prefixes";

/// The flags of `plinth export`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("escaped", |flag| flag.help(ESCAPED_HELP)))]
pub struct ExportArgs {
    /// The cluster and credentials
    #[command(flatten)]
    pub common: KeyArgs,
    /// The prefix; by default all keys are exported
    #[arg(default_value = "")]
    pub prefix: OsString,
    /// Write to this file instead of standard output; a name that ends in .gz is compressed
    #[arg(long, short, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// The format; by default csv for a name that ends in .csv or .csv.gz, and otherwise jsonl
    #[arg(long)]
    pub format: Option<ExportFormat>,
    /// Export the keys as they were at this version. TTLs have no history, and are the current ones
    #[arg(long, value_name = "VERSION")]
    pub at: Option<Version>,
    /// Leave out TTLs, so that the keys never expire after an import
    #[arg(long)]
    pub no_ttl: bool,
}

/// The formats that `plinth export` writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    /// JSON Lines
    Jsonl,
    /// CSV with a header
    Csv,
}

/// The flags of `plinth import`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("escaped", |flag| flag.help(ESCAPED_HELP)),
    after_help = "Existing keys are overwritten. Keys that are not in the file are kept."
)]
pub struct ImportArgs {
    /// The cluster and credentials
    #[command(flatten)]
    pub common: KeyArgs,
    /// The file, which may be compressed with gzip; - reads standard input
    pub file: PathBuf,
    /// The format; by default it is detected from the contents
    #[arg(long)]
    pub format: Option<ImportFormat>,
    /// Import only the keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Replace --prefix with this; without --prefix, put it before every key
    #[arg(long, value_name = "PREFIX")]
    pub into: Option<OsString>,
    /// Skip this many records at the start of the file, to continue an import that stopped
    #[arg(long, value_name = "RECORDS", default_value_t = 0)]
    pub skip: u64,
    /// The TTL for keys that had a lease in etcd, whose export has no TTLs; by default they never expire
    #[arg(long, value_name = "TIME")]
    pub etcd_ttl: Option<Ttl>,
    /// Only check the file and count its keys, without contacting the cluster
    #[arg(long)]
    pub dry_run: bool,
}

/// The formats that `plinth import` reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ImportFormat {
    /// JSON Lines
    Jsonl,
    /// CSV with a header
    Csv,
    /// The output of `etcdctl get --prefix -w json`
    Etcd,
    /// The output of `consul kv export`
    Consul,
}
