//! What an operator decides where the cluster can't: `plinth recover`.
//!
//! Three things can't go on by themselves. Coordinators without a group may be unable to show which
//! configuration is the newest; then the group is founded again from the newest that there is. A
//! group may wait for a majority of a config team that never returns; then the team goes on with the
//! storages that are there. And too few logs may be left that hold some tag; then the storages go on from what
//! they have ([`without_logs`]), once they have saved the commits of the [`remaining_logs`]. Each is drawn up as a plan
//! that says what may be lost, and is carried out only if it is still the same.
//!
//! A group whose majority runs may still be [`without_leader`] for good. A plan then abandons it, and the bootstrap replaces it.
//!
//! A storage may also have commits that a recovery has [`discarded`]. The cluster continues without it until a plan accepts that.
//!
//! A plan that may lose commits names the keys ([`losses`]) and skips every version that may be lost. Storages
//! then refuse all earlier versions, so no watcher, old read or backup timeline continues across the loss.

mod discarded;
mod losses;
mod remaining_logs;
mod without_leader;
mod without_logs;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use plinth_api::coordinator::{CarriedOut, CarryOut, Founding, Loss, PlanQuery, RecoveryPlan};
use plinth_api::events::{CONFIG, ClusterEvent};
use plinth_api::{ErrorCode, Nothing, Target, storage};
use plinth_service::{Author, Failure};
use plinth_system_config::bootstrap::{
    Abandonment, Decision, Inputs, NoOption, RecoveryOption, abandonment, decide, recovery_option,
};
use plinth_system_config::{
    BootstrapSource, Recorded, Resumption, Stamp, StorageMember, StorageTeam,
};
use plinth_types::{ConfigVersion, NodeId, ServiceRef, StoreId, Tag};
use tokio::time::Instant;

use crate::config::{ASK_LIMIT, REPORT_LIFE};
use crate::consensus::{Group, Route, no_quorum};
use crate::founding::bootstrap::describe_missing;
use crate::founding::{BallotOutcome, Quorum, hold_ballot, inputs, new_founding, plan_ballot};
use crate::node::Node;
use crate::state::{ClusterState, Command};
use crate::traces::BootstrapTrace;

/// How often a ballot is held before somebody else must be in its way.
const BALLOTS: usize = 3;
const COLLECTING: &str = "the coordinators are still collecting the nodes' reports; retry shortly";

/// What carries a plan out.
enum Act {
    /// Found the group again.
    Found(Box<RecoveryOption>),
    /// Renounce a group that elects no leader.
    Abandon(Abandonment),
    /// Put a configuration in the place of the recorded one.
    Force { group: Group, expected: ConfigVersion, recorded: Box<Recorded> },
}

/// What could be done now.
///
/// # Errors
/// `not_found` where there is nothing to decide, or nothing that could be done.
pub(crate) async fn plan(node: &Arc<Node>, query: &PlanQuery) -> Result<RecoveryPlan, Failure> {
    draw_up(node, query.without.as_deref()).await.map(|(plan, _)| plan)
}

/// Carries the plan out, if it still is the one that was asked for.
///
/// # Errors
/// `superseded` if it is not; otherwise as [`plan`], and whatever keeps it from being done.
pub(crate) async fn carry_out(node: &Arc<Node>, request: &CarryOut) -> Result<CarriedOut, Failure> {
    let (plan, act) = draw_up(node, request.without.as_deref()).await?;
    let id = &request.id;
    if plan.id != *id {
        let detail =
            format!("the plan has changed (it is now {}); review it and decide again", plan.id);
        return Err(Failure::new(ErrorCode::Superseded, detail));
    }
    tracing::warn!(id, action = plan.action, risks = ?plan.risks, losses = ?plan.losses, "an operator has decided");
    let this = Arc::clone(node);
    let reason = plan.action.clone();
    let work = async move {
        match act {
            Act::Found(option) => found(&this, *option, &reason).await,
            Act::Abandon(abandonment) => without_leader::abandon(&this, &abandonment).await,
            Act::Force { group, expected, recorded } => {
                let events = vec![event(&this, recorded.stamp(), &reason)];
                let command = Command::Force { expected, recorded: *recorded, events };
                group.write(command).await?;
                let over = group.read().await?.epoch;
                this.appointer.supersede(over, reason).await;
                Ok(())
            }
        }
    };
    node.env.run_to_completion("carry out", work).await?;
    node.env.context.runtime().mark("coordinator.recovered_by_operator");
    Ok(CarriedOut { action: plan.action, losses: plan.losses })
}

