//! A configuration in the cluster's own storage: one transaction writes it, and it counts once a majority of
//! its config team, and of the last proved one's, has it on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_api::Nothing;
use plinth_api::commit_proxy::{COMMIT, CommitRequest, Peer};
use plinth_api::diagnosis::Blocker;
use plinth_api::events::ClusterEvent;
use plinth_api::storage::{self, SHARD_CONFIG, ShardConfig, ShardConfigQuery};
use plinth_system_config::{LastRecovery, Recorded, system_changes, system_mutations};
use plinth_telemetry::record_version;
use plinth_types::{
    Key, LAST_CHANGE_KEY, Mutation, ServiceRef, StoreId, VERSIONS_SINCE, Value, Version,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::proof::Proof;
use crate::config::{ASSIGN_LIMIT, RETRY, SHARD_CONFIG_WAIT};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Fatal, RedactedError};
use crate::epoch::keeping::keep;
use crate::epoch::plan::Plan;
use crate::epoch::registry::WorkerStatus;
use crate::meters::Step;

/// How long after a failed commit the proxy's reason for its exit may arrive.
const EXIT_REPORT_LIMIT: Duration = Duration::from_millis(100);
/// After so long the status says what is waited for.
const SLOW: Duration = Duration::from_secs(2);

/// Commits the configuration with its events, and waits until a majority of its config team and of `ready`'s have it
/// on disk. Returns the version.
pub(crate) async fn persist(
    ctx: &EpochContext,
    plan: &Plan,
    last_recovery: &LastRecovery,
    ready: Option<&Recorded>,
    events: &[ClusterEvent],
    deadline: Instant,
) -> Result<Version, Fatal> {
    let limit = deadline.saturating_duration_since(Instant::now());
    let version = commit(ctx, plan, ready, last_recovery, events, limit).await?;
    tracing::info!(%version, "system transaction committed");
    let mut proof = Proof::new(&plan.recorded, last_recovery, version, ready)
        .map_err(|error| Fatal::new(format!("the configuration can't be written: {error}")))?;
    // A deliberate fault: what is committed is taken for stored.
    if !ctx.service.runtime().fault("director.believes_the_commit") {
        prove(ctx, plan, &mut proof, version, deadline).await?;
    }
    Ok(version)
}

async fn commit(
    ctx: &EpochContext,
    plan: &Plan,
    ready: Option<&Recorded>,
    last_recovery: &LastRecovery,
    events: &[ClusterEvent],
    limit: Duration,
) -> Result<Version, Fatal> {
    // Only this epoch's own transactions are known to be what storage has. Each epoch therefore begins with a rewrite.
    let stored = ready.filter(|ready| ready.config.epoch == ctx.epoch);
    let mutations = match stored {
        Some(stored) => system_changes(stored, &plan.recorded, last_recovery),
        None => system_mutations(&plan.recorded, last_recovery),
    };
    let mut mutations = mutations
        .map_err(|error| Fatal::new(format!("the configuration can't be written: {error}")))?;

    // Storages take the first of these, and keep the versions of keys from there on.
    let key = Key::from_static(VERSIONS_SINCE);
    mutations.push(Mutation::Set { key, value: Value::default() });
    if abandons_shard(&plan.recorded, ready) {
        // No mutation describes the loss of the shard's keys. This one makes the proxy count the commit as a change.
        mutations.push(Mutation::Clear { key: Key::from_static(LAST_CHANGE_KEY) });
    }
    mutations.extend(events.iter().map(ClusterEvent::mutation));

    if let Some(proxy) = plan.recruits.commit_proxies.first() {
        ctx.meters.system_transaction(Step::Submitted);
        tracing::info!(epoch = ctx.epoch.0, proxy = %proxy.service, "system transaction submitted");
    }
    commit_system(ctx, plan, mutations, limit).await
}

/// Returns true if an empty shard has replaced an abandoned one since the last ready configuration.
fn abandons_shard(recorded: &Recorded, ready: Option<&Recorded>) -> bool {
    let mut successors = recorded.config.sharding.origins.iter().filter(|it| it.parents.is_empty());
    successors.any(|it| ready.is_none_or(|ready| ready.config.sharding.origin(it.tag).is_none()))
}

