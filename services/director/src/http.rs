//! The director's routes: decode, check, call, encode.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use http::HeaderMap;
use plinth_api::backup::{self, CHANGE_BACKUP, ChangeBackup};
use plinth_api::client_trust::{CHANGE_CLIENT_TRUST, ChangeClientTrust};
use plinth_api::config::{ConfigPatch, PATCH_CONFIG, PatchQuery, RAISE_LEVEL, RaiseLevel};
use plinth_api::config_change::ConfigChange;
use plinth_api::director::{self, Appointment, Dismissal, LayoutQuery, LiveLayout, Status};
use plinth_api::events::{FindingsReport, REPORT_FINDINGS};
use plinth_api::issuers::{CHANGE_ISSUER, ChangeIssuer};
use plinth_api::layout_updates::{LAYOUT_UPDATE, LayoutUpdateQuery};
use plinth_api::members::{RECORD_MEMBERS, RecordMembers};
use plinth_api::nodes::{ORDER_NODE, OrderNode};
use plinth_api::shortcomings::sentences;
use plinth_api::users::{self, CHANGE_ACCOUNTS, CHANGE_USER, ChangeAccounts, ChangeUser};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{
    Answer, ChangeRequest, FENCED, Failure, Json, Query, Routes, SharedRoutes, changed, operations,
};
use plinth_types::{Epoch, Incarnation};
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout};

use crate::config::LAYOUT_WAIT_MAX;
use crate::epoch::handle::{Accepted, DirectorHandle};

/// Why parameters may not be changed.
const CHANGE_REFUSALS: &[ErrorCode] = &[
    ErrorCode::NotReady,
    ErrorCode::Overloaded,
    ErrorCode::PreconditionFailed,
    ErrorCode::PreconditionRequired,
    ErrorCode::Unsatisfiable,
    ErrorCode::CommitUnknownResult,
];

/// Why the format level may not be raised.
const LEVEL_REFUSALS: &[ErrorCode] = &[
    ErrorCode::NotReady,
    ErrorCode::Overloaded,
    ErrorCode::NotFound,
    ErrorCode::PreconditionFailed,
    ErrorCode::PreconditionRequired,
    ErrorCode::Unsatisfiable,
    ErrorCode::CommitUnknownResult,
];

/// Why a node may not be ordered to stand so.
const ORDER_REFUSALS: &[ErrorCode] = &[
    ErrorCode::NotReady,
    ErrorCode::Overloaded,
    ErrorCode::NotFound,
    ErrorCode::Unsatisfiable,
    ErrorCode::CommitUnknownResult,
];

/// Why the coordinators may not be others.
const MEMBERS_REFUSALS: &[ErrorCode] = &[
    ErrorCode::NotReady,
    ErrorCode::Overloaded,
    ErrorCode::PreconditionFailed,
    ErrorCode::Unsatisfiable,
    ErrorCode::CommitUnknownResult,
];

/// Descriptions that several operations share.
const CHANGE_RESULT: &str = "The result of the change";
const ETAG: &str = "The ETag of the configuration that is changed";

