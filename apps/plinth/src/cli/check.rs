//! The flags of `plinth check`.

use clap::Args;

use crate::flags::AskArgs;

/// The flags of `plinth check`.
#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    /// Which cluster to check
    #[command(flatten)]
    pub ask: AskArgs,
    /// Slow the running check down to background speed instead of starting one
    #[arg(long)]
    pub cancel: bool,
}
