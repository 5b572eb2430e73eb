//! Losses of acknowledged commits. Each must take no more than it has to, and must never be silent.
//!
//! The ledger's middle lane is a shard of its own, which is the only one that ever loses its copies. The users' workloads
//! have their keys in the other shards.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use plinth_api::backup::BackupStatus;
use plinth_api::coordinator::{self, RecoveryPlan};
use plinth_api::shards::{self, AbandonShard, Boundaries, MoveShard};
use plinth_api::{Client, Endpoint, Nothing, Target, storage};
use plinth_system_config::{Recorded, Service};
use plinth_types::{KeyRange, NodeId, ServiceRef, StoreId, Tag, Version};
use tokio::time::sleep;

use super::ledger::{self, LANES, Ledger, Loss};
use super::{Shift, persist};
use crate::backup;
use crate::history::Moment;
use crate::nemesis::Directive;

const DOOMED: &str = LANES[1];
/// The first key of the doomed shard, and of the next one.
const BOUNDARIES: [&str; 2] = ["ledger/m", "ledger/n"];
const BACKUP: Endpoint<Nothing, BackupStatus> = Endpoint::get("/v1/backup");
/// The nemesis has carried out a directive after this time.
const TAKES_EFFECT: Duration = Duration::from_millis(2);
const ASK: Duration = Duration::from_secs(1);

/// Loses every copy of the doomed shard, and abandons it.
pub(super) async fn abandon_shard(shift: &Shift<'_>) -> anyhow::Result<()> {
    split(shift).await?;
    let (shard, storages) = isolate(shift).await?;
    with_ledger(shift, async |ledger| {
        let (scene, timeline) = (shift.scene, timeline(shift).await?);
        shift.note(format!("shard {shard} loses every copy"));
        shift.order(Directive::Lose(storages));
        sleep(TAKES_EFFECT).await;

        // Invariant 13: the other shards work. The lost one accepts writes, which wait in the logs.
        await_writes(shift, ledger).await?;
        for lane in [LANES[0], LANES[2]] {
            persist("read another shard", async || ledger::read(scene, lane).await).await?;
        }
        shift.pause(0, 2_000).await;

        let until = scene.history.moment();
        shift.note(format!("abandon shard {shard}"));
        persist("abandon the shard", async || {
            if tag_of(&shift.layout().await?.recorded, DOOMED)? != shard {
                return Ok(());
            }
            shift.call(&shards::ABANDON, &AbandonShard { shard }).await?;
            bail!("the shard is still there")
        })
        .await?;
        let resumed = scene.history.moment();
        scene.runtime.mark("operator.abandoned");
        if scene.below(2) == 0 {
            shift.note("the abandoned copies return");
            shift.order(Directive::Return);
        }
        check_refused(shift, ledger, DOOMED, until).await?;
        check_new_timeline(shift, timeline).await?;
        Ok([Loss::Nothing, Loss::Everything { until, resumed }, Loss::Nothing])
    })
    .await
}

/// Loses every log, and in some seeds every copy of the doomed shard. A manual recovery continues from the storages.
///
/// If commits wait for a majority, half of the seeds keep one log. It may lack commits, so the operator must abandon it too.
pub(super) async fn lose_logs(shift: &Shift<'_>) -> anyhow::Result<()> {
    let scene = shift.scene;
    split(shift).await?;
    let empties = scene.parameters.replication < 3 && scene.below(2) == 0;
    let emptied = if empties { isolate(shift).await?.1 } else { Vec::new() };
    with_ledger(shift, async |ledger| {
        let timeline = timeline(shift).await?;
        let (before, durable) = persist("ask the storages", async || durable(shift).await).await?;
        // The storages are unlikely to have flushed these writes.
        await_writes(shift, ledger).await?;

        let layout = &before.config.layout;
        let survivor = layout.logs.get(scene.below(layout.logs.len())).map(|log| &log.service);
        let survivor = survivor.filter(|_| layout.majority && scene.below(2) == 0);
        let exception = survivor.map(|log| format!(" but {log}")).unwrap_or_default();
        shift.note(format!("every log{exception} is lost, and {} storages", emptied.len()));
        shift.order(Directive::LoseLogs(survivor.cloned()));
        shift.order(Directive::Lose(emptied));
        if scene.below(4) > 0 {
            // A storage that keeps running flushes all that it has pulled, which is nearly everything.
            let members = before.config.layout.storage_teams.iter().flat_map(|team| &team.members);
            shift.order(Directive::Kill(members.map(|member| member.service.clone()).collect()));
        }
        sleep(TAKES_EFFECT).await;
        let at = scene.history.moment();

        let announced = recover_without_logs(shift, &before, survivor, empties).await?;
        let mut losses = [Loss::Nothing; 3];
        if survivor.is_some() && announced.is_empty() {
            // The layout had just come to wait for all logs, so one was enough.
            return Ok(losses);
        }

        for ((lane, durable), loss) in LANES.into_iter().zip(durable).zip(&mut losses) {
            *loss = match (kept_through(&announced, lane)?, empties && lane == DOOMED) {
                (Some(kept), false) => Loss::Tail { durable: durable.max(kept), at },
                (None, true) => {
                    scene.runtime.mark("operator.shard_emptied");
                    Loss::Everything { until: at, resumed: at }
                }
                _ => bail!("the plan is wrong about {lane}: {announced:?}"),
            };
        }
        let mut has_lost = false;
        for lane in LANES {
            let found =
                persist("read the ledger", async || ledger::read(scene, lane).await).await?;
            let last = ledger.acknowledged(lane, |write| write.ended < at).pop();
            if last.is_some_and(|(key, _)| !found.contains(&key)) {
                has_lost = true;
                check_refused(shift, ledger, lane, at).await?;
            }
        }
        if has_lost {
            scene.runtime.mark("operator.commits_lost");
            check_new_timeline(shift, timeline).await?;
        }
        Ok(losses)
    })
    .await
}