pub(crate) fn shared_routes() -> &'static Routes<DirectorHandle> {
    static ROUTES: SharedRoutes<DirectorHandle> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<DirectorHandle> {
    let routes = operations! {
        /// Begins an epoch. The answer comes at once; the monitor stream shows the recovery.
        service: json(director::APPOINT, appoint)
            .returns("This director has the epoch")
            .fails(FENCED);
        /// Stops this director if its epoch has ended, so that another can be started.
        service: json(director::DISMISS, dismiss)
            .returns("Acknowledged; the director exits if it serves that epoch")
            .fails(FENCED);
        /// Returns the layout and its current processes. With `index`, waits until it changes.
        service: query(director::LAYOUT, layout)
            .returns("The live layout")
            .fails(&[ErrorCode::NotReady]);
        /// Waits until the layout differs from the caller's, and returns the difference.
        service: custom(LAYOUT_UPDATE, layout_update)
            .parameters::<LayoutUpdateQuery>()
            .returns("The change, if there is one")
            .fails(&[ErrorCode::NotReady]);
        /// Changes parameters, by the same steps as any other configuration change. Only while commits are
        /// accepted; before, the coordinators' leader does it.
        service: custom(PATCH_CONFIG, patch_config)
            .parameters::<PatchQuery>()
            .if_match(ETAG)
            .returns(CHANGE_RESULT)
            .fails(CHANGE_REFUSALS);
        /// Raises the format level.
        service: custom(RAISE_LEVEL, raise_format_level)
            .parameters::<PatchQuery>()
            .if_match(ETAG)
            .returns(CHANGE_RESULT)
            .fails(LEVEL_REFUSALS);
        /// Changes the state of a node.
        service: custom(ORDER_NODE, order_node).returns(CHANGE_RESULT).fails(ORDER_REFUSALS);
        /// Adds, changes or removes a user.
        service: custom(CHANGE_USER, change_user)
            .returns(CHANGE_RESULT)
            .fails(&[ErrorCode::NotReady, ErrorCode::Overloaded])
            .fails(users::REFUSALS);
        /// Changes users, roles or the switch for authentication.
        service: custom(CHANGE_ACCOUNTS, change_accounts)
            .returns(CHANGE_RESULT)
            .fails(&[ErrorCode::NotReady, ErrorCode::Overloaded, ErrorCode::PreconditionFailed])
            .fails(users::REFUSALS);
        /// Adds, changes or removes an issuer of users' tokens.
        service: custom(CHANGE_ISSUER, change_issuer)
            .returns(CHANGE_RESULT)
            .fails(&[ErrorCode::NotReady, ErrorCode::Overloaded])
            .fails(users::REFUSALS);
        /// Changes the certificates that etcd's clients need.
        service: custom(CHANGE_CLIENT_TRUST, change_client_trust)
            .returns(CHANGE_RESULT)
            .fails(&[ErrorCode::NotReady, ErrorCode::Overloaded])
            .fails(users::REFUSALS);
        /// Starts or stops the backup, or begins or ends a restore.
        service: custom(CHANGE_BACKUP, change_backup)
            .returns(CHANGE_RESULT)
            .fails(&[ErrorCode::NotReady])
            .fails(backup::REFUSALS);
        /// Records the coordinators' membership, at their leader's request.
        service: custom(RECORD_MEMBERS, record_members)
            .returns("The membership is recorded and stored")
            .fails(MEMBERS_REFUSALS);
        /// Stores the beginnings and ends of a gateway's findings in the history of events.
        service: json(REPORT_FINDINGS, report_findings)
            .returns("Any new events are committed")
            .fails(&[ErrorCode::NotReady]);
        /// Returns the director's status, including the phases of its recovery.
        observer: custom(director::STATUS, status).returns("The director's status");
    };
    routes
        .describe("Plinth director", "Recovers the transaction system and watches over an epoch.")
        .merge(crate::checker::http::routes())
        .merge(crate::distributor::http::routes())
}

async fn appoint(handle: DirectorHandle, appointment: Appointment) -> Answer<Nothing> {
    is_this(&handle, appointment.director)?;
    if appointment.epoch == Epoch::ZERO {
        return Err(Failure::new(ErrorCode::InvalidRequest, "epoch: the first epoch is 1"));
    }
    let asked = appointment.epoch;
    let traceparent = appointment.traceparent.clone();
    let accepted = Accepted {
        appointment,
        traceparent,
        at: Instant::now(),
        unix_ms: handle.context.runtime().unix_ms(),
    };
    match handle.appoint(accepted) {
        serving if serving == asked => Ok(Json(Nothing {})),
        serving if serving > asked => {
            let detail = format!("this director serves epoch {serving}");
            Err(Failure::new(ErrorCode::StaleEpoch, detail))
        }
        serving => {
            let detail = format!(
                "this director serves epoch {serving} and cannot serve another; it is exiting"
            );
            Err(Failure::new(ErrorCode::Superseded, detail))
        }
    }
}

async fn dismiss(handle: DirectorHandle, dismissal: Dismissal) -> Answer<Nothing> {
    is_this(&handle, dismissal.director)?;
    handle.dismiss(dismissal);
    Ok(Json(Nothing {}))
}

