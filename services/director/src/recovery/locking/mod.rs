//! `locking`: no earlier epoch acknowledges anything from here on.
//!
//! Every log of the recorded layout is locked at this epoch, all at once. A lock is durable before
//! it is answered, and a locked log accepts nothing of an earlier epoch. **Keeps: a locked log
//! accepts nothing of an earlier epoch** (invariants 2 and 3), and with the quorum of
//! [`machine`] **an acknowledged commit survives** (invariant 5).

mod faults;
mod given_up;
mod machine;
mod salvage;
mod witnesses;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_api::coordinator::CoordinatedState;
use plinth_api::diagnosis::Blocker;
use plinth_api::log::{LOCK, LockAnswer, LockRequest};
use plinth_api::{CallError, ErrorCode, Target};
use plinth_system_config::Recorded;
use plinth_types::{Incarnation, Pid, ServiceRef, StoreId, Tag, Version};
use tokio::time::{Instant, sleep, timeout};

use self::faults::Miscount;
use self::machine::{LockSet, Patience, Verdict, recovery_version};
use self::salvage::Salvage;
use self::witnesses::Witnesses;
use crate::config::{LOCK_LIMIT, PROBE_LIMIT, RETRY};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Fatal, RedactedError, is_superseded};
use crate::epoch::log_plan::LockedLog;
use crate::epoch::registry::WorkerStatus;

pub(crate) use self::given_up::Remains;

/// The logs of the old layout that are locked at this epoch.
#[derive(Clone, Debug)]
pub(crate) struct Locked {
    /// The configuration that the epoch goes on from; none before the first epoch.
    pub(crate) recorded: Option<Recorded>,
    /// The logs that count.
    pub(crate) logs: Vec<LockedLog>,
    /// Those that answered and don't count, with what is wrong with them.
    pub(crate) damaged: Vec<(ServiceRef, StoreId, String)>,
    /// What there is instead of logs, where an operator has given them up.
    pub(crate) given_up: Option<Remains>,
}

impl Locked {
    /// Returns the last version that the locked logs keep, or `None` if there are none.
    pub(crate) fn recovery_version(&self) -> Option<Version> {
        let is_majority = self.recorded.as_ref().is_some_and(|it| it.config.layout.majority);
        recovery_version(is_majority, &self.logs)
    }

    /// The tags that the log with this directory still has, which has answered its lock only after the recovery
    /// version was chosen. It goes on with them like those that were in time; for others it begins anew.
    ///
    /// # Errors
    /// It shows that a log which counted has lost what was committed: the version was chosen by that one.
    pub(crate) fn late(
        &self,
        store: StoreId,
        pid: &Pid,
        answer: LockAnswer,
    ) -> Result<Vec<Tag>, Fatal> {
        let Some(recorded) = &self.recorded else { return Ok(Vec::new()) };
        let suspects = BTreeSet::new();
        let mut set = LockSet::new(recorded, &suspects, Patience::new(recorded, Duration::ZERO));
        for log in &self.logs {
            set.answered(log.answer.store, log.pid.clone(), log.answer.clone());
        }

        // With the majority, a log that is behind keeps its data, and catches up.
        let (is_majority, recovery_version) =
            (recorded.config.layout.majority, self.recovery_version());
        let is_member = recorded.config.layout.names_store(store);
        if is_majority
            && is_member
            && recovery_version.is_some_and(|it| it < answer.known_committed)
        {
            let committed = answer.known_committed;
            return Err(Fatal::new(format!(
                "the locked logs lack version {committed}, which is committed"
            )));
        }
        let torn = self.logs.iter().find(|log| log.answer.torn_end);
        if let Some(torn) = torn
            && is_majority
            && is_member
            && Some(answer.end) > recovery_version
        {
            let reason =
                format!("the end of {} is torn, and a late log reaches further", torn.service);
            return Err(Fatal::new(reason).blaming([&torn.service.node]));
        }

        let is_usable = is_majority || Some(answer.end) >= recovery_version;
        let is_newer = answer.config.as_ref().is_some_and(|kept| kept.stamp() > recorded.stamp());
        set.answered(store, pid.clone(), answer);
        let counting = set.locked();
        let counts = |store| counting.iter().find(|log| log.answer.store == store);
        if let Some(lost) = self.logs.iter().find(|log| counts(log.answer.store).is_none()) {
            let reason =
                format!("{} lacks what another log has or knows to be committed", lost.service);
            return Err(Fatal::new(reason).blaming([&lost.service.node]));
        }
        let late = counts(store).filter(|_| is_usable && !is_newer);
        Ok(late.map(|log| log.tags.clone()).unwrap_or_default())
    }
}

