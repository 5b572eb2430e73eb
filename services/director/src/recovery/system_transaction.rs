//! `system_transaction`: the configuration goes into the cluster's own storage, and with it the
//! whole pipeline is proved before a client may use it.
//!
//! First the readiness check: every component is there, answers, and is in this epoch. Then the
//! transaction, through a commit proxy like any other commit: sequencer → commit proxy → resolver →
//! logs → storage. It is the first of its epoch and alone in its version. It has succeeded when
//! the commit is acknowledged *and* its proof is complete ([`crate::config_commit::persist`]). A failure or
//! a timeout ends the director; only for storages that are not there at all it waits, stalled. **Keeps: the configuration is
//! durable in storage before any client commit of the epoch** (invariant 6), so that the loss of
//! every coordinator loses nothing (invariant 11).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use plinth_api::commit_proxy::Peer;
use plinth_api::diagnosis::Blocker;
use plinth_api::events::ClusterEvent;
use plinth_api::{Nothing, commit_proxy, log, resolver, sequencer};
use plinth_system_config::{LastRecovery, Layout, StorageMember};
use plinth_telemetry::untraced;
use plinth_types::{Epoch, ServiceRef};
use tokio::time::{Instant, sleep};

use super::reading_layout::Read;
use crate::config::{ASSIGN_LIMIT, RETRY};
use crate::config_commit::events;
use crate::config_commit::persist::persist;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Plan;
use crate::epoch::registry::{Registry, WorkerStatus};
use crate::historian;

/// Stores the configuration, and returns the record of this recovery that was stored with it.
pub(crate) async fn run(
    ctx: &EpochContext,
    plan: &Plan,
    read: &Read,
    changes: Vec<ClusterEvent>,
) -> Result<LastRecovery, Fatal> {
    assert!(
        ctx.live.is_recorded() && !ctx.live.accepts_commits(),
        "invariant 6: the configuration is stored after it is recorded, and before a client commits"
    );

    // A component that is not ready would only make the transaction time out, without saying which one is at fault.
    untraced(check_components(ctx, plan)).await?;

    // Another epoch could not replace a majority of the config team either, so the time limit begins only once that is up.
    await_storages(ctx, plan, read).await;
    let timeout = Duration::from_millis(plan.parameters().system_transaction_timeout_ms);
    let deadline = Instant::now() + timeout;
    let last_recovery = last_recovery(ctx, plan, read);

    // The transaction also stores the events of changes that were recorded, but may never have been committed.
    let mut history = read.coordinated.unstored_events.clone();
    history.push(events::recovery(&plan.recorded, &last_recovery, &ctx.accepted.appointment));
    history.extend(changes);

    // No client can commit yet, so any other version than the epoch's first means that something else has.
    let version = persist(ctx, plan, &last_recovery, read.ready(), &history, deadline).await?;
    if version != plan.versions.first {
        return Err(Fatal::new(format!(
            "the system transaction got version {version} and not the epoch's first, {}",
            plan.versions.first
        )));
    }

    // An operator's layout without logs stays the ready one until an epoch gets past this point.
    if let Some(ready) = read.ready()
        && ready.config.layout.logs.is_empty()
    {
        historian::reconcile(ctx, plan, timeout).await?;
    }
    Ok(last_recovery)
}

/// Checks that every component responds, and serves this epoch.
async fn check_components(ctx: &EpochContext, plan: &Plan) -> Result<(), Fatal> {
    let checks = plan.components().map(|peer| async move {
        let (epoch, is_open) = status(ctx, plan, peer).await?;
        if epoch > ctx.epoch {
            Err(Fatal::superseded(format_args!("{} serves epoch {epoch}", peer.service)))
        } else if epoch < ctx.epoch {
            Err(Fatal::of(&peer.service, format_args!("is of epoch {epoch}, not ready")))
        } else if !is_open {
            Err(Fatal::of(&peer.service, "does not accept the epoch's pushes"))
        } else {
            Ok(())
        }
    });
    try_join_all(checks).await.map(drop)
}