/// Writes the ledger while `lose` runs, and checks after the last fault that each lane has lost what `lose` returns.
async fn with_ledger(
    shift: &Shift<'_>,
    lose: impl AsyncFnOnce(&Ledger) -> anyhow::Result<[Loss; 3]>,
) -> anyhow::Result<()> {
    let ledger = Ledger::default();
    let writing = async {
        ledger.write(shift.scene).await;
        anyhow::Ok(())
    };
    let losing = async {
        await_writes(shift, &ledger).await?;
        shift.pause(500, 2_000).await;
        let losses = lose(&ledger).await?;
        await_writes(shift, &ledger).await?;
        shift.finish();
        Ok(losses)
    };
    let ((), losses) = tokio::try_join!(writing, losing)?;
    for (lane, loss) in LANES.into_iter().zip(losses) {
        let found =
            persist("read the ledger", async || ledger::read(shift.scene, lane).await).await?;
        ledger.check(lane, &found, loss)?;
    }
    Ok(())
}

/// Waits until every lane has a new acknowledged write.
async fn await_writes(shift: &Shift<'_>, ledger: &Ledger) -> anyhow::Result<()> {
    let now = shift.scene.history.moment();
    let is_stalled = |lane: &&str| ledger.acknowledged(lane, |write| write.began > now).is_empty();
    persist("write to the ledger", async || match LANES.into_iter().find(is_stalled) {
        Some(lane) => bail!("no write to {lane} is acknowledged"),
        None => Ok(()),
    })
    .await
}

fn tag_of(recorded: &Recorded, key: &str) -> anyhow::Result<Tag> {
    recorded.shards.tag_of(key.as_bytes()).context("a key has no shard")
}

/// Gives the doomed lane a shard, and stops the balancing, which would put other shards on its storages.
async fn split(shift: &Shift<'_>) -> anyhow::Result<()> {
    persist("pause balancing", async || shift.call(&shards::PAUSE, &Nothing {}).await).await?;
    let split = Boundaries { keys: BOUNDARIES.map(Into::into).to_vec() };
    persist("order a split", async || shift.call(&shards::SPLIT, &split).await).await?;
    persist("split", async || {
        let Recorded { config, shards, .. } = shift.layout().await?.recorded;
        let is_split = split.keys.iter().all(|key| shards.is_boundary(key));
        ensure!(is_split && config.sharding.retired.is_empty(), "{:?}", config.sharding);
        Ok(())
    })
    .await
}

/// Moves the doomed shard to nodes that hold nothing else. Returns its tag and its storages.
async fn isolate(shift: &Shift<'_>) -> anyhow::Result<(Tag, Vec<ServiceRef>)> {
    persist("isolate a shard", async || {
        let recorded = shift.layout().await?.recorded;
        let (shard, layout) = (tag_of(&recorded, DOOMED)?, &recorded.config.layout);
        let is_moving = layout.storage_teams.iter().any(|team| !team.joining.is_empty());
        ensure!(!is_moving && recorded.config.sharding.moves.is_empty(), "a copy is moving");
        let others = layout.storage_teams.iter().filter(|team| team.tag != shard);
        let shared: BTreeSet<&NodeId> =
            others.flat_map(|team| &team.members).map(|member| &member.service.node).collect();
        let own: Vec<ServiceRef> = layout.team(shard).iter().map(|it| it.service.clone()).collect();
        let Some(from) = own.iter().find(|storage| shared.contains(&storage.node)) else {
            return Ok((shard, own));
        };
        let is_free =
            |node: &&NodeId| !shared.contains(node) && own.iter().all(|it| it.node != **node);
        let mut nodes = shift.scene.gateways.iter().map(|(node, _)| node);
        let to = nodes.find(is_free).context("every node has another shard")?.clone();
        shift.call(&shards::MOVE, &MoveShard { shard, from: from.node.clone(), to }).await?;
        bail!("a move is ordered")
    })
    .await
}

