//! The routes for shards, which are forwarded to the director.

use axum::extract::State;
use plinth_api::shards::{
    ABANDON, AbandonShard, Boundaries, CHANGE, ChangeShards, LIST, MERGE, MOVE, MoveShard, PAUSE,
    REFUSALS, RESUME, SPLIT, Shards, ShardsChanged,
};
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_service::{Answer, Failure, Json, LED, Query, Routes, operations};
use plinth_status::coordinators::CHANGE as CHANGE_LIMIT;
use plinth_system_config::ShardChange;
use tokio::time::{Duration, Instant, sleep};

use crate::parse::NoBody;
use crate::state::HttpGateway;

const LIST_LIMIT: Duration = Duration::from_secs(3);
/// How long a request waits for a recovery, such as the one that the previous order has caused.
const RECOVERY_WAIT: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(50);

pub(crate) fn routes() -> Routes<HttpGateway> {
    operations! {
        tag = "shards";

        /// Returns the shards with their sizes, load, nodes and moves.
        observer: custom(LIST, list_shards).fails(LED);
        /// Makes a shard begin at each of the keys. This ends the epoch. These boundaries are never merged automatically.
        administrator: custom(SPLIT, split_shards).fails(LED).fails(REFUSALS);
        /// Merges the shard that begins at each key with the one before it, after moving it to that one's nodes. This ends the epoch.
        administrator: custom(MERGE, merge_shards).fails(LED).fails(REFUSALS);
        /// Moves one copy of a shard. Unless balancing is paused, it may be moved again.
        administrator: custom(MOVE, move_shard).fails(LED).fails(REFUSALS);
        /// Replaces an unavailable shard with an empty one. Its keys are lost for good, unless they are restored from a backup.
        administrator: custom(ABANDON, abandon_shard).fails(LED).fails(REFUSALS);
        /// Pauses automatic splits, merges and balancing. Repairs, drains and moves in progress continue.
        administrator: custom(PAUSE, pause_balancing).fails(LED).fails(REFUSALS);
        /// Resumes automatic splits, merges and balancing.
        administrator: custom(RESUME, resume_balancing).fails(LED).fails(REFUSALS);
    }
}

async fn list_shards(State(gateway): State<HttpGateway>) -> Answer<Shards> {
    let peers = gateway.context.peers();
    let list = |director: Target| async move {
        let listed = peers.call(&director, &LIST, &Nothing {}, None, LIST_LIMIT).await;
        listed.map_err(|error| not_ready(&format!("the director is not available: {error}")))
    };
    when_ready(&gateway, list).await
}

async fn split_shards(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(at): Json<Boundaries>,
) -> Answer<ShardsChanged> {
    order(&gateway, ShardChange::Split(at.keys.into_iter().collect())).await
}

async fn merge_shards(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(at): Json<Boundaries>,
) -> Answer<ShardsChanged> {
    order(&gateway, ShardChange::Merge(at.keys.into_iter().collect())).await
}

async fn move_shard(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(MoveShard { shard, from, to }): Json<MoveShard>,
) -> Answer<ShardsChanged> {
    order(&gateway, ShardChange::Move { tag: shard, from, to }).await
}

async fn abandon_shard(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(AbandonShard { shard }): Json<AbandonShard>,
) -> Answer<ShardsChanged> {
    order(&gateway, ShardChange::Abandon(shard)).await
}

async fn pause_balancing(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<ShardsChanged> {
    order(&gateway, ShardChange::Pause(true)).await
}

async fn resume_balancing(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<ShardsChanged> {
    order(&gateway, ShardChange::Pause(false)).await
}

fn not_ready(detail: &str) -> Failure {
    Failure::new(ErrorCode::NotReady, detail)
}

async fn order(gateway: &HttpGateway, change: ShardChange) -> Answer<ShardsChanged> {
    let (peers, order) = (gateway.context.peers(), &ChangeShards { change });
    let send = |director: Target| async move {
        let changed = peers.call(&director, &CHANGE, order, None, CHANGE_LIMIT).await;
        changed.map_err(|error| match error.code() {
            None | Some(ErrorCode::WrongIncarnation) if error.had_no_effect() => {
                not_ready(&format!("the director is not available: {error}"))
            }
            None => Failure::new(
                ErrorCode::CommitUnknownResult,
                format!("the order may have been stored; see `plinth shards`: {error}"),
            ),
            Some(_) => error.into(),
        })
    };
    when_ready(gateway, send).await
}

/// Calls the current director, and retries for a while if there is none that is ready.
async fn when_ready<T, F: Future<Output = Result<T, Failure>>>(
    gateway: &HttpGateway,
    call: impl Fn(Target) -> F,
) -> Answer<T> {
    let deadline = Instant::now() + RECOVERY_WAIT;
    loop {
        let result =
            match gateway.observer.coordinators.status(gateway.context.epoch()).await?.director {
                Some(director) => call(Target::from(&director.pid)).await,
                None => Err(not_ready("no director is appointed")),
            };
        match result {
            Err(Failure(problem))
                if problem.code == ErrorCode::NotReady && Instant::now() < deadline =>
            {
                sleep(RETRY).await
            }
            result => return result.map(Json),
        }
    }
}
