//! How a change of the configuration is made: passed on to the director of an epoch that is ready, made
//! here while none is.
//!
//! So a recovery that can't go on can always be configured out of. What is made here is durable in a
//! majority of the coordinators and voids the appointment: the next epoch begins, and its system
//! transaction brings the change into storage. The answer says so.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use http::HeaderValue;
use plinth_api::config::PatchState;
use plinth_api::config_change::{ConfigChange, ConfigChanged};
use plinth_api::events::{CONFIG, ClusterEvent};
use plinth_api::nodes::{self, OrderNode};
use plinth_api::{CallError, ErrorCode, Target};
use plinth_service::{ChangeRequest, Failure, changed};
use plinth_system_config::{NodeState, NodeStateError, Recorded};
use plinth_types::ServiceRef;
use tokio::time::{Instant, sleep};

use super::{Forwarded, Shared};
use crate::config::{CHANGE_FORWARD_LIMIT, CHANGE_LIMIT, READY_POLL, RECOVERY_PATIENCE};
use crate::consensus::{Group, Route};
use crate::node::Node;
use crate::state::{Applied, ClusterState, Command, Refusal};

/// Has the leader make a change, which may be this one.
///
/// # Errors
/// Why it is not made.
pub(super) async fn carry_out(
    node: Shared,
    Forwarded(forwarded): Forwarded,
    request: impl Into<ChangeRequest>,
) -> Result<Response, Failure> {
    let request = request.into();
    match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            let made = apply(Arc::clone(&node), group, request);
            let (by, answer) = node.env.run_to_completion("change", made).await?;
            Ok(changed(HeaderValue::try_from(by.to_string()).ok(), answer))
        }
        Route::Remote(leader) => {
            let peers = node.env.context.peers();
            let answer = request.ask(peers, &leader.target, CHANGE_FORWARD_LIMIT).await?;
            Ok(changed(answer.served_by, answer.body))
        }
    }
}

/// Makes a change at the leader, or has the director do it. A recovery gets time to become ready
/// first. Answers who has.
async fn apply(
    node: Arc<Node>,
    group: Group,
    request: ChangeRequest,
) -> Result<(ServiceRef, ConfigChanged), Failure> {
    // A simulation has no time to wait for a recovery to be stuck.
    let is_impatient = node.env.context.runtime().fault("coordinator.impatient");
    let patience = if is_impatient { Duration::ZERO } else { RECOVERY_PATIENCE };
    let deadline = Instant::now() + patience;
    let me = || node.env.context.service().clone();
    loop {
        let state = group.read().await?;
        let is_late = Instant::now() >= deadline;
        match (state.ready_director(), &state.recorded) {
            (Some(appointed), _) => {
                let (peers, director) = (node.env.context.peers(), Target::from(&appointed.pid));
                match request.ask(peers, &director, CHANGE_LIMIT).await {
                    // It has only just become ready, or is just ending.
                    Err(error) if !is_late && is_away(&error) => {}
                    answer => return Ok((appointed.service.clone(), answer?.body)),
                }
            }
            (None, Some(recorded)) => {
                let nodes = node.registry.summary();
                let mut judged = request.judge(recorded, &nodes)?;
                if judged.next.is_some() {
                    check_recordable(&request.change, &state)?;
                }
                let Some(next) = judged.next.take_if(|_| !request.dry_run) else {
                    let unmade = judged.unmade(request.dry_run);
                    return Ok((me(), judged.answer(unmade, state.epoch)));
                };
                if is_late {
                    let (config_version, what) = (next.config.config_version, &judged.what);
                    tracing::info!(target: "plinth_audit", %config_version, what, "the configuration is changed while no epoch is ready");
                    let unix_ms = node.env.context.runtime().unix_ms();
                    let command = command(&request, recorded, next, what, unix_ms)?;
                    if is_recorded(&node, &group, command).await? {
                        return Ok((me(), judged.answer(PatchState::Recorded, state.epoch)));
                    }
                }
            }
            (None, None) => {
                let detail = "no configuration is recorded yet; a new cluster takes its parameters from the cluster file";
                return Err(Failure::new(ErrorCode::NotReady, detail));
            }
        }
        sleep(READY_POLL).await;
    }
}