/// Describes the current caller's manual recovery for the history of events.
fn event(node: &Node, stamp: Stamp, action: &str) -> ClusterEvent {
    let unix_ms = node.env.context.runtime().unix_ms();
    let event = ClusterEvent::new(CONFIG, stamp, 0, unix_ms, &format!("manual recovery: {action}"));
    ClusterEvent { author: Author::current().name(), ..event }
}

async fn draw_up(node: &Arc<Node>, without: Option<&str>) -> Result<(RecoveryPlan, Act), Failure> {
    let now_ms = node.env.context.runtime().unix_ms();

    // The request is not passed on from here: the leader was asked first.
    // A leader that has lost its majority still considers itself the leader, so only a read proves that it is one.
    let leadership = match node.consensus.route(true) {
        Ok(Route::Local(group)) => Some(group.read().await.map(|state| (group, state))),
        Ok(Route::Remote(_)) | Err(_) => None,
    };

    if let Some(Ok((group, state))) = leadership {
        let gone = without.into_iter().flat_map(|names| names.split(','));
        let gone = gone.filter_map(|name| name.parse::<NodeId>().ok()).collect();

        // A node may settle or appear while the workers are asked, so the reports are checked before and after.
        let reported = check_reports(node, &state, &gone);
        let lacking = without_logs::lacking(node, &state).await;
        let mut living = node.registry.reports().living_stores(Instant::now());
        for store in without_configuration(node, &state).await {
            living.remove(&store);
        }

        // While a recovery waits in `locking`, it has discarded nothing, and the plan keeps all that the storages have.
        let witnesses = match lacking {
            Some(_) => Vec::new(),
            None => discarded::ask(node, &state).await.map_err(nothing)?,
        };
        for witness in &witnesses {
            living.remove(&witness.storage.store);
        }

        let forced = match (lacking, without_lost(&state, &living)) {
            (None, Err(NoChange::Nothing(why))) if witnesses.is_empty() => {
                return Err(nothing(why));
            }
            _ if let Err(why) = reported => return Err(nothing(why)),
            // The plan that abandons the logs also covers the config team, so the operator should not need both.
            (None, Ok(change)) if remaining_logs::are_too_few(&change.recorded, &living) => {
                return Err(nothing("the recovery is locking the logs; retry shortly".to_owned()));
            }
            (None, Ok(change)) if witnesses.is_empty() => without_members(&state, change),
            (None, change @ (Ok(_) | Err(NoChange::Nothing(_)))) => {
                let base = change.ok().map(|change| without_members(&state, change));
                discarded::give_up(&state, base, &witnesses, now_ms).map_err(nothing)?
            }
            (lacking, change) => {
                // Only a director that is stalled in `locking` has the storages save the logs' commits.
                let logs = match lacking {
                    Some(_) => remaining_logs::ask(node, &state, &gone).await.map_err(nothing)?,
                    None => Vec::new(),
                };
                let told = without_logs::ask(node, &state, &gone).await.map_err(nothing)?;

                let why = lacking.or(change.err().map(|why| why.to_string()));
                without_logs::change(&state, &why.unwrap_or_default(), &told, &logs, now_ms)
                    .map_err(nothing)?
            }
        };
        check_reports(node, &state, &gone).map_err(nothing)?;
        return Ok(to_force(group, forced));
    }

    let unconfirmed = leadership.and_then(Result::err);
    let inputs =
        inputs::gather(&node.founder, node.env.started_at, &BootstrapTrace::default()).await?;
    let refusal = match abandonment(&inputs) {
        Ok(abandonment) => return Ok(without_leader::to_abandon(abandonment)),
        Err(refusal) => refusal,
    };

    match (recovery_option(&inputs, now_ms), unconfirmed) {
        (Ok(_), _) if has_just_started(node) => Err(nothing(COLLECTING.to_owned())),
        (Ok(option), _) => Ok(to_found(&inputs, option)),
        // The group is only slow. It may still have lost logs or storages, which the failed read would have shown.
        (Err(NoOption::Alive(_)), Some(failure)) => Err(failure),
        (Err(alive @ NoOption::Alive(_)), None) => Err(nothing(format!("{alive}; {refusal}"))),
        (Err(none), _) => Err(nothing(none.to_string())),
    }
}

