//! `plinth nodes keep`: makes the cluster consist of the named nodes.
//!
//! The command surveys the cluster, takes one step, and repeats. All progress is in the cluster's configuration, so the
//! command can be killed and run again, and a lost response needs no special care. The cluster validates each step itself:
//! a stale survey cannot remove a node that has data, or leave the coordinators without a majority.

use std::process::ExitCode;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::coordinator::{CONFIG, HEALTH, NODES};
use plinth_api::members::ADD_MEMBER;
use plinth_node::keep::{Action, Goal, Step, Survey, list};
use plinth_system_config::NodeState;
use plinth_types::{NodeId, ServiceRef};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::flags::KeepArgs;
use crate::connection::confirm::confirm;
use crate::connection::request::{ANSWER, Refused, Sent, exchange, failed};
use crate::flags::AskArgs;
use crate::output::{FAILURE, USAGE, note, say};
use crate::shared::change::CHANGE;
use crate::signals::on_interrupt;

/// The pause between two surveys while the command waits.
const POLL: Duration = Duration::from_millis(500);

/// With `--wait`, a refusal is final once it has lasted this long. A node that has never had a role is known only from its
/// reports, so it looks like a misspelt name while it restarts.
const REFUSAL_GRACE: Duration = Duration::from_secs(15);

/// The result, as `--json` prints it.
#[derive(Default, Serialize)]
struct Report {
    /// True if nothing is left to do.
    done: bool,
    /// The steps that this run has taken.
    steps: Vec<String>,
    /// The next step, or the obstacle to it.
    pending: Option<String>,
    /// The nodes that are still to be removed.
    leaving: Vec<NodeId>,
    coordinators: Vec<ServiceRef>,
    replication: Option<u32>,
}

pub(crate) fn keep(args: &AskArgs, flags: &KeepArgs) -> ExitCode {
    let goal = match Goal::new(flags.nodes.clone(), flags.prepare) {
        Ok(goal) => goal,
        Err(reason) => return failed(Refused::new(USAGE, reason)),
    };

    if !flags.dry_run
        && let Err(refused) = confirm(args, flags.confirm, || removals(args, &goal))
    {
        return failed(refused);
    }

    // A container's first process ignores SIGTERM by default. A cancelled job would then work against its successor.
    on_interrupt(|| "interrupted; repeat the command to continue".to_owned());

    let mut report = Report::default();
    let result = converge(args, flags, &goal, &mut report);

    if args.json {
        say(&json!(report));
    } else if result.is_ok() {
        say(&summary(flags, &report));
    }
    if report.done && !flags.prepare && report.replication == Some(1) && flags.nodes.len() > 1 {
        note!("plinth: warning: the cluster keeps only one copy of its data; see `plinth status`");
    }
    result.map_or_else(failed, |()| ExitCode::SUCCESS)
}

/// Describes the removal of the nodes that the goal leaves out, if there are any.
fn removals(args: &AskArgs, goal: &Goal) -> Result<Option<String>, Refused> {
    let mut report = Report::default();
    advance(args, goal, true, &mut report)?;
    if report.leaving.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!("drain and remove {}", list(&report.leaving))))
}

