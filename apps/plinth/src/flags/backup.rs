//! The flags that name a backup, start a job on it, or create a cluster from it.

use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use plinth_backup::{At, parse_time};
use plinth_types::Version;

/// How a backup is reached. Gateways read the files, so these must have the same path on every gateway's machine.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
#[command(next_help_heading = "Access to the backup")]
pub struct AccessArgs {
    /// URL of an S3-compatible server, with {bucket} in it for virtual-host addressing; defaults to AWS_ENDPOINT_URL, then to Amazon S3. For Azure, the URL of the storage account
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// Region of an S3 bucket; defaults to AWS_REGION, then to us-east-1
    #[arg(long, value_name = "NAME")]
    pub region: Option<String>,
    /// File with the bucket's credentials, on every gateway; defaults to the gateways' variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,
    /// Use the role of the machine, container or pod instead of an access key
    #[arg(long, conflicts_with = "credentials_file")]
    pub instance_credentials: bool,
    /// File with the encryption key, on every gateway; create one with `openssl rand -hex 32`
    #[arg(long, value_name = "FILE", env = "PLINTH_BACKUP_KEY_FILE")]
    pub key_file: Option<PathBuf>,
}

/// A backup that may be left out.
#[derive(Args, Clone, Debug)]
pub struct WhichArgs {
    /// s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:///directory; defaults to the cluster's continuous backup
    #[arg(value_name = "BACKUP")]
    pub backup: Option<String>,
    /// How to reach it.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// The flags of a command that starts a job.
#[derive(Args, Clone, Debug)]
pub struct JobArgs {
    /// Return once the cluster has accepted the job; `plinth backup status` shows its progress
    #[arg(long)]
    pub no_wait: bool,
    /// Cancel the job in progress instead of starting one
    #[arg(long, conflicts_with_all = ["no_wait", "backup"])]
    pub cancel: bool,
    /// The backup.
    #[command(flatten)]
    pub which: WhichArgs,
}

/// The flags that create a cluster from a backup, as a restored copy or as a standby.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Starting from a backup")]
pub struct FromArgs {
    /// Create the cluster from this backup: s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:///directory
    #[arg(long, value_name = "BACKUP", value_parser = NonEmptyStringValueParser::new(), group = "origin", env = "PLINTH_FROM")]
    pub from: Option<String>,
    /// Create a standby of the cluster that writes this continuous backup. Ignored once the cluster exists, whatever its
    /// role is by then
    #[arg(
        long,
        value_name = "BACKUP",
        value_parser = NonEmptyStringValueParser::new(),
        group = "origin",
        conflicts_with_all = ["at", "min_version"],
        env = "PLINTH_STANDBY_OF"
    )]
    pub standby_of: Option<String>,
    /// Version, or time with a zone such as '2026-12-25 09:30Z'; defaults to the newest state
    #[arg(long, value_name = "POINT", value_parser = point, requires = "from", env = "PLINTH_FROM_AT")]
    pub at: Option<At>,
    /// Timeline to restore or to follow first, if several cover the point or unrelated clusters share the backup
    #[arg(long, value_name = "ID", requires = "origin", env = "PLINTH_FROM_TIMELINE")]
    pub timeline: Option<String>,
    /// Begin above this version, if the original may have gone far beyond its backup
    #[arg(long, value_name = "VERSION", requires = "from", value_parser = clap::value_parser!(u64).range(..1 << 62))]
    pub min_version: Option<u64>,
    /// Only show what would be restored or followed
    #[arg(long, requires = "origin")]
    pub dry_run: bool,
    /// How to reach the backup.
    #[command(flatten)]
    pub access: AccessArgs,
}

impl FromArgs {
    /// Returns the URL of `--from` or `--standby-of`.
    pub(crate) fn url(&self) -> Option<&str> {
        self.from.as_deref().or(self.standby_of.as_deref())
    }

    /// Returns true if a new cluster is to be a standby.
    pub(crate) const fn is_standby(&self) -> bool {
        self.standby_of.is_some()
    }
}

pub(crate) fn point(text: &str) -> Result<At, String> {
    let version = text.parse().ok().map(|version| At::Version(Version(version)));
    version.or(parse_time(text).map(At::Time)).ok_or_else(|| {
        "expected a version, or a time with a zone such as '2026-12-25 09:30Z' or 2026-12-25T10:30:00+01:00".to_owned()
    })
}