/// Returns true until nodes that were started together with this one have had the time to report.
fn has_just_started(node: &Node) -> bool {
    node.env.started_at.elapsed() < REPORT_LIFE
}

/// Checks that a log or storage which no report shows as running is really unavailable.
///
/// # Errors
/// Its node may not have had the time to report, or is still starting its workers and is not among `gone`.
fn check_reports(node: &Node, state: &ClusterState, gone: &BTreeSet<NodeId>) -> Result<(), String> {
    let (reports, now) = (node.registry.reports(), Instant::now());
    if has_just_started(node) || !reports.has_listened(now) {
        return Err(COLLECTING.to_owned());
    }

    for layout in state.recorded.iter().chain(&state.ready).map(|it| &it.config.layout) {
        let storages = layout.storage_teams.iter().flat_map(StorageTeam::everybody);
        let logs = layout.logs.iter().map(|log| &log.service);
        let mut nodes = storages.map(|(_, service)| service).chain(logs).map(|it| &it.node);
        if let Some(starting) = nodes.find(|it| reports.is_starting(now, it) && !gone.contains(it))
        {
            return Err(format!(
                "{starting} is still starting; retry shortly. If nothing changes, add it to `plinth recover --without` for a plan that gives up its workers which do not run"
            ));
        }
    }
    Ok(())
}

/// Those of the config team that lack a part of the tag which the logs have dropped, as after their disks were put
/// back to an earlier time. They run, and can confirm nothing.
async fn without_configuration(node: &Node, state: &ClusterState) -> Vec<StoreId> {
    let running = node.registry.reports().running_stores(Instant::now());
    let team = state.recorded.iter().flat_map(|recorded| recorded.config.layout.config_team());
    let team = team.filter_map(|member| running.get_key_value(&member.store));
    let asked = team.map(|(&store, pid)| async move {
        let (peers, target) = (node.env.context.peers(), Target::from(pid));
        let status = peers.call(&target, &storage::STATUS, &Nothing {}, None, ASK_LIMIT).await;
        status.is_ok_and(|status| status.lacks.contains(&Tag::SYSTEM)).then_some(store)
    });
    join_all(asked).await.into_iter().flatten().collect()
}

fn nothing(why: String) -> Failure {
    Failure::new(ErrorCode::NotFound, why)
}

fn names<'a>(services: impl IntoIterator<Item = &'a ServiceRef>) -> String {
    let names: Vec<String> = services.into_iter().map(ToString::to_string).collect();
    names.join(", ")
}

/// Gives the plan the name that stands for all that it says.
fn named(mut plan: RecoveryPlan) -> RecoveryPlan {
    let text = serde_json::to_vec(&plan).unwrap_or_default();
    plan.id = format!("{:08x}", crc32c::crc32c(&text));
    plan
}

