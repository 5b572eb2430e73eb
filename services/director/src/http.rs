//! The director's routes: decode, check, call, encode.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use http::HeaderMap;
use plinth_api::backup::{self, BackupChanged, ChangeBackup};
use plinth_api::client_trust::{ChangeClientTrust, ClientTrustChanged};
use plinth_api::config::{ConfigPatch, ConfigPatched, LevelRaised, PatchQuery, RaiseLevel};
use plinth_api::config_change::ConfigChange;
use plinth_api::director::{Appointment, Dismissal, LayoutQuery, LiveLayout, Status};
use plinth_api::events::FindingsReport;
use plinth_api::issuers::{ChangeIssuer, IssuerChanged};
use plinth_api::layout_updates::{LayoutUpdate, LayoutUpdateQuery};
use plinth_api::members::{MembersRecorded, RecordMembers};
use plinth_api::nodes::{NodeOrdered, OrderNode};
use plinth_api::shortcomings::sentences;
use plinth_api::users::{self, AccountsChanged, ChangeAccounts, ChangeUser, UserChanged};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{
    Answer, ChangeRequest, FENCED, Fails as _, Failure, Json, Query, Routes, SharedRoutes, changed,
};
use plinth_telemetry::current_traceparent;
use plinth_types::{Epoch, Incarnation};
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout};
use utoipa_axum::routes;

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

pub(crate) fn shared_routes() -> &'static Routes<DirectorHandle> {
    static ROUTES: SharedRoutes<DirectorHandle> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<DirectorHandle> {
    Routes::new()
        .describe("Plinth director", "Recovers the transaction system and watches over an epoch.")
        .service(routes!(appoint).fails(FENCED))
        .service(routes!(dismiss).fails(FENCED))
        .service(routes!(layout).fails(&[ErrorCode::NotReady]))
        .service(routes!(layout_update).fails(&[ErrorCode::NotReady]))
        .service(routes!(change).fails(CHANGE_REFUSALS))
        .service(routes!(raise_level).fails(LEVEL_REFUSALS))
        .service(routes!(order_node).fails(ORDER_REFUSALS))
        .service(
            routes!(change_user)
                .fails(&[ErrorCode::NotReady, ErrorCode::Overloaded])
                .fails(users::REFUSALS),
        )
        .service(
            routes!(change_accounts)
                .fails(&[ErrorCode::NotReady, ErrorCode::Overloaded, ErrorCode::PreconditionFailed])
                .fails(users::REFUSALS),
        )
        .service(
            routes!(change_issuer)
                .fails(&[ErrorCode::NotReady, ErrorCode::Overloaded])
                .fails(users::REFUSALS),
        )
        .service(
            routes!(change_client_trust)
                .fails(&[ErrorCode::NotReady, ErrorCode::Overloaded])
                .fails(users::REFUSALS),
        )
        .service(routes!(change_backup).fails(&[ErrorCode::NotReady]).fails(backup::REFUSALS))
        .service(routes!(record_members).fails(MEMBERS_REFUSALS))
        .service(routes!(report_findings).fails(&[ErrorCode::NotReady]))
        .observer(routes!(status))
        .merge(crate::checker::http::routes())
        .merge(crate::distributor::http::routes())
}

/// Begins an epoch. The answer comes at once; the monitor stream shows the recovery.
#[utoipa::path(
    put,
    path = "/v1/appointment",
    request_body = Appointment,
    responses(
        (status = 200, description = "This director has the epoch", body = Nothing),
    )
)]
async fn appoint(
    State(handle): State<DirectorHandle>,
    Json(appointment): Json<Appointment>,
) -> Answer<Nothing> {
    is_this(&handle, appointment.director)?;
    if appointment.epoch == Epoch::ZERO {
        return Err(Failure::new(ErrorCode::InvalidRequest, "epoch: the first epoch is 1"));
    }
    let asked = appointment.epoch;
    // A coordinator of release 0.3.0 traces this request instead of naming its span.
    let traceparent = appointment.traceparent.clone().or_else(current_traceparent);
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

/// Stops this director if its epoch has ended, so that another can be started.
#[utoipa::path(
    put,
    path = "/v1/dismissal",
    request_body = Dismissal,
    responses((status = 200, description = "Acknowledged; the director exits if it serves that epoch", body = Nothing))
)]
async fn dismiss(
    State(handle): State<DirectorHandle>,
    Json(dismissal): Json<Dismissal>,
) -> Answer<Nothing> {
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

/// Returns the layout and its current processes. With `index`, waits until it changes.
#[utoipa::path(
    get,
    path = "/v1/layout",
    params(LayoutQuery),
    responses(
        (status = 200, description = "The live layout", body = LiveLayout),
    )
)]
async fn layout(
    State(handle): State<DirectorHandle>,
    Query(query): Query<LayoutQuery>,
) -> Answer<LiveLayout> {
    await_layout(&handle, query.wait_ms, |live| query.index != Some(live.index)).await?;
    let current = handle.live.subscribe().borrow().clone();
    current.map(Json).ok_or_else(|| no_layout(&handle))
}