fn is_this(handle: &DirectorHandle, meant: Incarnation) -> Result<(), Failure> {
    let me = handle.context.pid().incarnation;
    if meant == me {
        return Ok(());
    }
    let detail = format!("the request is for {meant}, but this is {me}");
    Err(Failure::new(ErrorCode::WrongIncarnation, detail))
}

async fn layout(handle: DirectorHandle, query: LayoutQuery) -> Answer<LiveLayout> {
    await_layout(&handle, query.wait_ms, |live| query.index != Some(live.index)).await?;
    let current = handle.live.subscribe().borrow().clone();
    current.map(Json).ok_or_else(|| no_layout(&handle))
}

async fn layout_update(
    State(handle): State<DirectorHandle>,
    Query(query): Query<LayoutUpdateQuery>,
) -> Answer<Box<RawValue>> {
    await_layout(&handle, query.wait_ms, |live| !query.has(live)).await?;
    let update = handle.live.update(&query).ok_or_else(|| no_layout(&handle))?;
    update.map(Json).map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))
}

/// Waits up to `wait_ms` for a layout that is new to the caller. Fails if the director begins to exit meanwhile.
async fn await_layout(
    handle: &DirectorHandle,
    wait_ms: u64,
    is_new: impl Fn(&LiveLayout) -> bool + Send + Sync,
) -> Result<(), Failure> {
    let mut live = handle.live.subscribe();
    let wait = Duration::from_millis(wait_ms).min(LAYOUT_WAIT_MAX);
    let changed = async { live.wait_for(|live| live.as_ref().is_some_and(&is_new)).await.is_ok() };

    tokio::select! {
        biased;
        _ = timeout(wait, changed) => Ok(()),
        () = handle.exiting() => Err(Failure::new(ErrorCode::NotReady, "the epoch has ended")),
    }
}

async fn report_findings(handle: DirectorHandle, report: FindingsReport) -> Answer<Nothing> {
    let Some(historian) = handle.findings.get() else {
        return Err(Failure::new(ErrorCode::NotReady, "the history of events is not loaded yet"));
    };
    historian.answer(|reply| (report, reply)).await
}

fn no_layout(handle: &DirectorHandle) -> Failure {
    let phase = handle.progress.status().phase;
    Failure::new(ErrorCode::NotReady, format!("no layout is recorded yet: {phase}"))
}

/// Makes a change of the configuration, which the epoch does once it accepts commits.
async fn make(
    handle: &DirectorHandle,
    request: impl Into<ChangeRequest>,
) -> Result<Response, Failure> {
    if !handle.live.accepts_commits() {
        return Err(Failure::new(ErrorCode::NotReady, "the epoch does not accept commits yet"));
    }
    Ok(changed(None, handle.changes.make(request.into()).await?))
}

async fn patch_config(
    State(handle): State<DirectorHandle>,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(patch): Json<ConfigPatch>,
) -> Result<Response, Failure> {
    let change = ConfigChange::Parameters(patch);
    make(&handle, ChangeRequest::conditional(change, &headers, query)?).await
}

async fn raise_format_level(
    State(handle): State<DirectorHandle>,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(order): Json<RaiseLevel>,
) -> Result<Response, Failure> {
    let change = ConfigChange::FormatLevel(order);
    make(&handle, ChangeRequest::conditional(change, &headers, query)?).await
}

async fn order_node(
    State(handle): State<DirectorHandle>,
    Json(order): Json<OrderNode>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

async fn change_user(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeUser>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

async fn change_accounts(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeAccounts>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

async fn change_issuer(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeIssuer>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

async fn change_client_trust(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeClientTrust>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

async fn change_backup(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeBackup>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

async fn record_members(
    State(handle): State<DirectorHandle>,
    Json(order): Json<RecordMembers>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

async fn status(State(handle): State<DirectorHandle>) -> Answer<Status> {
    let mut status = handle.progress.status();
    let nodes = handle.registry.borrow().clone();
    status.shortcomings = [handle.health.shortcomings(&nodes), status.shortcomings].concat();
    status.degraded = sentences(&status.shortcomings);
    Ok(Json(status))
}