/// Locks the recorded layout's logs, or those of a newer layout where a log keeps one.
pub(crate) async fn run(
    ctx: &EpochContext,
    coordinated: &CoordinatedState,
) -> Result<Locked, Fatal> {
    let Some(mut recorded) = coordinated.recorded.clone() else {
        let (logs, damaged) = (Vec::new(), Vec::new());
        return Ok(Locked { recorded: None, logs, damaged, given_up: None });
    };
    if recorded.config.layout.logs.is_empty() {
        return given_up::run(ctx, recorded).await;
    }
    loop {
        match lock(ctx, &recorded).await? {
            Outcome::Locked(locked) => return Ok(*locked),
            Outcome::Newer(newer) => {
                tracing::warn!(have = %recorded.stamp(), found = %newer.stamp(), "a log keeps a newer configuration than the coordinators: it is taken up");
                recorded = *newer;
            }
        }
    }
}

enum Outcome {
    Locked(Box<Locked>),
    Newer(Box<Recorded>),
}

/// One attempt to lock one log.
struct Attempt {
    store: StoreId,
    pid: Pid,
    result: Result<LockAnswer, CallError>,
}

async fn lock(ctx: &EpochContext, recorded: &Recorded) -> Result<Outcome, Fatal> {
    let appointment = &ctx.accepted.appointment;
    let suspects = suspects(ctx, recorded).await;
    let patience = Patience::new(recorded, Duration::from_millis(appointment.group_age_ms));
    let mut set = LockSet::new(recorded, &suspects, patience);
    let mut miscount = Miscount::begin(ctx.service.runtime(), recorded, &mut set);
    let mut registry = ctx.registry();
    let mut attempts = FuturesUnordered::new();
    let mut under_way = BTreeSet::new();
    let mut salvage = Salvage::new(ctx, recorded);
    let mut witnesses = Witnesses::new(ctx, recorded);
    let began = Instant::now();
    // The processes that have said so.
    let mut damaged: BTreeMap<StoreId, Incarnation> = BTreeMap::new();
    loop {
        let nodes = registry.borrow_and_update().clone();
        let unanswered: Vec<(StoreId, ServiceRef)> =
            set.unanswered().map(|(store, service)| (store, service.clone())).collect();
        for (store, service) in unanswered {
            let mut status = nodes.find(&service, store);
            miscount.on_status(&nodes, &service, &mut status);
            match status {
                WorkerStatus::Up(pid) => {
                    // It is asked all the same: it may be the last one.
                    let is_damaged = damaged.get(&store) == Some(&pid.incarnation);
                    set.hope(store, is_damaged.then(|| "its records are damaged".to_owned()));
                    if under_way.insert(store) {
                        attempts.push(attempt(ctx, store, pid.clone()));
                    }
                }
                WorkerStatus::Lost(reason) => set.hope(store, Some(reason)),
                WorkerStatus::Coming | WorkerStatus::Unknown => set.hope(store, None),
            }
        }
        if set.wants_testimony() && !miscount.skips_testimony() {
            witnesses.begin_calls(&mut set, &nodes);
        }

        let mut verdict = set.judge(ctx.elapsed());
        miscount.on_verdict(&set, &mut verdict);
        let wait = match verdict {
            Verdict::Newer(newer) => {
                ctx.mark("director.layout_was_stale");
                return Ok(Outcome::Newer(newer));
            }
            Verdict::Enough => {
                let mut locked = locked(recorded, &set);
                miscount.on_locked(&mut locked.logs);
                if !locked.damaged.is_empty() {
                    ctx.mark("director.log_damaged");
                }
                return Ok(Outcome::Locked(Box::new(locked)));
            }
            Verdict::Grace { until } => until.saturating_sub(ctx.elapsed()),
            // Every recovery begins without locks, which is no reason to suggest a manual one.
            Verdict::NotEnough { .. } if began.elapsed() < PROBE_LIMIT => RETRY,
            Verdict::NotEnough { lacking } => {
                ctx.blocked(too_few_logs(recorded, &set, &lacking));
                salvage.assign_storages(&set.locked(), &nodes);
                RETRY
            }
        };
        tokio::select! {
            biased;
            Some(attempt) = attempts.next() => {
                under_way.remove(&attempt.store);
                took(&mut set, &mut miscount, &mut damaged, attempt)?;
            }
            response = witnesses.next_response() => witnesses.record(&mut set, response),
            Ok(()) = registry.changed() => {}
            () = salvage.finish_call() => {}
            () = sleep(wait) => {}
        }
    }
}

