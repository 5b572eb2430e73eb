//! `plinth promote` and `plinth demote`.
//!
//! Both store a request in the cluster, whose gateways carry it out. The command only watches, so it can be interrupted and
//! repeated at any time.

use std::process::ExitCode;
use std::time::Duration;

use plinth_api::standby::{ClusterRole, PromoteRequest, StandbyState, StandbyStatus};
use plinth_backup::format_point;
use reqwest::Method;
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::cli::standby::{DemoteArgs, PromoteArgs};
use crate::connection::confirm::confirm;
use crate::connection::request::{ANSWER, Answer, Refused, Sent, exchange, failed, insist};
use crate::flags::AskArgs;
use crate::output::{ErrorKind, duration, note, say, standby_role};

const ROLE: &str = "/v1/standby";
const PROMOTE: &str = "/v1/standby/promote";
const DEMOTE: &str = "/v1/standby/demote";
const FENCE: &str = "/v1/standby/demote?fence=true";

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a gateway may take to learn of a request that the cluster has accepted.
const PROPAGATION: Duration = Duration::from_secs(5);
/// After this time without progress, the command reports what it waits for.
const REPORT_AFTER: Duration = Duration::from_secs(15);
/// After this time without progress, the command stops waiting.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Makes a standby the primary.
pub(crate) fn promote(args: &PromoteArgs) -> ExitCode {
    run_promotion(args).map_or_else(failed, |()| ExitCode::SUCCESS)
}

/// Makes a primary that was replaced by force follow its successor.
pub(crate) fn demote(args: &DemoteArgs) -> ExitCode {
    run_demotion(args).map_or_else(failed, |()| ExitCode::SUCCESS)
}

fn print(ask: &AskArgs, document: &impl Serialize, text: &str) {
    if ask.json { say(&json!(document)) } else { say(&text) }
}

fn read_role(ask: &AskArgs) -> Result<ClusterRole, Refused> {
    insist(ask, ROLE, &Sent::Nothing)?.read()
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

    if args.cancel {
        let response = insist(ask, PROMOTE, &Sent::Named(&request(false)))?;
        print(
            ask,
            &response.document,
            "no switch is in progress any more; this cluster stays a standby",
        );
        return Ok(());
    }

    let role = read_role(ask)?;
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

fn role_now(ask: &AskArgs) -> Result<ClusterRole, Refused> {
    exchange(ask, ROLE, &Sent::Nothing, ANSWER).and_then(Answer::read)
}

/// Reads the cluster's role until it is a primary, or a standby whose state is no longer pending. `change` names the
/// request in messages.
fn poll(
    ask: &AskArgs,
    change: &str,
    mut is_pending: impl FnMut(StandbyState) -> bool,
) -> Result<ClusterRole, Refused> {
    let (mut version, mut advanced, mut has_reported) = (None, Instant::now(), false);
    loop {
        let obstacle = match role_now(ask) {
            Ok(ClusterRole { standby: Some(standby), .. }) if is_pending(standby.state) => {
                // A standby that catches up may take any time.
                let reached = standby.point.map(|it| it.version);
                if std::mem::replace(&mut version, reached) != reached {
                    advanced = Instant::now();
                }
                obstacle(&standby)
            }
            Ok(role) => return Ok(role),
            // A switch includes a recovery, during which requests fail in many ways.
            Err(refused) => refused.message,
        };

        let waited = advanced.elapsed();
        let report =
            format!("the {change} has made no progress for {} s: {obstacle}", waited.as_secs());
        if waited > TIMEOUT {
            let message = format!("{report}\nhint: the cluster keeps trying; see `plinth status`");
            return Err(Refused::of_kind(ErrorKind::UnknownOutcome, message));
        }
        if waited > REPORT_AFTER && !std::mem::replace(&mut has_reported, true) {
            note!("plinth: {report}");
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

/// Describes what a standby waits for, and how an operator can end the wait.
fn obstacle(standby: &StandbyStatus) -> String {
    let is_planned = standby.state == StandbyState::Promoting && !standby.is_forced;
    let cause = match &standby.error {
        Some(error) => error.message.clone(),
        None if is_planned => {
            "the primary has not handed over, which needs its backup to be on".to_owned()
        }
        None => format!("this cluster is a {}", standby_role(standby)),
    };

    let remedy = "; `plinth promote --cancel` ends the switch, and `plinth promote --force` does not wait, but may lose the primary's last commits";
    if is_planned { cause + remedy } else { cause }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use plinth_api::{ErrorCode, Problem};
    use plinth_system_config::backup::Point;
    use plinth_types::ClusterId;
    use serde_json::Value;

    use super::*;
    use crate::connection::request::tests::serve;

    fn standby(state: StandbyState) -> StandbyStatus {
        StandbyStatus {
            state,
            url: "s3://b".to_owned(),
            primary: ClusterId(1),
            point: Some(Point::default()),
            behind_ms: 3_000,
            percent: None,
            is_forced: false,
            gateway: None,
            error: None,
            warnings: Vec::new(),
        }
    }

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

    #[test]
    fn only_a_planned_promotion_that_waits_names_force() {
        let planned = standby(StandbyState::Promoting);
        assert!(obstacle(&planned).contains("--force"));
        assert!(!obstacle(&StandbyStatus { is_forced: true, ..planned }).contains("--force"));
        assert!(!obstacle(&standby(StandbyState::Replaced)).contains("--force"));
    }
}
