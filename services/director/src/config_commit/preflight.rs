//! Checks that the config team can store a requested change, before that change is recorded.
//!
//! An epoch commits without the config team, but a change and a recovery each need a majority of it. If two storages of
//! three hang, a recorded change would end the epoch, and no other could become ready. Such a change is refused instead.
//!
//! The changes that look like a repair are refused too: draining a node or lowering `storage_lost_ms` needs the same
//! majority, as does the replacement that would follow. The way out is to end the epoch. The coordinators then record
//! changes themselves, and offer a manual recovery.
//!
//! No invariant depends on this check. A storage that fails just after it still ends the epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_api::storage::{self, SHARD_CONFIG, ShardConfigQuery};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::Failure;
use plinth_system_config::StorageMember;
use plinth_types::{ServiceRef, Tag};
use tokio::time::{Instant, sleep, timeout_at};

use super::persist::running;
use crate::config::{CONFIG_TEAM_TIMEOUT, RETRY};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::RedactedError;

type Member = StorageMember<ServiceRef>;

/// The check, with the memory of its last failure.
#[derive(Clone, Debug, Default)]
pub(crate) struct Preflight {
    /// The time and the message of the last refusal.
    last_refusal: Option<(Instant, String)>,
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
        queued_at: Instant,
    ) -> Result<(), Failure> {
        // The changes that queued behind a refused one share its result. If each waited in turn, their callers would time
        // out, and callers that retry would keep the distributor from its rounds.
        if let Some((refused_at, detail)) = &self.last_refusal
            && queued_at < *refused_at
        {
            return Err(Failure::new(ErrorCode::NotReady, detail.clone()));
        }

        let Err(obstacles) = await_majority(ctx, team).await else { return Ok(()) };
        let obstacles: Vec<String> =
            obstacles.iter().map(|(service, reason)| format!("{service}: {reason}")).collect();
        let detail = format!(
            "the change was not made, because no majority of the config team can store it ({}); start or repair these storages; if they are lost for good, end the epoch with `POST /v1/recoveries`, then run `plinth recover`",
            obstacles.join("; ")
        );
        tracing::warn!(detail, "a change of the configuration is refused");
        self.last_refusal = Some((Instant::now(), detail.clone()));
        Err(Failure::new(ErrorCode::NotReady, detail))
    }
}

/// Asks the members until a majority has passed. After the timeout, returns the others, each with its reason.
async fn await_majority(
    ctx: &EpochContext,
    team: &[Member],
) -> Result<(), BTreeMap<ServiceRef, String>> {
    let deadline = Instant::now() + CONFIG_TEAM_TIMEOUT;
    let ask = |member: Member, pause: Duration| async move {
        sleep(pause).await;
        let result = probe(ctx, &member).await;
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
async fn probe(ctx: &EpochContext, member: &Member) -> Result<(), String> {
    let peer = running(ctx, member.store, &member.service)?;

    // The caller's deadline ends a call to a storage that hangs.
    let limit = CONFIG_TEAM_TIMEOUT * 2;
    let status = ctx.call(&peer, storage::STATUS, &Nothing {}, limit).await;
    let status = status.map_err(|error| RedactedError(&error).to_string())?;
    if status.store != member.store || status.lacks.contains(&Tag::SYSTEM) {
        return Err("it has lost its copy".to_owned());
    }
    if status.epoch != ctx.epoch {
        return Err(format!("it has not joined epoch {}", ctx.epoch));
    }
    if status.is_full {
        return Err("its disk is full".to_owned());
    }

    // A storage whose disk hangs still reports its status, but this query waits for the write in flight. Damaged rows are
    // no obstacle, because the storage reports them only until its next flush.
    let query = ShardConfigQuery { version: None, wait_ms: 0 };
    match ctx.call(&peer, SHARD_CONFIG, &query, limit).await {
        Err(error) if error.code() != Some(ErrorCode::Damaged) => {
            Err(RedactedError(&error).to_string())
        }
        Ok(_) | Err(_) => Ok(()),
    }
}