/// Whether the coordinators may record a change themselves, that is without a proof that it is in storage.
fn check_recordable(change: &ConfigChange, state: &ClusterState) -> Result<(), Failure> {
    match change {
        ConfigChange::Node(OrderNode { node, standing: NodeState::Removed, .. }) => {
            // The config team of the last ready epoch must confirm the next one.
            let ready = state.ready.iter().flat_map(|ready| ready.config.remaining_on(node));
            let services: Vec<ServiceRef> = ready.collect();
            if services.is_empty() {
                return Ok(());
            }
            let node = node.clone();
            Err(nodes::refused(&NodeStateError::Remaining { node, services }).into())
        }
        ConfigChange::FormatLevel(_)
        | ConfigChange::Parameters(_)
        | ConfigChange::Node(_)
        | ConfigChange::User(_)
        | ConfigChange::Accounts(_)
        | ConfigChange::Issuer(_)
        | ConfigChange::ClientTrust(_)
        | ConfigChange::Backup(_)
        | ConfigChange::Shards(_)
        | ConfigChange::Coordinators(_) => Ok(()),
    }
}

/// The entry of Raft's log that makes a change. Every release knows these, so that a log can be read by an older
/// coordinator too.
fn command(
    request: &ChangeRequest,
    recorded: &Recorded,
    next: Recorded,
    what: &str,
    unix_ms: u64,
) -> Result<Command, Failure> {
    let event = ClusterEvent::new(CONFIG, next.stamp(), 0, unix_ms, &request.change.summary(what));
    let events = vec![ClusterEvent { author: request.author.name(), ..event }];

    let (expected, what) = (recorded.config.config_version, what.to_owned());
    match &request.change {
        ConfigChange::Parameters(_) => {
            Ok(Command::Configure { expected, parameters: next.config.parameters, what, events })
        }
        ConfigChange::FormatLevel(order) => {
            Ok(Command::Raise { expected, level: order.level, what, events })
        }
        ConfigChange::Node(OrderNode { node, .. }) => {
            let entry = next.config.nodes.get(node).cloned();
            let entry =
                entry.ok_or_else(|| Failure::new(ErrorCode::Internal, "the node is lost"))?;
            Ok(Command::Order { expected, node: node.clone(), entry, what, events })
        }
        // Raft's members change only while a director can put who they are into storage. Gateways hear of users
        // and backups from a director.
        ConfigChange::Coordinators(_)
        | ConfigChange::User(_)
        | ConfigChange::Accounts(_)
        | ConfigChange::Issuer(_)
        | ConfigChange::ClientTrust(_)
        | ConfigChange::Backup(_)
        | ConfigChange::Shards(_) => Err(Failure::new(ErrorCode::NotReady, "no epoch is ready")),
    }
}

/// Whether a change is made here. It is not where an epoch has become ready or another configuration
/// was recorded meanwhile.
async fn is_recorded(node: &Node, group: &Group, command: Command) -> Result<bool, Failure> {
    match group.submit(command).await? {
        Applied::Refused(Refusal::Ready(_) | Refusal::Changed { .. }) => Ok(false),
        Applied::Refused(refusal) => Err(Failure::new(ErrorCode::NotReady, refusal.to_string())),
        Applied::Nothing | Applied::Done | Applied::Appointed(_) => {
            node.env.context.runtime().mark("coordinator.configured");
            Ok(true)
        }
    }
}

/// Whether the director is not there, or not there yet: the request had no effect then.
fn is_away(error: &CallError) -> bool {
    match error.code() {
        Some(ErrorCode::NotReady | ErrorCode::WrongIncarnation) => true,
        Some(_) => false,
        None => error.had_no_effect(),
    }
}
