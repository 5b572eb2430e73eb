//! A change of the configuration within an epoch.
//!
//! One after the other, each in this order, and the next one only when the one before is done:
//!
//! 1. a compare-and-set at the coordinators, at the next number. Refused means superseded;
//! 2. a quorum of every tag's logs keeps it durably, so that a re-founding finds it. If the teams change, every log
//!    does, and from then on keeps and drops data by them;
//! 3. it is public: storages are told what it is to them ([`crate::distributor::assignments`]), clients route by it;
//! 4. one transaction writes the rows of `\xff/system` that differ. It is proved like the epoch's
//!    first one: durable in a majority of its own config team and of the one before. A storage that just left
//!    that one need only keep the configuration;
//! 5. the coordinators hear of it: the next recovery must be confirmed by *its* config team.
//!
//! Whatever fails ends the director, and the next epoch begins from what is recorded: the
//! configuration of before or this one, whole in either case. Between 1 and 5 both config teams count,
//! which step 4 has shown to have majorities.
//!
//! The change's event is part of steps 1 and 4. The coordinators keep it until step 5, for the next director to store.

pub(crate) mod events;
pub(crate) mod mark_ready;
pub(crate) mod persist;
mod preflight;
mod proof;
pub(crate) mod record;
pub(crate) mod requests;
mod tenancy;

use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::Peer;
use plinth_api::coordinator::{Recovery, TeamChange};
use plinth_api::users::redaction::{public_description, stored_description};
use plinth_service::ChangeRequest;
use plinth_system_config::{LastRecovery, Recorded};
use plinth_telemetry::{config_change_span, record_error, set_parent_from_traceparent, step_span};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::Instrument as _;

use self::mark_ready::mark_ready;
use self::persist::persist;
use self::preflight::Preflight;
use self::record::{keep_change, record};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Plan;
use crate::epoch::storages::{keep_at_storage, patiently};

/// The most changes of an epoch that are told.
const TOLD: usize = 32;

/// The plan that is in force: it changes with the recorded configuration.
pub(crate) type CurrentPlan = watch::Sender<Arc<Plan>>;

/// The state that an epoch carries from one change to the next. Each change reports its recovery again.
#[derive(Clone, Debug)]
pub(crate) struct Account {
    pub(crate) last_recovery: LastRecovery,
    pub(crate) recovery: Recovery,
    preflight: Preflight,
}

impl Account {
    pub(crate) fn new(last_recovery: LastRecovery, recovery: Recovery) -> Account {
        Account { last_recovery, recovery, preflight: Preflight::default() }
    }
}

/// Replaces the configuration on the director's own initiative, in a trace of its own. `what` describes the change.
pub(crate) async fn commit_config(
    ctx: &EpochContext,
    current: &CurrentPlan,
    account: &mut Account,
    next: Recorded,
    what: String,
) -> Result<(), Fatal> {
    commit_traced(ctx, current, account, next, what, None).await
}

/// Replaces the configuration, in the trace of the request if there is one.
async fn commit_traced(
    ctx: &EpochContext,
    current: &CurrentPlan,
    account: &mut Account,
    next: Recorded,
    what: String,
    request: Option<&ChangeRequest>,
) -> Result<(), Fatal> {
    // A trace store has no access control.
    let service = ctx.service.service().to_string();
    let public = public_description(request.map(|request| &request.change), &what);
    let span = config_change_span(&service, ctx.epoch.0, public);
    if let Some(traceparent) = request.and_then(|request| request.traceparent.as_deref()) {
        set_parent_from_traceparent(&span, traceparent);
    }
    let result = commit(ctx, current, account, next, what, request).instrument(span.clone()).await;
    result.inspect_err(|fatal| record_error(&span, fatal))
}

async fn commit(
    ctx: &EpochContext,
    current: &CurrentPlan,
    account: &mut Account,
    next: Recorded,
    what: String,
    request: Option<&ChangeRequest>,
) -> Result<(), Fatal> {
    let before = Arc::clone(&current.borrow());
    let invalid =
        |error| Fatal::new(format!("a change of the configuration is not valid: {error}"));
    next.validate_after(&before.recorded).map_err(invalid)?;
    let plan = Arc::new(before.amended(next));
    // This entry goes into the trace too. The audit log has the full description.
    let change = request.map(|request| &request.change);
    tracing::info!(stamp = %plan.recorded.stamp(), what = public_description(change, &what), "the configuration changes");

    let unix_ms = ctx.service.runtime().unix_ms();
    let events = [events::change(&before.recorded, &plan.recorded, &what, request, unix_ms)];
    let expected = Some(before.recorded.config.config_version);
    record(ctx, &plan.recorded, expected, &events).await?;
    if ctx.service.runtime().fault("director.exits_after_recording") {
        return Err(Fatal::new("a deliberate fault after recording a change"));
    }
    keep_change(ctx, &before, &plan).await?;

    current.send_replace(Arc::clone(&plan));
    ctx.live.amend(&plan.recorded);
    keep_at_storages(ctx, &plan).await?;

    let timeout = Duration::from_millis(plan.parameters().system_transaction_timeout_ms);
    let ready = Some(&before.recorded);
    let deadline = Instant::now() + timeout;
    let span = step_span("system_transaction", &ctx.service.service().to_string());
    let persisting = persist(ctx, &plan, &account.last_recovery, ready, &events, deadline);
    persisting.instrument(span.clone()).await.inspect_err(|fatal| record_error(&span, fatal))?;
    drop(span);

    let config_version = plan.recorded.config.config_version;
    let changes = &mut account.recovery.changes;
    let what = stored_description(change, &what).to_owned();
    changes.push(TeamChange { unix_ms, config_version, what });
    let surplus = changes.len().saturating_sub(TOLD);
    changes.drain(..surplus);
    mark_ready(ctx, &plan, &account.recovery).await
}

/// Has the storages keep the configuration that run. Those that come later are told when they come.
async fn keep_at_storages(ctx: &EpochContext, plan: &Plan) -> Result<(), Fatal> {
    let directory = ctx.live.directory();
    let storages = plan.storages();
    let kept = storages.into_iter().filter_map(|(store, service)| {
        let pid = directory.pid_of(&service)?.clone();
        Some(keep_at_storage(ctx, plan, store, Peer { service, pid }))
    });
    patiently(kept).await.map(drop)
}