fn to_found(inputs: &Inputs, option: RecoveryOption) -> (RecoveryPlan, Act) {
    let problem = match decide(inputs).decision {
        Decision::Unready { obstacle } => obstacle.to_string(),
        Decision::Wait { missing } => format!("waiting for {}", describe_missing(&missing)),
        _ => "a majority of the coordinators is unavailable".to_owned(),
    };
    let members = names(&option.members);
    let action = match (&option.recorded, option.source) {
        (Some(recorded), BootstrapSource::Manifests) => format!(
            "found the coordinators' group of {members} with a configuration of epoch {} that is rebuilt from the workers' data",
            recorded.stamp().epoch
        ),
        (Some(recorded), _) => format!(
            "found the coordinators' group of {members} with the configuration at {}",
            recorded.stamp()
        ),
        (None, _) => format!("found the coordinators' group of {members} for a new cluster"),
    };
    let mut risks: Vec<String> = option.doubts.iter().map(ToString::to_string).collect();
    let mut losses = Vec::new();

    // Even a configuration that is proven to be the newest may name too few surviving logs.
    if option.recorded.is_some() || option.resumption.is_some() {
        risks.push("this plan starts only the coordinators; if logs or shards are lost too, run `plinth recover` again for a plan that names them".to_owned());
    }
    if let Some(resumption) = option.resumption {
        risks.extend(losses::consequences(option.recorded.as_deref(), resumption));
        losses.push(losses::of_founding(option.recorded.as_deref(), option.floor.version));
    }
    let plan = RecoveryPlan {
        id: String::new(),
        problem,
        action,
        source: option.source,
        storage: option.from.as_ref().map(|keeper| keeper.service.clone()),
        coordinators: option.members.iter().cloned().collect(),
        risks,
        losses,
        recorded: option.recorded.as_deref().cloned(),
        abandoned_group: None,
    };
    (named(plan), Act::Found(Box::new(option)))
}

async fn found(node: &Arc<Node>, option: RecoveryOption, action: &str) -> Result<(), Failure> {
    let RecoveryOption {
        recorded,
        from,
        source,
        members,
        former,
        mut renounce,
        floor,
        resumption,
        ..
    } = option;
    renounce.extend(recorded.as_ref().map(|recorded| recorded.config.group_id));
    let mut founding = Founding {
        recorded: recorded.map(Arc::unwrap_or_clone),
        storage: from.map(|keeper| keeper.service),
        loss_floor: resumption.and_then(Resumption::loss_floor),
        ..new_founding(&node.env, source, floor)
    };

    // No director serves the floor's epoch, so the event has an id of its own, between those of the two groups.
    let last = founding.recorded.as_ref().map(Recorded::stamp).unwrap_or_default();
    founding.events = vec![event(node, Stamp { epoch: founding.epoch_floor, ..last }, action)];

    let plan = plan_ballot(&node.env, [&members, &former], Quorum::All, renounce, founding);
    let mut heard = 0;
    for _ in 0..BALLOTS {
        match hold_ballot(&node.founder, &plan, heard, None).await {
            BallotOutcome::Chosen => return Ok(()),
            BallotOutcome::Founded => {
                let detail = "a group was founded meanwhile: see /v1/status";
                return Err(Failure::new(ErrorCode::Superseded, detail));
            }
            BallotOutcome::Failed { highest } => heard = highest,
        }
    }
    Err(no_quorum(format!("not all of {} take part", names(&members))))
}

/// A change of the recorded configuration that lets recovery go on.
#[derive(Debug)]
struct Change {
    expected: ConfigVersion,
    recorded: Recorded,
    lost: Vec<StorageMember<ServiceRef>>,
}

/// Why the config team can't go on with the storages that are left.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum NoChange {
    /// Nobody waits for it.
    #[error("{0}")]
    Nothing(String),
    /// Nobody is there.
    #[error("no storage of the config team is available; its members were {0}")]
    Nobody(String),
}

/// A configuration that is to take the place of the recorded one, in the operator's words.
#[derive(Debug)]
struct Forced {
    expected: ConfigVersion,
    recorded: Recorded,
    problem: String,
    action: String,
    risks: Vec<String>,
    losses: Vec<Loss>,
}

