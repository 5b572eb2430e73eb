//! Has each storage verify what the checksums of rows do not cover, and polls for damage that storages have met by themselves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::check::{CheckPass, ReplicaDamage, SCRUB, ScrubRequest, SkippedReplica};
use plinth_api::{CallError, ErrorCode};
use plinth_types::{Key, StoreId, Tag};
use tokio::time::{Instant, sleep};

use super::comparison::{CHECKSUM_TIMEOUT, CONFIRMATION_DELAY, PATIENCE};
use super::passes::{self, ScrubOutcome};
use super::repair::repair;
use super::vote::Member;
use super::{peer, report};
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::plan::Plan;

/// The interval at which storages are asked for damage that they already know of.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

enum Response {
    Progress {
        is_done: bool,
    },
    /// The storage has damage. It names the key if that is in a value of the history.
    Damaged(Option<Key>),
    Unavailable(String),
}

/// Returns every member, with one of its tags.
fn members(plan: &Plan) -> BTreeMap<StoreId, (&Member, Tag)> {
    let teams = plan.recorded.current_teams();
    teams.flat_map(|team| team.members.iter().map(|it| (it.store, (it, team.tag)))).collect()
}

/// Takes one step at each storage that the pass has yet to scrub. Also returns the total time that they spent.
pub(super) async fn step(
    ctx: &EpochContext,
    plan: &Plan,
    pass: &CheckPass,
) -> (ScrubOutcome, Duration) {
    let members = members(plan);
    let steps = pass.unscrubbed.iter().filter_map(|store| members.get(store));
    let steps = steps.map(|&(member, tag)| async move {
        // The pass has already waited for a replica that it has skipped.
        let was_skipped = pass.skipped.iter().any(|it| it.store == member.store);
        let deadline = Instant::now() + if was_skipped { Duration::ZERO } else { PATIENCE };
        let (mut response, time) = scrub(ctx, member, Some(pass.started_unix_ms), deadline).await;

        // The storage's next step repeats the read that has failed.
        if let Response::Damaged(Some(key)) = &response
            && let Some(owner) = plan.recorded.shards.tag_of(key.as_bytes())
            && repair(ctx, pass, member, key, plan.layout().team(owner)).await
        {
            response = Response::Progress { is_done: false };
        }
        (member, tag, (response, time))
    });

    let (mut outcome, mut work) = (ScrubOutcome::default(), Duration::ZERO);
    for (member, tag, (response, time)) in join_all(steps).await {
        let Member { store, service } = member.clone();
        work += time;
        match response {
            Response::Progress { is_done } => outcome.remaining.extend((!is_done).then_some(store)),
            Response::Damaged(_) => {
                outcome.damaged.push(ReplicaDamage::of_store(service, store, tag));
            }
            Response::Unavailable(reason) => {
                outcome.skipped.push(SkippedReplica { service, store, reason });
            }
        }
    }
    (outcome, work)
}

/// Reports the damage that a storage's engine or commits have met, without waiting for a pass to reach it.
pub(super) async fn poll(ctx: &EpochContext, current: &CurrentPlan) {
    loop {
        sleep(POLL_INTERVAL).await;
        let plan = Arc::clone(&current.borrow());
        let known = ctx.check.current().map(|it| it.damaged).unwrap_or_default();
        let mut members = members(&plan);
        members.retain(|store, _| known.iter().all(|damage| damage.store != *store));

        let polls = members.into_values().map(|(member, tag)| async move {
            let (response, _) = scrub(ctx, member, None, Instant::now()).await;
            let damage = ReplicaDamage::of_store(member.service.clone(), member.store, tag);
            matches!(response, Response::Damaged(_)).then_some(damage)
        });
        for damage in join_all(polls).await.into_iter().flatten() {
            if current.borrow().members().contains_key(&damage.store) {
                report(ctx, &damage);
                ctx.check
                    .update(|it| passes::suspect(it, &damage, ctx.service.runtime().unix_ms()));
            }
        }
    }
}

/// Asks a storage until it responds or the deadline passes, and confirms damage by a second request.
async fn scrub(
    ctx: &EpochContext,
    member: &Member,
    pass: Option<u64>,
    deadline: Instant,
) -> (Response, Duration) {
    let request = ScrubRequest { epoch: ctx.epoch, store: member.store, pass };
    let mut is_suspected = false;
    loop {
        let started = Instant::now();
        match ask(ctx, member, &request).await {
            Response::Damaged(_) if !is_suspected => is_suspected = true,
            Response::Unavailable(_) if Instant::now() < deadline => {}
            response @ Response::Progress { .. } => return (response, started.elapsed()),
            response => return (response, Duration::ZERO),
        }
        sleep(CONFIRMATION_DELAY).await;
    }
}

async fn ask(ctx: &EpochContext, member: &Member, request: &ScrubRequest) -> Response {
    let Some(peer) = peer(ctx, &member.service) else {
        return Response::Unavailable("the storage is not running".to_owned());
    };
    match ctx.call(&peer, SCRUB, request, CHECKSUM_TIMEOUT).await {
        Ok(progress) => Response::Progress { is_done: progress.is_done },
        Err(error) if error.code() == Some(ErrorCode::Damaged) => {
            tracing::warn!(service = %peer.service, %error, "a replica cannot read its data");
            match error {
                CallError::Problem(problem) => Response::Damaged(problem.damaged_key()),
                _ => Response::Damaged(None),
            }
        }
        Err(error) => Response::Unavailable(error.to_string()),
    }
}
