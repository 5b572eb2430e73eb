//! `plinth read-only`: makes the cluster refuse writes, or accept them again.

use clap::{Args, ValueEnum};
use plinth_api::read_only::{PATH, ReadOnlyState};
use reqwest::Method;
use serde_json::json;

use crate::connection::confirm::confirm;
use crate::connection::request::{Sent, insist};
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::say;
use crate::shared::stop::Stop;

/// The flags of `plinth read-only`.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Once `plinth read-only on` has succeeded, no key, lease or user changes, so a snapshot misses nothing. Reads and watches continue, and no lease expires."
)]
pub struct ReadOnlyArgs {
    /// Which cluster to change, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// The new position of the switch; without it, the command prints the current one
    pub position: Option<SwitchPosition>,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

/// The argument of `plinth read-only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SwitchPosition {
    /// Refuse writes
    On,
    /// Accept writes
    Off,
}

pub(crate) fn read_only(args: &ReadOnlyArgs) -> Result<(), Stop> {
    let request = match args.position {
        Some(SwitchPosition::On) => {
            let effect = "refuse all writes and renewals, until `plinth read-only off`";
            confirm(&args.ask, args.confirm, || Ok(Some(effect.to_owned())))?;
            Sent::Idempotent(Method::PUT)
        }
        Some(SwitchPosition::Off) => Sent::Idempotent(Method::DELETE),
        None => Sent::Nothing,
    };

    let state: ReadOnlyState = insist(&args.ask, PATH, &request)?.read()?;
    if args.ask.json {
        say(&json!(state));
    } else if state.read_only {
        say(&"the cluster is read-only");
    } else {
        say(&"the cluster is not read-only");
    }
    Ok(())
}