/// A component's epoch, and for a log whether it accepts that epoch's pushes.
async fn status(ctx: &EpochContext, plan: &Plan, peer: &Peer) -> Result<(Epoch, bool), Fatal> {
    const DOING: &str = "the readiness check";
    let recruits = &plan.recruits;
    if *peer == recruits.sequencer {
        let endpoint = sequencer::STATUS;
        let status = ctx.tell(peer, DOING, endpoint, &Nothing {}, ASSIGN_LIMIT).await?;
        Ok((status.epoch, true))
    } else if recruits.commit_proxies.contains(peer) {
        let endpoint = commit_proxy::STATUS;
        let status = ctx.tell(peer, DOING, endpoint, &Nothing {}, ASSIGN_LIMIT).await?;
        Ok((status.epoch, true))
    } else if recruits.resolvers.contains(peer) {
        let endpoint = resolver::STATUS;
        let status = ctx.tell(peer, DOING, endpoint, &Nothing {}, ASSIGN_LIMIT).await?;
        Ok((status.epoch, true))
    } else {
        let status = ctx.tell(peer, DOING, log::STATUS, &Nothing {}, ASSIGN_LIMIT).await?;
        Ok((status.locked, status.open))
    }
}

/// Waits until a majority of this epoch's config team can confirm the configuration, and a majority of the last ready epoch's.
///
/// The earlier team must confirm too. A bootstrap that heard only its members would otherwise take their configuration for
/// the newest (invariant 11).
async fn await_storages(ctx: &EpochContext, plan: &Plan, read: &Read) {
    let mut live = ctx.live.subscribe();
    let mut registry = ctx.registry();
    loop {
        let joined: BTreeSet<ServiceRef> = live
            .borrow_and_update()
            .iter()
            .flat_map(|live| live.directory.iter().map(|placed| placed.service.clone()))
            .collect();
        let nodes = registry.borrow_and_update().clone();

        let mut lacking = absent_majority(plan, plan.layout(), &joined, &nodes);
        if lacking.is_none()
            && let Some(ready) = read.ready()
        {
            lacking = absent_majority(plan, &ready.config.layout, &joined, &nodes);
        }
        let Some(blocker) = lacking else { break };

        ctx.blocked(blocker);
        tokio::select! {
            biased;
            Ok(()) = live.changed() => {}
            Ok(()) = registry.changed() => {}
            () = sleep(RETRY) => {}
        }
    }
    ctx.unblocked();
}

/// Blames the absent members of a layout's config team, unless the others are a majority. The services in `joined` have joined
/// this epoch.
fn absent_majority(
    plan: &Plan,
    layout: &Layout<ServiceRef>,
    joined: &BTreeSet<ServiceRef>,
    nodes: &Registry,
) -> Option<Blocker> {
    let team = layout.config_team();
    let mut absent = Vec::new();
    let mut blamed = Vec::new();
    for StorageMember { store, service } in team {
        // A member that has left the team need not join the epoch, because it is sent the configuration directly.
        let is_running = matches!(nodes.find(service, *store), WorkerStatus::Up(_));
        let is_member = plan.layout().config_team().iter().any(|member| member.store == *store);
        let can_confirm = if is_member { joined.contains(service) } else { is_running };
        if can_confirm {
            continue;
        }

        blamed.push(&service.node);
        if is_running {
            absent.push(format!("{service} (it hangs, or its disk is full)"));
        } else {
            absent.push(service.to_string());
        }
    }

    let present = team.len() - absent.len();
    if present > team.len() / 2 {
        return None;
    }

    let reason = format!(
        "no majority of the config team is up: waiting for {}; if they never return, decide with `plinth recover`",
        absent.join(", ")
    );
    Some(Blocker::new(reason).blaming(blamed).suggesting_recovery())
}

fn last_recovery(ctx: &EpochContext, plan: &Plan, read: &Read) -> LastRecovery {
    LastRecovery {
        epoch: ctx.epoch,
        cause: ctx.accepted.appointment.cause.clone(),
        started_unix_ms: ctx.accepted.unix_ms,
        duration_ms: u64::try_from(ctx.elapsed().as_millis()).unwrap_or(u64::MAX),
        recovery_version: plan.versions.recovery,
        first_version: plan.versions.first,
        reused: plan.recruits.reused.clone(),
        made: plan.recruits.made.clone(),
        source: read.source,
        phases: ctx.progress.durations(),
    }
}
