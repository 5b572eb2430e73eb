//! The director: one epoch's recovery, its system transaction, and the watch over it.
//!
//! A director stands by until a coordinator appoints it to an epoch (`PUT /v1/appointment`). It then
//! goes once through the phases of a recovery, each a module of `recovery` that says what it does
//! and which invariant it keeps:
//!
//! | phase | does |
//! |---|---|
//! | `recovery::reading_layout` | a linearizable read of the last layout |
//! | `recovery::locking` | locks its logs: no earlier epoch acknowledges anything any more |
//! | `recovery::choosing_version` | how far the committed history goes |
//! | `recovery::recruiting` | keeps the healthy, fills vacancies |
//! | `recovery::replaying` | every log has exactly what survives |
//! | `recovery::starting_transaction_system` | everybody takes up the epoch, closed to clients |
//! | `recovery::recording_layout` | compare-and-set at the coordinators; logs and storages keep it |
//! | `recovery::monitoring` | a watch on every component |
//! | `recovery::system_transaction` | the configuration goes into storage; proves the pipeline |
//! | `recovery::accepting_commits` | clients may commit |
//! | `recovery::fully_recovered` | storages have caught up, the old generation is not needed |
//!
//! | the other modules | do |
//! |---|---|
//! | `epoch` | the appointment, what all parts of an epoch share, and what is told of it |
//! | `config_commit` | a change of the configuration while the epoch lasts, each whole and durable before the next |
//! | `distributor` | membership of storage teams, and the storages' assignments; splits, merges and moves of shards |
//! | `checker` | compares the replicas of each team, and estimates the size of the data |
//! | `historian` | stores the gateways' findings in the history of events, and trims the history |
//! | `ratekeeper` | reports the storages' progress and free space to the commit proxies |
//! | `recovery::handover` | ends the epoch for a planned stop, once the replacements are running |
//! | `watchdog` | finds slow and half-connected nodes, which later recoveries avoid |
//!
//! Decisions are pure and apart from I/O: which logs count and when they are enough
//! (`recovery::locking::machine`), the versions (`recovery::choosing_version`), where each service runs
//! (`recovery::recruiting::placement`), what each service is told (`epoch::plan`), when the system transaction
//! is proved (`config_commit::proof`), which storages join and leave a team (`distributor::teams`), which storages
//! commits wait for (`ratekeeper::controller`), which nodes are avoided (`epoch::faulty_nodes`).
//!
//! While the epoch lasts, storages are no cause to end it. One that is gone for good is replaced meanwhile.
//! Where a change of parameters asks for other components, the epoch ends once the change is durable.
//!
//! **What it refuses to do.** It repairs nothing in place: whatever fails, it tells the coordinators
//! why (`fatal`) and exits, and the next epoch begins with another director. It serves one epoch in
//! its life. It never goes on with a layout that it could not record, never counts a log by its name
//! alone, and never takes silence for an answer: where something is lacking, it waits `stalled` and
//! says so. Storages, gateways, foremen and coordinators are no cause to end an epoch.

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

use std::sync::Arc;

use plinth_api::coordinator::{EPOCH_ENDED, EpochEnded};
use plinth_service::{Context, Exit, Host, KnownCoordinators, Serving, announce};
use plinth_system_config::Feature;
use tokio::time::{Instant, timeout};

pub use config::Config;

use crate::config::EPOCH_ENDED_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::handle::DirectorHandle;

/// The director's OpenAPI document.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    http::shared_routes().openapi()
}

/// Stands by, and then serves one epoch. The exit says why it ended.
#[must_use]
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
    let mut coordinators = KnownCoordinators::new(config.coordinators);
    if let Some(foreman) = config.foreman {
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
    let parameters = Arc::new(config.parameters);
    let mut ctx = EpochContext::begin(context.clone(), accepted, coordinators, parameters, &handle);
    ctx.first_shards = Arc::new(match Feature::ServiceShard.is_in(config.format_level) {
        true => config.shards.with_service_shard(),
        false => config.shards,
    });
    ctx.most_first_storages = config.most_storages;
    ctx.first_level = config.format_level;
    ctx.first_restore = config.restore.map(Arc::new);
    ctx.first_users = Arc::new(config.users);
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
    let is_routine = fatal.is_planned || fatal.superseded;
    if stopping { Exit::clean() } else { Exit { is_routine, ..Exit::failure(fatal.reason) } }
}

async fn report_end(ctx: &EpochContext, fatal: &Fatal) {
    let words = EpochEnded {
        epoch: ctx.epoch,
        director: ctx.service.pid().incarnation,
        reason: fatal.reason.clone(),
        suspects: fatal.suspects.clone(),
        faulty_nodes: ctx.faulty_nodes().hand_over(Instant::now()),
        later: fatal.later,
        planned: fatal.is_planned,
    };
    let told = ctx.coordinators.call(EPOCH_ENDED, &words, ctx.epoch, EPOCH_ENDED_LIMIT);
    match timeout(EPOCH_ENDED_LIMIT, told).await {
        Ok(Ok(_)) => {}
        // The monitor stream ends with the reason too.
        Ok(Err(error)) => tracing::warn!(%error, "no coordinator heard why the epoch ended"),
        Err(_) => tracing::warn!("no coordinator heard in time why the epoch ended"),
    }
}