/// Waits until the layout differs from the caller's, and returns the difference.
#[utoipa::path(
    get,
    path = "/v1/layout/updates",
    params(LayoutUpdateQuery),
    responses((status = 200, description = "The change, if there is one", body = LayoutUpdate))
)]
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

/// Stores the beginnings and ends of a gateway's findings in the history of events.
#[utoipa::path(
    post,
    path = "/v1/findings",
    request_body = FindingsReport,
    responses((status = 200, description = "Any new events are committed", body = Nothing))
)]
async fn report_findings(
    State(handle): State<DirectorHandle>,
    Json(report): Json<FindingsReport>,
) -> Answer<Nothing> {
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

/// Changes parameters, by the same steps as any other configuration change. Only while commits are
/// accepted; before, the coordinators' leader does it.
#[utoipa::path(
    patch,
    path = "/v1/config",
    operation_id = "patch_config",
    params(PatchQuery, ("If-Match" = String, Header, description = "The ETag of the configuration that is changed")),
    request_body = ConfigPatch,
    responses((status = 200, description = "The result of the change", body = ConfigPatched))
)]
async fn change(
    State(handle): State<DirectorHandle>,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(patch): Json<ConfigPatch>,
) -> Result<Response, Failure> {
    let change = ConfigChange::Parameters(patch);
    make(&handle, ChangeRequest::conditional(change, &headers, query)?).await
}

/// Raises the format level.
#[utoipa::path(
    put,
    path = "/v1/format_level",
    operation_id = "raise_format_level",
    params(PatchQuery, ("If-Match" = String, Header, description = "The ETag of the configuration that is changed")),
    request_body = RaiseLevel,
    responses((status = 200, description = "The result of the change", body = LevelRaised))
)]
async fn raise_level(
    State(handle): State<DirectorHandle>,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(order): Json<RaiseLevel>,
) -> Result<Response, Failure> {
    let change = ConfigChange::FormatLevel(order);
    make(&handle, ChangeRequest::conditional(change, &headers, query)?).await
}

/// Changes the state of a node.
#[utoipa::path(
    put,
    path = "/v1/standing",
    operation_id = "order_node",
    request_body = OrderNode,
    responses((status = 200, description = "The result of the change", body = NodeOrdered))
)]
async fn order_node(
    State(handle): State<DirectorHandle>,
    Json(order): Json<OrderNode>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

/// Adds, changes or removes a user.
#[utoipa::path(
    put,
    path = "/v1/users",
    operation_id = "change_user",
    request_body = ChangeUser,
    responses((status = 200, description = "The result of the change", body = UserChanged))
)]
async fn change_user(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeUser>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

/// Changes users, roles or the switch for authentication.
#[utoipa::path(
    put,
    path = "/v1/accounts",
    operation_id = "change_accounts",
    request_body = ChangeAccounts,
    responses((status = 200, description = "The result of the change", body = AccountsChanged))
)]
async fn change_accounts(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeAccounts>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

/// Adds, changes or removes an issuer of users' tokens.
#[utoipa::path(
    put,
    path = "/v1/issuers",
    operation_id = "change_issuer",
    request_body = ChangeIssuer,
    responses((status = 200, description = "The result of the change", body = IssuerChanged))
)]
async fn change_issuer(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeIssuer>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

/// Changes the certificates that etcd's clients need.
#[utoipa::path(
    put,
    path = "/v1/client_trust",
    operation_id = "change_client_trust",
    request_body = ChangeClientTrust,
    responses((status = 200, description = "The result of the change", body = ClientTrustChanged))
)]
async fn change_client_trust(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeClientTrust>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

/// Starts or stops the backup, or begins or ends a restore.
#[utoipa::path(
    put,
    path = "/v1/backups",
    operation_id = "change_backup",
    request_body = ChangeBackup,
    responses((status = 200, description = "The result of the change", body = BackupChanged))
)]
async fn change_backup(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeBackup>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

/// Records the coordinators' membership, at their leader's request.
#[utoipa::path(
    put,
    path = "/v1/members",
    operation_id = "record_members",
    request_body = RecordMembers,
    responses((status = 200, description = "The membership is recorded and stored", body = MembersRecorded))
)]
async fn record_members(
    State(handle): State<DirectorHandle>,
    Json(order): Json<RecordMembers>,
) -> Result<Response, Failure> {
    make(&handle, order).await
}

/// Returns the director's status, including the phases of its recovery.
#[utoipa::path(
    get,
    path = "/v1/status",
    responses((status = 200, description = "The director's status", body = Status))
)]
async fn status(State(handle): State<DirectorHandle>) -> Answer<Status> {
    let mut status = handle.progress.status();
    let nodes = handle.registry.borrow().clone();
    status.shortcomings = [handle.health.shortcomings(&nodes), status.shortcomings].concat();
    status.degraded = sentences(&status.shortcomings);
    Ok(Json(status))
}
