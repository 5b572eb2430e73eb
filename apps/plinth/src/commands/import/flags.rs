//! The flags of `plinth import`.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use plinth_api::leases::Ttl;
use plinth_system_config::backup::EtcdSource;
use plinth_types::Version;

use crate::flags::{ConfirmArgs, ESCAPED_HELP, KeyArgs, durations};

/// The flags of `plinth import`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("escaped", |flag| flag.help(ESCAPED_HELP)),
    mut_arg("from_etcd", |flag| flag.conflicts_with_all(["format", "into", "overwrite", "skip", "etcd_ttl"])),
    after_help = "An export adds its keys, and stops at a key that has another value unless you give --overwrite. A snapshot of etcd and --from-etcd keep revisions and leases, and need an empty cluster, which serves no data until the import has finished. With --prefix, they also join a cluster that has other keys or a backup: see --tenant. If an import is interrupted, run it again, or use --abandon."
)]
pub struct ImportArgs {
    /// The cluster and credentials
    #[command(flatten)]
    pub common: KeyArgs,
    /// An export, or a file of `etcdctl snapshot save`. It may be compressed with gzip; - reads standard input
    #[arg(required_unless_present_any = ["from_etcd", "abandon"], conflicts_with_all = ["from_etcd", "etcd_cacert", "etcd_cert", "etcd_user"])]
    pub file: Option<PathBuf>,
    /// The format; by default it is detected from the contents
    #[arg(long)]
    pub format: Option<ImportFormat>,
    /// Import only the keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Replace --prefix with this; without --prefix, put it before every key
    #[arg(long, value_name = "PREFIX")]
    pub into: Option<OsString>,
    /// Replace the values of existing keys. A key's last record in the file then wins
    #[arg(long)]
    pub overwrite: bool,
    /// Skip this many records at the start of the file, to continue an import that stopped
    #[arg(long, value_name = "RECORDS", default_value_t = 0)]
    pub skip: u64,
    /// The TTL for keys that had a lease in etcd, whose export has no TTLs; required if it has such keys
    #[arg(long, value_name = "TIME", value_parser = durations::ttl)]
    pub etcd_ttl: Option<Ttl>,
    /// Only check and count the keys. For an export, the cluster is not contacted
    #[arg(long)]
    pub dry_run: bool,
    /// For a snapshot or a running etcd: continue above this version, the highest that clients of the original may have seen
    #[arg(long, value_name = "VERSION")]
    pub min_version: Option<Version>,
    /// For a snapshot or a running etcd: leave out its users and roles, and do not switch authentication on
    #[arg(long)]
    pub no_users: bool,
    /// For a snapshot or a running etcd: add --prefix to a cluster that keeps serving, with only its own leases, users and roles. Implied if the cluster has keys or a backup
    #[arg(long, requires = "prefix")]
    pub tenant: bool,
    /// Delete the keys of an unfinished import of etcd, and serve the empty cluster or prefix
    #[arg(long, conflicts_with_all = [
        "file", "from_etcd", "format", "prefix", "into", "overwrite", "skip", "etcd_ttl", "dry_run", "min_version", "no_users", "tenant",
    ])]
    pub abandon: bool,
    /// With --abandon, keep the partial keys that `plinth status` reports as being served
    #[arg(long, requires = "abandon", conflicts_with_all = ["file", "from_etcd"])]
    pub keep_keys: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// A running etcd to import instead of a file
    #[command(flatten)]
    pub etcd: EtcdSourceArgs,
}

/// The flags that select a running etcd, and the credentials for it.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "A running etcd")]
pub struct EtcdSourceArgs {
    /// The client URL of etcd, or those of several members, separated by commas
    #[arg(long, value_name = "URL")]
    pub from_etcd: Option<String>,
    /// PEM file with the authority of etcd's certificate; by default the system's authorities are trusted
    #[arg(long, value_name = "FILE")]
    pub etcd_cacert: Option<PathBuf>,
    /// PEM file with a client certificate for etcd
    #[arg(long, value_name = "FILE", requires = "etcd_key")]
    pub etcd_cert: Option<PathBuf>,
    /// PEM file with the key of that certificate
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    pub etcd_key: Option<PathBuf>,
    /// A user of etcd with the role root
    #[arg(long, value_name = "NAME", requires = "etcd_password_file")]
    pub etcd_user: Option<String>,
    /// File with that user's password
    #[arg(long, value_name = "FILE", requires = "etcd_user")]
    pub etcd_password_file: Option<PathBuf>,
}

impl EtcdSourceArgs {
    /// Returns the way to etcd, with each file's path as `locate` gives it.
    pub(crate) fn source(
        &self,
        locate: fn(&Path) -> io::Result<PathBuf>,
    ) -> io::Result<EtcdSource> {
        let file = |path: &Option<PathBuf>| -> io::Result<Option<String>> {
            let path = path.as_deref().map(locate).transpose()?;
            Ok(path.map(|path| path.display().to_string()))
        };
        let urls = self.from_etcd.as_deref().unwrap_or_default();
        Ok(EtcdSource {
            endpoints: urls.split(',').map(str::to_owned).collect(),
            ca_file: file(&self.etcd_cacert)?,
            certificate_file: file(&self.etcd_cert)?,
            key_file: file(&self.etcd_key)?,
            user: self.etcd_user.clone(),
            password_file: file(&self.etcd_password_file)?,
        })
    }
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
    /// The output of `consul kv export`, or another file for `consul kv import`
    Consul,
}
