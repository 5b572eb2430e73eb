//! Checks that the config team can store a requested change, before that change is recorded.
//!
//! An epoch commits without the config team, but a change and a recovery each need a majority of it. If two storages of
//! three hang, a recorded change would end the epoch, and no other could become ready. Such a change is refused instead.
//!
//! The changes that look like a repair are refused too: draining a node or lowering `storage_lost_ms` needs the same
//! majority, as does the replacement that would follow. The way out is to end the epoch. The coordinators then record
//! changes themselves, and offer a manual recovery.
//!
//! The check must not block a change that could succeed or help. A full disk therefore passes: commits have stopped
//! anyway, and the change may be what frees the space. So does a slow disk, if the operator allows for one.
//!
//! No invariant depends on this check. A storage that fails just after it still ends the epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_api::commit_proxy::Peer;
use plinth_api::storage::{self, SHARD_CONFIG, ShardConfigQuery};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::Failure;
use plinth_system_config::{Parameters, StorageMember};
use plinth_types::{ServiceRef, Tag};
use tokio::time::{Instant, sleep, timeout_at};

use super::persist::running;
use crate::config::{CONFIG_TEAM_TIMEOUT, RETRY};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::RedactedError;

type Member = StorageMember<ServiceRef>;

/// The requirement that a member must meet within [`CONFIG_TEAM_TIMEOUT`], weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Requirement {
    /// Report its status.
    Respond,
    /// Also serve this epoch, and finish its write in flight.
    Flush,
}

impl Requirement {
    /// Returns the requirement for a change of the parameters from `current` to `next`. A raised timeout allows for
    /// flushes that take longer than this check can wait.
    pub(super) fn for_change(current: &Parameters, next: &Parameters) -> Requirement {
        let timeout_ms = current.system_transaction_timeout_ms;
        let allows_slow_disks = timeout_ms > Parameters::default().system_transaction_timeout_ms
            || next.system_transaction_timeout_ms > timeout_ms;
        if allows_slow_disks { Requirement::Respond } else { Requirement::Flush }
    }
}

/// The check, with the memory of its last failure.
#[derive(Clone, Debug, Default)]
pub(crate) struct Preflight {
    /// The time, the unmet requirement and the message of the last refusal.
    last_refusal: Option<(Instant, Requirement, String)>,
}

impl Preflight {
    /// Waits until a majority of `team` could store a change that has been waiting since `queued_at`.
    ///
    /// # Errors
    /// `not_ready`, if that takes longer than [`CONFIG_TEAM_TIMEOUT`].
    pub(super) async fn check(
        &mut self,
        ctx: &EpochContext,
        team: &[Member],
        requirement: Requirement,
        queued_at: Instant,
    ) -> Result<(), Failure> {
        // The changes that queued behind a refused one share its result. If each waited in turn, their callers would time
        // out, and callers that retry would keep the distributor from its rounds.
        if let Some((refused_at, unmet, detail)) = &self.last_refusal
            && queued_at < *refused_at
            && requirement >= *unmet
        {
            return Err(Failure::new(ErrorCode::NotReady, detail.clone()));
        }

        let Err(obstacles) = await_majority(ctx, team, requirement).await else { return Ok(()) };
        let obstacles: Vec<String> =
            obstacles.iter().map(|(service, reason)| format!("{service}: {reason}")).collect();
        let detail = format!(
            "the change was not made, because no majority of the config team can store it ({}); start or repair these storages, or raise `system_transaction_timeout_ms` if their disks are only slow; if they are lost for good, end the epoch with `POST /v1/recoveries`, then run `plinth recover`",
            obstacles.join("; ")
        );
        tracing::warn!(detail, "a change of the configuration is refused");
        self.last_refusal = Some((Instant::now(), requirement, detail.clone()));
        Err(Failure::new(ErrorCode::NotReady, detail))
    }
}

/// Asks the members until a majority has passed. After the timeout, returns the others, each with its reason.
async fn await_majority(
    ctx: &EpochContext,
    team: &[Member],
    requirement: Requirement,
) -> Result<(), BTreeMap<ServiceRef, String>> {
    let deadline = Instant::now() + CONFIG_TEAM_TIMEOUT;
    let ask = |member: Member, pause: Duration| async move {
        // Even a timer of zero waits for the next millisecond.
        if !pause.is_zero() {
            sleep(pause).await;
        }
        let result = probe(ctx, &member, requirement).await;
        (member, result)
    };
    let mut asking = FuturesUnordered::new();
    let mut obstacles = BTreeMap::new();
    for member in team {
        asking.push(ask(member.clone(), Duration::ZERO));
        obstacles.insert(member.service.clone(), "it does not respond".to_owned());
    }

    let mut passed = 0;
    while passed <= team.len() / 2 {
        let Ok(Some((member, result))) = timeout_at(deadline, asking.next()).await else {
            return Err(obstacles);
        };
        match result {
            Ok(()) => {
                obstacles.remove(&member.service);
                passed += 1;
            }
            Err(reason) => {
                obstacles.insert(member.service.clone(), reason);
                asking.push(ask(member, RETRY));
            }
        }
    }
    Ok(())
}

/// Returns the reason why a member could not store a change now, as the error.
async fn probe(
    ctx: &EpochContext,
    member: &Member,
    requirement: Requirement,
) -> Result<(), String> {
    let peer = running(ctx, member.store, &member.service)?;

    // The caller's deadline ends a call to a storage that hangs.
    let limit = CONFIG_TEAM_TIMEOUT * 2;
    let status = ctx.call(&peer, storage::STATUS, &Nothing {}, limit).await;
    let status = status.map_err(|error| RedactedError(&error).to_string())?;
    if status.store != member.store || status.lacks.contains(&Tag::SYSTEM) {
        return Err("it has lost its copy".to_owned());
    }

    // The remaining checks depend on writes, which a full disk holds up too.
    if status.is_full || requirement == Requirement::Respond {
        return Ok(());
    }
    if status.epoch != ctx.epoch {
        return Err(format!("it has not joined epoch {}", ctx.epoch));
    }

    // A storage whose disk hangs still reports its status, but this query waits for the write in flight. Damaged rows are
    // no obstacle, because the storage reports them only until its next flush.
    let query = ShardConfigQuery { version: None, wait_ms: 0 };
    let result = tokio::select! {
        biased;
        result = ctx.call(&peer, SHARD_CONFIG, &query, limit) => result,
        () = until_full(ctx, &peer) => return Ok(()),
    };
    match result {
        Err(error) if !matches!(error.code(), Some(ErrorCode::Damaged | ErrorCode::DiskFull)) => {
            Err(RedactedError(&error).to_string())
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Waits until a storage reports a full disk. The write in flight may be the one that finds it full, and then never ends.
async fn until_full(ctx: &EpochContext, peer: &Peer) {
    loop {
        sleep(RETRY).await;
        let status = ctx.call(peer, storage::STATUS, &Nothing {}, CONFIG_TEAM_TIMEOUT).await;
        if status.is_ok_and(|status| status.is_full) {
            return;
        }
    }
}