/// The recorded configuration without the storages of its config team that are not there, if the
/// system transaction waits for them: a majority of this team, or of that of the last ready epoch, is
/// not there. Each storage that stays has everything, or it is in the logs.
fn without_lost(state: &ClusterState, living: &BTreeSet<StoreId>) -> Result<Change, NoChange> {
    let nothing = |why: &str| Err(NoChange::Nothing(why.to_owned()));
    let Some(recorded) = &state.recorded else {
        return nothing("no layout is recorded yet: the founding continues automatically");
    };
    if state.appointed.is_some() && state.ready_epoch == state.epoch {
        return nothing(&format!(
            "epoch {} is ready, so no manual recovery is needed",
            state.epoch
        ));
    }
    let is_there = |member: &StorageMember<ServiceRef>| living.contains(&member.store);
    let has_majority = |recorded: &Recorded| {
        let team = recorded.config.layout.config_team();
        2 * team.iter().filter(|member| is_there(member)).count() > team.len()
    };
    if has_majority(recorded) && state.ready.as_ref().is_none_or(has_majority) {
        return nothing(
            "a majority of the config team is available, so a manual recovery would not help; see /v1/status",
        );
    }
    let mut next = recorded.clone();
    let mut lost = Vec::new();
    for team in &mut next.config.layout.storage_teams {
        if team.tag == Tag::SYSTEM {
            lost.extend(team.members.iter().filter(|member| !is_there(member)).cloned());
            lost.iter().for_each(|member| team.drop_member(member.store));
            if team.members.is_empty() {
                let who = names(lost.iter().map(|member| &member.service));
                return Err(NoChange::Nobody(who));
            }
        }
    }
    let expected = recorded.config.config_version;
    next.config.config_version = expected.next();
    Ok(Change { expected, recorded: next, lost })
}

fn without_members(state: &ClusterState, change: Change) -> Forced {
    let Change { expected, recorded, lost } = change;
    let stay = names(recorded.config.layout.config_team().iter().map(|member| &member.service));
    let mut risks: Vec<String> = lost
        .iter()
        .map(|member| {
            format!(
                "{} (store {}) will no longer hold the configuration; if it returns, its copy is ignored",
                member.service, member.store
            )
        })
        .collect();
    risks.push(format!(
        "until it is copied again, only {stay} and the logs have the configuration; if they are lost together with the coordinators' disks, an older configuration could be mistaken for the newest"
    ));
    risks.extend(unheard_evidence(state, &lost));
    Forced {
        expected,
        recorded,
        problem: "a majority of the storages that hold the configuration is unavailable".to_owned(),
        action: format!("keep the configuration on {stay} alone, and begin a new epoch"),
        risks,
        losses: Vec::new(),
    }
}

/// Returns the risk that the services which the recovery has not heard have commits that it lacks.
fn unheard_evidence(state: &ClusterState, lost: &[StorageMember<ServiceRef>]) -> Option<String> {
    let layout = &state.recorded.as_ref()?.config.layout;
    let earlier_logs = state.ready.iter().flat_map(|ready| &ready.config.layout.logs);
    let unused = earlier_logs.filter(|log| !layout.names_store(log.store));

    let unheard = unused.map(|log| &log.service).chain(lost.iter().map(|member| &member.service));
    let unheard = names(unheard);
    (!unheard.is_empty()).then(|| {
        format!(
            "the recovery has kept the commits up to version {}, which are all unless a log's disk has lost synced writes; in that case, acknowledged commits that are only on {unheard} will be lost",
            layout.recovery_version
        )
    })
}

fn to_force(group: Group, forced: Forced) -> (RecoveryPlan, Act) {
    let Forced { expected, recorded, problem, action, risks, losses } = forced;
    let plan = RecoveryPlan {
        id: String::new(),
        problem,
        action,
        source: BootstrapSource::Raft,
        storage: None,
        coordinators: group.members().into_iter().map(|member| member.service).collect(),
        risks,
        losses,
        recorded: Some(recorded.clone()),
        abandoned_group: None,
    };
    (named(plan), Act::Force { group, expected, recorded: Box::new(recorded) })
}

#[cfg(test)]
mod tests;
