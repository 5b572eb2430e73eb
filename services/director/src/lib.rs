//! The director: recovers the cluster into one epoch, and watches over that epoch until it ends.
//!
//! A director stands by until a coordinator appoints it (`PUT /v1/appointment`). It serves one epoch and repairs nothing in
//! place: if the epoch can no longer commit, or needs other logs, it reports why and exits. The next epoch has another director.
//!
//! # A recovery with a silent node
//!
//! Epoch 7 has a log and a storage on each of the nodes A, B and C, and commits on a majority of the logs. Its director,
//! sequencer, resolver and commit proxy are on C. Then C freezes.
//!
//! | step | module |
//! |---|---|
//! | The coordinators' leader misses the director's heartbeats. It appoints a standby on A or B for epoch 8, and passes on that C is excluded. | `http`, `epoch::health` |
//! | The new director reads the layout of epoch 7 linearizably. | `recovery::reading_layout` |
//! | It locks the logs on A and B. C's log alone is no quorum, so epoch 7 can acknowledge nothing more, and nothing waits for C. | `recovery::locking` |
//! | Every acknowledged commit is on at least one of the two, so the higher end is the recovery version. | `recovery::choosing_version` |
//! | It keeps both logs, and finds the other services on A and B. It asks nothing of C, whose storage keeps its place in the teams. | `recovery::recruiting` |
//! | A tag gets at most one log on each node. That leaves two, so epoch 8 waits for all logs. | `epoch::log_plan` |
//! | The logs join the epoch, and the one with the lower end catches up to the recovery version. | `recovery::replaying` |
//! | The other services join the epoch, closed to clients. | `recovery::starting_transaction_system` |
//! | The coordinators record the layout by compare-and-set. Logs and storages keep a copy. | `recovery::recording_layout` |
//! | The director begins to watch every component. | `recovery::monitoring` |
//! | It commits the configuration, and waits until a majority of the config team, A and B, has it on disk. | `recovery::system_transaction` |
//! | It opens the commit proxy. The pause is over. | `recovery::accepting_commits` |
//! | The last phase ends when C's storage has caught up, or has been replaced. | `recovery::fully_recovered` |
//!
//! `watchdog` now tests C every second. Once C has passed its tests for a while, `distributor` ends epoch 8 by choice, so that
//! epoch 9 has a log on each node again, and commits on a majority.
//!
//! # A failed log
//!
//! In epoch 9 the director is on A, and C's log dies.
//!
//! | step | module |
//! |---|---|
//! | The logs on A and B are a quorum of every tag, so the director only notes the failure, and commits continue. A second failure would end the epoch. | `recovery::monitoring`, `epoch::failed_logs` |
//! | Had C's whole node failed, it would be excluded. | `watchdog` |
//! | A log that was only silent could still catch up within the epoch. This one has ended, so it is given up. | `distributor::teams::log_repair` |
//! | A change of the configuration needs only a quorum. If it changes a storage team, every log must keep it, so it ends the epoch. | `config_commit::record` |
//! | Once the restarted log or a replacement stands by, the director ends the epoch by choice. | `distributor::driver` |
//! | That log joins epoch 10 at once, and catches up after the pause. | `epoch::log_plan`, `recovery::replaying` |
//!
//! # Layers
//!
//! Each layer imports only from those below it.
//!
//! | module | job |
//! |---|---|
//! | `http` | the endpoints |
//! | `recovery` | one module for each phase, which asserts its invariant; `handover` ends the epoch for a planned stop |
//! | `checker` | compares the replicas of each team, and estimates the size of the data |
//! | `historian` | stores the gateways' findings in the history of events, and trims the history |
//! | `distributor` | replaces storages and failed logs; splits, merges and moves shards |
//! | `ratekeeper` | reports the storages' progress and free space to the commit proxies |
//! | `watchdog` | excludes the nodes that end or slow down epochs, and tests them until they can return |
//! | `config_commit` | changes the configuration within the epoch, each change durable before the next |
//! | `epoch` | the owners of the epoch's state, which `EpochContext` connects |
//!
//! | owner | state |
//! |---|---|
//! | `Live` | the recorded layout, with the process of each service |
//! | `ChangeQueue` | the requested changes of the configuration |
//! | `NodeHealth` | the nodes' faults |
//! | `FailedLogs` | the logs that the epoch commits without |
//! | `CheckState` | the replica check |
//! | `Progress` | everything that the status shows |
//! | `Coordinators` | the coordinator to call first |
//!
//! `recovery::recruiting` has two owners that last only for its rounds: `Probes` for the workers' responses, and `Foremen` for
//! the workers that it has started.
//!
//! Decisions are pure: which logs count and when they are enough (`recovery::locking::machine`), the versions
//! (`recovery::choosing_version`), where each service runs (`recovery::recruiting::placement`), which log holds which tag
//! (`epoch::log_plan`), what each service is told (`epoch::plan`), and when the system transaction is proved
//! (`config_commit::proof`).
//!
//! # Rules
//!
//! - A director never continues with a layout that it could not record, and never counts a log by its name alone.
//! - Silence is never a response. If a service is missing that the recovery needs, it waits, and the status says why.
//! - The loss of a storage, gateway, foreman or coordinator does not end an epoch. Nor does that of a log, if the others
//!   are a quorum of every tag.

