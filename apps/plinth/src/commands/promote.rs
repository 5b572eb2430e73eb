//! `plinth promote`: makes a standby the primary.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use plinth_api::follow::SwitchRequest;
use plinth_api::standby::{ClusterRole, PromoteRequest, StandbyState, StandbyStatus};
use plinth_backup::format_point;
use plinth_types::Version;
use serde_json::json;
use tokio::time::Instant;

use super::follow;
use crate::connection::confirm::confirm;
use crate::connection::request::{Refused, Sent, failed, insist};
use crate::flags::durations::time_or_zero;
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::{ErrorKind, USAGE, duration, note, say};
use crate::shared::standby::{poll, print, read_role, role_now};

/// The flags of `plinth promote`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Run it at the standby. Without --force, the primary steps down, hands over its last commits and becomes the standby.

At a cluster that follows an etcd, it ends the forwarding and makes etcd refuse writes. --force then proceeds although clients still write or renew leases at etcd directly.

Interrupting the command does not end the promotion, and repeating it is safe. At a primary it does nothing, and exits with 0.")]
pub struct PromoteArgs {
    /// Which standby to promote, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Do not wait for the primary, and lose the commits that it has not uploaded. At a follower of etcd, switch although
    /// clients still use etcd directly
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

const PROMOTE: &str = "/v1/standby/promote";
/// How long a gateway may take to learn of a request that the cluster has accepted.
const PROPAGATION: Duration = Duration::from_secs(5);

/// Makes a standby the primary.
pub(crate) fn promote(args: &PromoteArgs) -> ExitCode {
    run_promotion(args).map_or_else(failed, |()| ExitCode::SUCCESS)
}

fn run_promotion(args: &PromoteArgs) -> Result<(), Refused> {
    let ask = &args.ask;
    let request = |dry_run| {
        json!(PromoteRequest {
            force: args.force,
            cancel: args.cancel,
            dry_run,
            lease_grace_ms: args.lease_grace.map(|it| it.as_secs() * 1_000),
            min_version: args.min_version,
        })
    };

    let role = read_role(ask)?;
    if role.has_etcd {
        if args.lease_grace.is_some() || args.min_version.is_some() {
            let message =
                "--lease-grace and --min-version do not apply to a cluster that follows etcd";
            return Err(Refused::new(USAGE, message.to_owned()));
        }
        let request =
            SwitchRequest { force: args.force, cancel: args.cancel, dry_run: args.dry_run };
        return follow::switch(ask, request, args.confirm, !args.no_wait);
    }

    if args.cancel {
        let response = insist(ask, PROMOTE, &Sent::Named(&request(false)))?;
        print(
            ask,
            &response.document,
            "no switch is in progress any more; this cluster stays a standby",
        );
        return Ok(());
    }

    if role.standby.is_none() {
        let advice =
            if role.has_standby { "; to switch, run this command at its standby" } else { "" };
        print(ask, &role, &format!("this cluster is already a primary{advice}"));
        return Ok(());
    }

    // The operator sees the possible loss before anything is changed.
    if args.force || args.dry_run {
        let standby: StandbyStatus = insist(ask, PROMOTE, &Sent::Query(&request(true)))?.read()?;
        let forecast = forecast(&standby, args.force);
        if args.dry_run {
            print(ask, &standby, &forecast);
            return Ok(());
        }
        if ask.json { note!("plinth: {forecast}") } else { say(&forecast) }
    }

    let effect = if args.force {
        "make this standby the primary by force, and lose the commits that it lacks"
    } else {
        "make this standby the primary, and stop writes at the present one"
    };
    confirm(ask, args.confirm, || Ok(Some(effect.to_owned())))?;

    // A repeated request joins the promotion in progress. It is refused if that has ended in the meantime.
    let role = match insist(ask, PROMOTE, &Sent::Named(&request(false))) {
        Ok(response) if args.no_wait => {
            let text = "the promotion has begun; `plinth status` shows its progress";
            print(ask, &response.document, text);
            return Ok(());
        }
        Ok(_) => await_promotion(ask)?,
        Err(refused) => role_now(ask).ok().filter(|it| it.standby.is_none()).ok_or(refused)?,
    };
    print(ask, &role, &result_of_promotion(&role, args.force));
    Ok(())
}

/// Describes what a promotion that the cluster would accept may lose.
fn forecast(standby: &StandbyStatus, is_forced: bool) -> String {
    let age = duration(standby.behind_ms / 1_000);
    match standby.point.filter(|_| is_forced).map(format_point) {
        Some(point) => {
            let loss = format!(
                "a forced promotion may lose every commit after {point}, which is {age} ago"
            );
            standby
                .warnings
                .iter()
                .fold(loss, |text, warning| format!("{text}\nwarning: {warning}"))
        }
        None => {
            format!("a planned switch is possible, and loses nothing; the standby is {age} behind")
        }
    }
}

fn result_of_promotion(role: &ClusterRole, is_forced: bool) -> String {
    let mut text = "this cluster is now the primary".to_owned();
    if let Some(point) = role.promoted_at {
        text += &format!(", and continues from the state of {}", format_point(point));
    }
    for warning in &role.promotion_warnings {
        text += &format!("\nwarning: {warning}");
    }
    if is_forced {
        text += "\nif the former primary returns, run `plinth demote` there";
    }
    if role.unfenced.is_some() {
        text += "\nif it is gone for good, run `plinth backup detach --old-primary` here";
    }
    text
}

/// Waits until the cluster is a primary. Fails if it has given the promotion up.
fn await_promotion(ask: &AskArgs) -> Result<ClusterRole, Refused> {
    let (requested, mut has_begun) = (Instant::now(), false);
    let role = poll(ask, "promotion", |state| {
        let is_promoting = state == StandbyState::Promoting;
        has_begun |= is_promoting;
        // At first, the gateway may not have heard of the request.
        is_promoting || !has_begun && requested.elapsed() < PROPAGATION
    })?;

    if role.standby.is_some() {
        let why = "the promotion was given up, because it was cancelled, another standby was promoted first, this one cannot write to the bucket, or the primary forbids standbys; see `plinth status`";
        return Err(Refused::of_kind(ErrorKind::ConditionFailed, why.to_owned()));
    }
    Ok(role)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use plinth_api::{ErrorCode, Problem};
    use serde_json::Value;

    use super::*;
    use crate::connection::request::tests::serve;
    use crate::shared::standby::tests::standby;

    /// Returns the role of a standby in this state, or of a primary.
    fn role(state: Option<StandbyState>) -> (u16, Value) {
        let standby = state.map(standby);
        (200, json!(ClusterRole { standby, ..ClusterRole::default() }))
    }

    fn await_with(responses: &[Option<(u16, Value)>]) -> Result<ClusterRole, Refused> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        std::thread::scope(|scope| {
            scope.spawn(|| serve(&listener, responses));
            await_promotion(&ask)
        })
    }

    #[test]
    fn the_wait_for_a_promotion_outlasts_a_late_gateway_and_a_recovery() {
        let responses = [
            Some(role(Some(StandbyState::Following))),
            Some(role(Some(StandbyState::Promoting))),
            None,
            Some((503, json!(Problem::new(ErrorCode::NotReady, "recovering")))),
            Some(role(None)),
        ];
        assert_eq!(await_with(&responses).unwrap().standby, None);
    }

    #[test]
    fn a_promotion_that_ends_with_a_standby_was_given_up() {
        let states = [StandbyState::Promoting, StandbyState::Following];
        let refused = await_with(&states.map(|state| Some(role(Some(state))))).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConditionFailed);
        assert!(refused.message.contains("another standby"), "{refused}");
    }

    #[test]
    fn a_forced_promotion_reports_the_steps_that_it_has_left_out() {
        let promotion_warnings = vec!["not fenced".to_owned()];
        let role = ClusterRole { promotion_warnings, ..ClusterRole::default() };
        assert!(result_of_promotion(&role, true).contains("\nwarning: not fenced"));
    }
}
