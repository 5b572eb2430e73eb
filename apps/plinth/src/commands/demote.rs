//! `plinth demote`: makes a primary that was replaced by force follow its successor.

use std::process::ExitCode;

use clap::Args;
use plinth_api::standby::StandbyState;
use reqwest::Method;

use crate::connection::confirm::confirm;
use crate::connection::request::{Refused, Sent, failed, insist};
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::{ErrorKind, standby_role};
use crate::shared::standby::{poll, print, read_role};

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

const DEMOTE: &str = "/v1/standby/demote";
const FENCE: &str = "/v1/standby/demote?fence=true";

/// Makes a primary that was replaced by force follow its successor.
pub(crate) fn demote(args: &DemoteArgs) -> ExitCode {
    run_demotion(args).map_or_else(failed, |()| ExitCode::SUCCESS)
}

fn run_demotion(args: &DemoteArgs) -> Result<(), Refused> {
    let ask = &args.ask;
    if args.fence {
        let effect = "stop all writes at this cluster, until it is promoted again";
        confirm(ask, args.confirm, || Ok(Some(effect.to_owned())))?;
        let response = insist(ask, FENCE, &Sent::Idempotent(Method::POST))?;
        print(
            ask,
            &response.document,
            "this cluster refuses writes, and keeps its commits until `plinth demote`",
        );
        return Ok(());
    }

    let role = read_role(ask)?;
    let Some(standby) = &role.standby else {
        let why = "this cluster is a primary; run `plinth promote` at its standby, and this one steps down by itself. If it has missed a promotion, add --fence";
        return Err(Refused::of_kind(ErrorKind::Refused, why.to_owned()));
    };

    // A primary that has just returned is still stepping down.
    let has_own_commits = |state| matches!(state, StandbyState::Replaced | StandbyState::Demoting);
    if !has_own_commits(standby.state) {
        let text =
            format!("there is nothing to discard; this cluster is a {}", standby_role(standby));
        print(ask, &role, &text);
        return Ok(());
    }

    let effect = "discard the commits that the new primary lacks";
    confirm(ask, args.confirm, || Ok(Some(effect.to_owned())))?;

    insist(ask, DEMOTE, &Sent::Idempotent(Method::POST))?;
    let role = poll(ask, "demotion", has_own_commits)?;
    let text = "this cluster now follows the new primary, and discards the commits which that lacks; `plinth status` shows the progress";
    print(ask, &role, text);
    Ok(())
}