mod checker;
mod config;
mod config_commit;
mod distributor;
mod epoch;
mod historian;
mod http;
mod meters;
mod ratekeeper;
mod recovery;
#[cfg(test)]
mod samples;
mod watchdog;

use plinth_api::coordinator::{EPOCH_ENDED, EpochEnded};
use plinth_service::{Context, Exit, Host, KnownCoordinators, Serving, announce};

pub use config::Config;

use crate::config::EPOCH_ENDED_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::handle::DirectorHandle;
use crate::epoch::initial::InitialSettings;

/// The director's OpenAPI document.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    http::shared_routes().openapi()
}

/// Stands by, and then serves one epoch. The exit says why it ended.
pub fn serve(host: Host, config: Config) -> Serving {
    Box::pin(run(host, config))
}

async fn run(host: Host, config: Config) -> Exit {
    let context = host.context();
    let handle = DirectorHandle::new(context.clone());
    let routes = http::shared_routes().clone().with_state(handle.clone());
    host.run(routes, direct(context, config, handle)).await
}

async fn direct(context: Context, config: Config, handle: DirectorHandle) -> Exit {
    if config.coordinators.is_empty() {
        return Exit::usage("no coordinator is named: a director can't serve without one");
    }
    context.set_state(epoch::progress::STANDBY);
    let mut coordinators = KnownCoordinators::new(config.coordinators.clone());
    if let Some(foreman) = config.foreman.clone() {
        coordinators = coordinators.with_news(announce(&context, foreman, None));
    }
    let accepted = tokio::select! {
        biased;
        () = context.stopping() => return Exit::clean(),
        accepted = handle.appointed() => accepted,
        reason = handle.dismissed(None) => {
            return Exit::failure(format!("dismissed while it stood by: {reason}"));
        }
    };

    let ctx = EpochContext::begin(accepted, coordinators, InitialSettings::from(config), &handle);
    let mut stopping = false;
    let fatal = tokio::select! {
        biased;
        () = context.stopping() => {
            stopping = true;
            Fatal::new("the director was asked to stop")
        }
        later = handle.superseded(ctx.epoch) => Fatal::superseded(format_args!("epoch {later} has begun")),
        reason = handle.dismissed(Some(ctx.epoch)) => Fatal::superseded(format_args!("dismissed: {reason}")),
        Err(fatal) = recovery::recover(&ctx) => fatal,
    };
    if fatal.is_planned {
        tracing::info!(epoch = ctx.epoch.0, reason = fatal.reason, "the epoch ends");
    } else {
        tracing::warn!(epoch = ctx.epoch.0, reason = fatal.reason, "the epoch ends");
    }
    let how = if fatal.superseded { "superseded" } else { "failed" };
    ctx.mark(format_args!("director.{how}.{}", ctx.progress.status().phase));
    watchdog::blame(&ctx, &fatal).await;
    // The coordinators first: the next epoch begins on it.
    report_end(&ctx, &fatal).await;
    handle.begin_exit();

    let is_routine = fatal.is_planned || fatal.superseded;
    if stopping { Exit::clean() } else { Exit { is_routine, ..Exit::failure(fatal.reason) } }
}

async fn report_end(ctx: &EpochContext, fatal: &Fatal) {
    let words = EpochEnded {
        epoch: ctx.epoch,
        director: ctx.service.pid().incarnation,
        reason: fatal.reason.clone(),
        suspects: fatal.suspects.clone(),
        blamed_nodes: fatal.blamed_nodes.clone(),
        suggests_recovery: fatal.suggests_recovery,
        faulty_nodes: ctx.health.hand_over(),
        later: fatal.later,
        planned: fatal.is_planned,
    };

    // Every coordinator keeps the report. If their leader is the node that has failed, its successor acts on it.
    if !ctx.coordinators.tell_any(EPOCH_ENDED, &words, ctx.epoch, EPOCH_ENDED_LIMIT).await {
        // The monitor stream ends with the reason too.
        tracing::warn!("no leader has confirmed the end of the epoch");
    }
}