/// Commits mutations of system keys. Neither throttling nor a nearly full disk holds them up.
pub(crate) async fn commit_system(
    ctx: &EpochContext,
    plan: &Plan,
    mutations: Vec<Mutation>,
    limit: Duration,
) -> Result<Version, Fatal> {
    let request = CommitRequest {
        epoch: ctx.epoch,
        read_version: None,
        reads: Vec::new(),
        writes: Vec::new(),
        mutations,
        stamps: vec![],
        system: true,
        begins: false,
        has_attempt: false,
    };
    let proxy = plan.recruits.commit_proxies.first();
    let proxy = proxy.ok_or_else(|| Fatal::new("the epoch has no commit proxy"))?;
    let result =
        ctx.tell_once(proxy, "committing the system transaction", COMMIT, &request, limit).await;
    let committed = match result {
        Ok(committed) => committed,
        Err(fatal) if fatal.superseded || fatal.evidence.is_some() => return Err(fatal),
        // A proxy that fails a commit exits, and only its monitor learns which peer was at fault. Without that evidence,
        // every later recovery would choose the same peer.
        Err(fatal) => return Err(timeout(EXIT_REPORT_LIMIT, ctx.failed()).await.unwrap_or(fatal)),
    };
    record_version(&tracing::Span::current(), committed.version.0);
    Ok(committed.version)
}

/// Asks every member of both teams until a majority of each confirms, or time is up.
async fn prove(
    ctx: &EpochContext,
    plan: &Plan,
    proof: &mut Proof,
    version: Version,
    deadline: Instant,
) -> Result<(), Fatal> {
    let members: BTreeMap<StoreId, ServiceRef> = proof.members();
    let left: BTreeSet<StoreId> =
        members.keys().copied().filter(|store| proof.has_left(*store)).collect();
    let ask = |store: StoreId, service: ServiceRef, pause: Duration| {
        let has_left = left.contains(&store);
        async move {
            // Even a timer of zero waits for the next millisecond.
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let answer = match has_left {
                true => keep_at_leaver(ctx, plan, store, &service).await.map(|()| None),
                false => shard_config(ctx, store, &service, version).await.map(Some),
            };
            (store, answer)
        }
    };
    let first = members.iter().map(|(store, service)| ask(*store, service.clone(), Duration::ZERO));
    let mut asking: FuturesUnordered<_> = first.collect();
    let began = Instant::now();
    while !proof.is_complete() {
        // A storage that has lost what the logs have dropped never confirms.
        let blocker = |proof: &Proof| {
            let reason =
                format!("{}; if that lasts, decide with `plinth recover`", proof.lacking());
            Blocker::new(reason).blaming(proof.awaited_nodes()).suggesting_recovery()
        };
        let Ok(Some((store, answer))) = timeout_at(deadline, asking.next()).await else {
            return Err(Fatal::blocked(blocker(proof).prefixed("not durable in time: ")));
        };
        if began.elapsed() >= SLOW {
            ctx.blocked(blocker(proof));
        }
        let confirms = match answer {
            Ok(Some(answer)) => proof.offer(store, &answer),
            Ok(None) => proof.keeps(store),
            Err(why) => {
                proof.object(store, why);
                false
            }
        };
        if !confirms && let Some(service) = members.get(&store) {
            asking.push(ask(store, service.clone(), RETRY));
        }
    }
    ctx.unblocked();
    Ok(())
}

/// What a storage has on disk, once it has `version`; else why it does not say.
async fn shard_config(
    ctx: &EpochContext,
    store: StoreId,
    service: &ServiceRef,
    version: Version,
) -> Result<ShardConfig, String> {
    let peer = running(ctx, store, service)?;
    let wait_ms = u64::try_from(SHARD_CONFIG_WAIT.as_millis()).unwrap_or(u64::MAX);
    let query = ShardConfigQuery { version: Some(version), wait_ms };
    let limit = SHARD_CONFIG_WAIT + ASSIGN_LIMIT;
    let answer = ctx.call(&peer, SHARD_CONFIG, &query, limit).await;
    answer.map_err(|error| RedactedError(&error).to_string())
}

/// Has a storage that has left the config team keep the configuration; else why it does not.
async fn keep_at_leaver(
    ctx: &EpochContext,
    plan: &Plan,
    store: StoreId,
    service: &ServiceRef,
) -> Result<(), String> {
    let peer = running(ctx, store, service)?;
    let words = |error| RedactedError(&error).to_string();
    // Its foreman tells the old directory until a process that has begun a new one has said so.
    let status = ctx.call(&peer, storage::STATUS, &Nothing {}, ASSIGN_LIMIT).await;
    if status.map_err(words)?.store != store {
        return Err("it has another directory".to_owned());
    }
    keep(ctx, plan, &peer).await.map_err(words)
}

/// Returns the process of a storage, or the reason why it has none.
pub(super) fn running(
    ctx: &EpochContext,
    store: StoreId,
    service: &ServiceRef,
) -> Result<Peer, String> {
    match ctx.nodes().find(service, store) {
        WorkerStatus::Up(pid) => Ok(Peer { service: service.clone(), pid: pid.clone() }),
        _ => Err("it is not up".to_owned()),
    }
}