/// Returns the configuration, and for each lane the version that every one of its storages has on disk.
async fn durable(shift: &Shift<'_>) -> anyhow::Result<(Recorded, [Version; 3])> {
    let (live, peers) = (shift.layout().await?, Client::new(shift.scene.peers.clone()));
    let mut versions = [Version(u64::MAX); 3];
    for (lane, version) in LANES.into_iter().zip(&mut versions) {
        let tag = tag_of(&live.recorded, lane)?;
        for member in live.config.layout.team(tag) {
            let Service::Up(pid) = &member.service else { bail!("a storage is down") };
            let status =
                peers.call(&Target::from(pid), &storage::STATUS, &Nothing {}, None, ASK).await?;
            let held = status.tags.iter().find(|held| held.tag == tag).context("it is starting")?;
            *version = held.durable.min(*version);
        }
    }
    Ok((live.recorded, versions))
}

/// Applies a plan that empties no shard that still has a copy, and waits for the next epoch. Returns the losses of every
/// plan that may have been applied.
async fn recover_without_logs(
    shift: &Shift<'_>,
    before: &Recorded,
    survivor: Option<&ServiceRef>,
    empties: bool,
) -> anyhow::Result<Vec<coordinator::Loss>> {
    let announced = RefCell::new(Vec::new());
    let (scene, doomed) = (shift.scene, tag_of(before, DOOMED)?);
    let is_least_loss = |plan: &RecoveryPlan| {
        let next = plan.recorded.as_ref().map(|recorded| &recorded.config.layout);
        let is_right = |tag: Tag, is_empty: bool| is_empty == (empties && tag == doomed);
        next.is_some_and(|next| {
            next.logs.is_empty()
                && next.storage_teams.iter().all(|team| is_right(team.tag, team.members.is_empty()))
        })
    };
    let lost = before.config.layout.logs.iter().filter(|log| Some(&log.service) != survivor);
    let lost: Vec<StoreId> = lost.map(|log| log.store).collect();

    persist("recover without logs", async || {
        // A gateway may still show the epoch that has lost its logs.
        if let Ok(now) = shift.layout().await
            && lost.iter().all(|store| !now.recorded.config.layout.names_store(*store))
        {
            return Ok(());
        }
        let review = |plan: &RecoveryPlan| {
            let is_accepted = is_least_loss(plan);
            announced.borrow_mut().extend(plan.losses.iter().filter(|_| is_accepted).cloned());
            is_accepted
        };
        shift.recover(review).await?;
        bail!("no epoch follows the recovery")
    })
    .await?;
    scene.runtime.mark("operator.recovered_without_logs");
    Ok(announced.into_inner())
}

/// Returns what the plans have announced for a lane: that it is emptied, or up to which version it keeps every commit.
fn kept_through(announced: &[coordinator::Loss], lane: &str) -> anyhow::Result<Option<Version>> {
    let covers = |loss: &&coordinator::Loss| {
        KeyRange { from: loss.from.clone(), to: loss.to.clone() }.contains(lane.as_bytes())
    };
    let kept = announced.iter().filter(covers).map(|it| it.kept_through.filter(|_| !it.emptied));
    kept.min().with_context(|| format!("{lane} is not among the losses {announced:?}"))
}

/// A client that has seen a lost commit can neither resume its watch nor read at that version.
async fn check_refused(
    shift: &Shift<'_>,
    ledger: &Ledger,
    lane: &str,
    lost_at: Moment,
) -> anyhow::Result<()> {
    let seen = ledger.acknowledged(lane, |write| write.ended < lost_at);
    let (_, version) = seen.last().context("the lane has no writes")?;
    for query in [format!("at={version}"), format!("watch&wait=0ms&after={version}")] {
        let path = format!("/v1/keys?prefix={lane}&{query}");
        let response = persist("request a lost version", async || {
            let response =
                shift.scene.any_gateway().request(Method::GET, &path, Bytes::new()).await?;
            ensure!(!response.status().is_server_error(), "{:?}", response.body());
            Ok(response)
        })
        .await?;
        ensure!(response.status() == StatusCode::GONE, "the loss is silent: {path}: {response:?}");
    }
    Ok(())
}

/// Starts the backup if the run has one, and returns its timeline once that can be restored.
async fn timeline(shift: &Shift<'_>) -> anyhow::Result<Option<String>> {
    let Some(backup) = &shift.operator.backup else { return Ok(None) };
    persist("start the backup", async || backup::start(shift.scene, backup).await).await?;
    persist("back up", async || restorable_timeline(shift).await).await.map(Some)
}

async fn restorable_timeline(shift: &Shift<'_>) -> anyhow::Result<String> {
    let status =
        shift.scene.any_gateway().ask(&BACKUP).await?.continuous.context("no backup runs")?;
    status.timeline.filter(|_| status.latest.is_some()).context("nothing can be restored")
}

async fn check_new_timeline(shift: &Shift<'_>, before: Option<String>) -> anyhow::Result<()> {
    let Some(before) = before else { return Ok(()) };
    persist("begin a new timeline", async || {
        ensure!(restorable_timeline(shift).await? != before, "the backup continues {before}");
        Ok(())
    })
    .await
}
