//! The flags of `plinth promote` and `plinth demote`.

use std::time::Duration;

use clap::Args;
use plinth_types::Version;

use crate::flags::durations::time_or_zero;
use crate::flags::{AskArgs, ConfirmArgs};

/// The flags of `plinth promote`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Run it at the standby. Without --force, the primary steps down, hands over its last commits and becomes the standby.

Interrupting the command does not end the promotion, and repeating it is safe. At a primary it does nothing, and exits with 0.")]
pub struct PromoteArgs {
    /// Which standby to promote, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Do not wait for the primary, and lose the commits that it has not uploaded
    #[arg(long)]
    pub force: bool,
    /// End a planned switch that the primary has not accepted yet
    #[arg(long, conflicts_with_all = ["force", "dry_run", "lease_grace", "min_version", "no_wait"])]
    pub cancel: bool,
    /// Only check whether the promotion is possible, and show what it may lose
    #[arg(long)]
    pub dry_run: bool,
    /// How long no lease expires afterwards, so that its holder can move; from 0s to 1h, by default 30s
    #[arg(long, value_name = "TIME", value_parser = time_or_zero)]
    pub lease_grace: Option<Duration>,
    /// Begin above this version, if the primary may have gone far beyond its backup
    #[arg(long, value_name = "VERSION")]
    pub min_version: Option<Version>,
    /// Return once the promotion has begun; `plinth status` shows its progress
    #[arg(long)]
    pub no_wait: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

/// The flags of `plinth demote`.
#[derive(Args, Clone, Debug)]
pub struct DemoteArgs {
    /// Which cluster to demote, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Make a primary that has missed a promotion refuse writes, and discard nothing yet
    #[arg(long)]
    pub fence: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}