/// Returns the blocker for a set that is not enough. It blames the logs that do not count as locked for all their tags.
fn too_few_logs(recorded: &Recorded, set: &LockSet<'_>, lacking: &str) -> Blocker {
    let locked = set.locked();
    let missing = recorded.config.layout.logs.iter().filter(|member| {
        !locked.iter().any(|log| log.service == member.service && log.tags == member.tags)
    });

    let way_out = "if none of them can be brought back, decide with `plinth recover`";
    let blocker = Blocker::new(format!("{lacking}; {way_out}"));
    blocker.blaming(missing.map(|member| &member.service.node)).suggesting_recovery()
}

/// Returns the services that get no grace once enough logs are locked.
async fn suspects(ctx: &EpochContext, recorded: &Recorded) -> BTreeSet<ServiceRef> {
    let mut suspects: BTreeSet<ServiceRef> =
        ctx.accepted.appointment.suspects.iter().cloned().collect();

    // Only the reports show how many nodes can be avoided. No log can be locked before they arrive.
    let mut registry = ctx.registry();
    let reported = async { registry.wait_for(|it| it.nodes().next().is_some()).await.is_ok() };
    if timeout(PROBE_LIMIT, reported).await == Ok(true) {
        let avoided = ctx.health.avoided(&ctx.nodes());
        let logs = recorded.config.layout.logs.iter().map(|log| &log.service);
        suspects.extend(logs.filter(|log| avoided.contains(&log.node)).cloned());
    }
    suspects
}

async fn attempt(ctx: &EpochContext, store: StoreId, pid: Pid) -> Attempt {
    let request = LockRequest { epoch: ctx.epoch, director: ctx.service.pid().incarnation };
    let target = Target::from(&pid);
    let peers = ctx.service.peers();
    let result = peers.call(&target, &LOCK, &request, Some(ctx.epoch), LOCK_LIMIT).await;
    if result.is_err() {
        // The next attempt follows when this one is taken.
        sleep(RETRY).await;
    }
    Attempt { store, pid, result }
}

fn took(
    set: &mut LockSet<'_>,
    miscount: &mut Miscount<'_>,
    damaged: &mut BTreeMap<StoreId, Incarnation>,
    attempt: Attempt,
) -> Result<(), Fatal> {
    let Attempt { store, pid, result } = attempt;
    match result {
        Ok(mut answer) => {
            miscount.on_answer(store, &mut answer);
            set.answered(store, pid, answer);
        }
        Err(error) if is_superseded(&error) => {
            let by = "a log is locked by a later epoch or director";
            return Err(Fatal::superseded_says(&error, by));
        }
        Err(error) if error.code() == Some(ErrorCode::Damaged) => {
            damaged.insert(store, pid.incarnation);
        }
        Err(error) => {
            tracing::info!(%pid, %error, "a log does not answer its lock: {}", RedactedError(&error));
        }
    }
    Ok(())
}

fn locked(recorded: &Recorded, set: &LockSet<'_>) -> Locked {
    let damaged = set.damaged();
    for (service, store, damage) in &damaged {
        tracing::error!(%service, %store, damage, "a log is damaged and counts as missing");
    }
    for service in set.torn_off() {
        tracing::warn!(%service, "the end of a log is torn and others have more: it counts as missing");
    }

    let logs = set.locked();
    let held: BTreeSet<&Tag> = logs.iter().flat_map(|log| &log.tags).collect();
    assert!(
        recorded.config.layout.storage_teams.iter().all(|team| held.contains(&team.tag)),
        "invariant 5: every tag is on a locked log"
    );
    Locked { recorded: Some(recorded.clone()), logs, damaged, given_up: None }
}