/// Takes steps until the goal is reached, and prints each new step or obstacle.
fn converge(
    args: &AskArgs,
    flags: &KeepArgs,
    goal: &Goal,
    report: &mut Report,
) -> Result<(), Refused> {
    let deadline = Instant::now() + Duration::from_secs(flags.timeout);
    let args = AskArgs { cutoff: Some(deadline), ..args.clone() };
    let mut refused_since = None;

    while Instant::now() < deadline {
        let step = advance(&args, goal, flags.dry_run, report);
        if !matches!(step, Ok(Step::Refuse(_))) {
            refused_since = None;
        }

        let obstacle = match step {
            Ok(Step::Done) => {
                (report.done, report.pending) = (true, None);
                return Ok(());
            }
            Ok(step @ (Step::Act(_) | Step::Wait(_))) if flags.dry_run => {
                report.pending = Some(step.to_string());
                return Ok(());
            }
            Ok(step @ Step::Act(_)) => {
                note!("plinth: {step}");
                report.steps.push(step.to_string());
                report.pending = None;
                continue;
            }
            Ok(step @ Step::Wait(_)) => step.to_string(),
            Ok(Step::Impossible(reason)) => {
                return Err(Refused::new(FAILURE, report.pending.insert(reason).clone()));
            }
            Ok(Step::Refuse(reason)) => {
                let since = *refused_since.get_or_insert_with(Instant::now);
                if !flags.wait || since.elapsed() >= REFUSAL_GRACE {
                    return Err(Refused::new(FAILURE, report.pending.insert(reason).clone()));
                }
                reason
            }
            Err(error) if !flags.wait || is_permanent(&error) => {
                report.pending = Some(error.message.clone());
                return Err(error);
            }
            // The deadline has cut this request short, so the earlier obstacle says more.
            Err(_) if Instant::now() >= deadline && report.pending.is_some() => break,
            Err(error) => format!("retry after: {}", error.message),
        };

        let is_new = report.pending.replace(obstacle.clone()).as_ref() != Some(&obstacle);
        if !flags.wait {
            let advice = "then repeat the command, or use --wait";
            return Err(Refused::new(
                FAILURE,
                format!("the change is not complete: {obstacle}; {advice}"),
            ));
        }
        if is_new {
            note!("plinth: {obstacle}");
        }
        std::thread::park_timeout(POLL);
    }

    let (seconds, pending) = (flags.timeout, report.pending.as_deref().unwrap_or("in progress"));
    Err(Refused::new(
        FAILURE,
        format!("timed out after {seconds} s ({pending}); repeat the command to continue"),
    ))
}

/// Returns true for wrong flags and credentials. Any other failure, even a refused drain, may be due to a restarting node.
fn is_permanent(error: &Refused) -> bool {
    error.status == USAGE || error.is(ErrorCode::Unauthenticated) || error.is(ErrorCode::Forbidden)
}

/// Surveys the cluster and returns the next step. An action has been executed, unless this is a dry run.
fn advance(
    args: &AskArgs,
    goal: &Goal,
    dry_run: bool,
    report: &mut Report,
) -> Result<Step, Refused> {
    // The health comes last, so that a ready epoch is at least as new as the configuration.
    let get = |path: &str| exchange(args, path, &Sent::Nothing, ANSWER);
    let survey = Survey::new(
        &get(CONFIG.path)?.read()?,
        &get(NODES.path)?.read()?,
        &get(HEALTH.path)?.read()?,
    );
    report.leaving = goal.leaving(&survey);
    report.coordinators.clone_from(&survey.members);
    report.replication = Some(survey.parameters.replication);

    let step = goal.next_step(&survey);
    if !dry_run && let Step::Act(action) = &step {
        execute(args, action)?;
    }
    Ok(step)
}

fn execute(args: &AskArgs, action: &Action) -> Result<(), Refused> {
    let send = |path: &str, sent: &Sent<'_>| exchange(args, path, sent, CHANGE).map(drop);
    match action {
        Action::SetState(node, NodeState::InUse) => {
            send(&format!("/v1/nodes/{node}/drain"), &Sent::Delete)
        }
        Action::SetState(node, NodeState::Draining) => {
            send(&format!("/v1/nodes/{node}/drain"), &Sent::Post(&Value::Null))
        }
        Action::SetState(node, NodeState::Removed) => {
            send(&format!("/v1/nodes/{node}"), &Sent::Delete)
        }
        Action::AddMember(service, address) => {
            send(ADD_MEMBER.path, &Sent::Post(&json!({"service": service, "address": address})))
        }
        Action::RemoveMember(service) => send(&format!("/v1/members/{service}"), &Sent::Delete),
    }
}

fn summary(flags: &KeepArgs, report: &Report) -> String {
    let nodes = list(&flags.nodes);
    if let Some(step) = &report.pending {
        let leaving =
            if report.leaving.is_empty() { "no node".to_owned() } else { list(&report.leaving) };
        format!("{leaving} would be removed; nothing was done\nfirst step: {step}")
    } else if flags.prepare {
        format!("the cluster needs no nodes other than {nodes}")
    } else {
        let coordinators = list(report.coordinators.iter().map(|member| &member.node));
        let copies = report.replication.unwrap_or_default();
        format!("nodes: {nodes}\ncoordinators: {coordinators}\ncopies: {copies}")
    }
}
