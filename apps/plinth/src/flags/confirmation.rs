//! The flag that confirms a destructive command.

use clap::Args;

/// The flag of every command that asks before it acts.
#[derive(Args, Clone, Copy, Debug)]
pub struct ConfirmArgs {
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}
