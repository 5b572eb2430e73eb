//! The flags of `plinth backup` and `plinth restore`, and those that start a cluster from a backup.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use plinth_api::backup::TtlKeys;
use plinth_backup::{At, parse_time};
use plinth_types::Version;

use super::confirmation::ConfirmArgs;
use super::connection::AskArgs;
use super::durations::{long_time, time};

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

/// The flags of `plinth backup`.
#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// Which cluster to ask.
    #[command(flatten)]
    pub ask: AskArgs,
    /// What to do.
    #[command(subcommand)]
    pub action: Option<BackupAction>,
}

/// The subcommands of `plinth backup`.
#[derive(Clone, Debug, Subcommand)]
pub enum BackupAction {
    /// Starts the continuous backup, or changes its settings
    Start {
        /// s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:///directory
        #[arg(value_name = "BACKUP")]
        backup: String,
        /// How far back the backup stays restorable, such as 12h or 30d; defaults to the last setting, or else to 7d
        #[arg(long, value_name = "DURATION", value_parser = long_time)]
        retention: Option<Duration>,
        /// Time between uploads while there are changes, from 1s to 30s; defaults to the current setting, or else to 2s
        #[arg(long, value_name = "DURATION", value_parser = time)]
        interval: Option<Duration>,
        /// Do not encrypt, although the cluster requires credentials or its other backups are encrypted
        #[arg(long, conflicts_with = "key_file")]
        no_encryption: bool,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
        /// How to reach it.
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Stops the continuous backup after a last upload, and keeps its objects
    Stop(ConfirmArgs),
    /// Shows the restorable points, and the progress of backups and restores
    Status,
    /// Makes a one-off backup, which never expires
    Create {
        /// Do not encrypt, although the cluster requires credentials or its other backups are encrypted
        #[arg(long, conflicts_with = "key_file")]
        no_encryption: bool,
        /// The backup, and whether to wait.
        #[command(flatten)]
        job: JobArgs,
    },
    /// Lists a backup's timelines. Given BACKUP, it needs no cluster
    List(WhichArgs),
    /// Reads a whole backup; exits with 1 if an object is missing or damaged. Given BACKUP, it needs no cluster
    Verify(JobArgs),
    /// Makes a primary forget a standby that is stopped for good. Standbys that still run attach themselves again
    Detach {
        /// Instead declare the previous primary gone for good. A restored cluster then gets its standbys, and stops it if it returns
        #[arg(long)]
        old_primary: bool,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// The flags of `plinth restore`.
#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// Which cluster to restore into.
    #[command(flatten)]
    pub ask: AskArgs,
    /// Keys to restore. For a whole new cluster, use `plinth up --from` or `plinth init --from`
    #[arg(long, value_name = "PREFIX", required_unless_present_any = ["cancel", "all", "from", "to"])]
    pub prefix: Option<OsString>,
    /// Restore all keys. --overwrite needs this flag whenever it replaces every key of the cluster
    #[arg(long, conflicts_with_all = ["from", "to"])]
    pub all: bool,
    /// Prefix that replaces --prefix in the restored keys
    #[arg(long, value_name = "PREFIX")]
    pub into: Option<OsString>,
    /// Restore only the keys from this one on. The backup is the argument BACKUP
    #[arg(long, value_name = "KEY", conflicts_with = "into")]
    pub from: Option<OsString>,
    /// Restore only the keys before this one
    #[arg(long, value_name = "KEY", conflicts_with = "into")]
    pub to: Option<OsString>,
    /// Interpret \xNN in the prefixes and keys as a byte
    #[arg(long, short)]
    pub escaped: bool,
    /// Replace the target's keys, and delete those that the backup lacks
    #[arg(long)]
    pub overwrite: bool,
    /// Keys that had a TTL: `restore` them with the time they had left, or `skip` them; by default only those that the target has too are restored
    #[arg(long, value_name = "CHOICE", value_parser = ttl_keys)]
    pub ttl_keys: Option<TtlKeys>,
    /// Version, or time with a zone such as '2026-12-25 09:30Z'; defaults to the newest state
    #[arg(long, value_name = "POINT", value_parser = point)]
    pub at: Option<At>,
    /// Timeline to restore, if several cover the point or unrelated clusters share the backup
    #[arg(long, value_name = "ID")]
    pub timeline: Option<String>,
    /// Only count the keys that would be restored, replaced, deleted and left out
    #[arg(long, conflicts_with = "cancel")]
    pub dry_run: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// The backup, and whether to wait.
    #[command(flatten)]
    pub job: JobArgs,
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

fn ttl_keys(text: &str) -> Result<TtlKeys, &'static str> {
    serde_json::from_value(text.into()).map_err(|_| "expected restore or skip")
}

fn point(text: &str) -> Result<At, String> {
    let version = text.parse().ok().map(|version| At::Version(Version(version)));
    version.or(parse_time(text).map(At::Time)).ok_or_else(|| {
        "expected a version, or a time with a zone such as '2026-12-25 09:30Z' or 2026-12-25T10:30:00+01:00".to_owned()
    })
}
