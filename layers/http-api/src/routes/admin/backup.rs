//! Backups and restores. Long operations are jobs, which any gateway continues; `GET /v1/backup` shows their progress.

use axum::extract::State;
use plinth_access::gatekeeper::Credentials;
use plinth_api::backup::{
    BackupFinished, BackupStarted, BackupStatus, BackupStopped, CreateBackup, JobStarted,
    PlannedRestore, REFUSALS, RestoreRequest, StartBackup, Timelines, WhichBackup,
};
use plinth_api::{ErrorCode, Nothing, Problem};
use plinth_backup::{Agent, Error, JobKind, LAST_SEGMENT, Readers, mistakes};
use plinth_data::errors::invalid;
use plinth_service::{Answer, Caller, Fails as _, Failure, Json, LED, Query, Routes};
use plinth_system_config::{Feature, Permission};
use plinth_types::KeyRange;
use tokio::time::{Duration, timeout};
use utoipa_axum::routes;

use crate::parse::NoBody;
use crate::state::HttpGateway;

/// The failures of a job's submission, beside those of a configuration change.
const SUBMITTED: &[ErrorCode] = &[
    ErrorCode::Conflict,
    ErrorCode::TransactionTooOld,
    ErrorCode::SystemKey,
    ErrorCode::HistoryGone,
];

/// The state is in the last shard, which may be unavailable while the others serve.
const STATUS_LIMIT: Duration = Duration::from_secs(4);

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .observer(routes!(status).fails(LED).fails(&[ErrorCode::TransactionTooOld]))
        .administrator(
            routes!(start, stop).fails(LED).fails(REFUSALS).fails(&[ErrorCode::TransactionTooOld]),
        )
        .administrator(routes!(finish).fails(LED))
        .administrator(routes!(list).fails(LED).fails(REFUSALS))
        .administrator(routes!(create, cancel_create).fails(LED).fails(REFUSALS).fails(SUBMITTED))
        .administrator(routes!(verify, cancel_verify).fails(LED).fails(REFUSALS).fails(SUBMITTED))
        .administrator(routes!(restore, cancel_restore).fails(LED).fails(REFUSALS).fails(SUBMITTED))
}

async fn agent(gateway: &HttpGateway) -> Result<&Agent, Failure> {
    gateway.started().await.map(|_| &*gateway.observer.backups)
}

pub(super) fn answer<T>(result: Result<T, Error>) -> Answer<T> {
    result.map(Json).map_err(|error| Problem::from(error).into())
}

/// Responds with the result of reading the jobs' state, unless that takes too long.
pub(super) async fn within_limit<T>(read: impl Future<Output = Result<T, Error>>) -> Answer<T> {
    let detail = "the state of backups cannot be read; see `plinth status`";
    answer(
        timeout(STATUS_LIMIT, read).await.map_err(|_| Failure::new(ErrorCode::NotReady, detail))?,
    )
}

/// Asks the gatekeeper whether a caller without credentials could read every key. In doubt, it could not.
async fn readers(gateway: &HttpGateway) -> Readers {
    let nobody = Credentials { caller: Caller::Anonymous, user: None, on_behalf_of: None };
    match gateway.gatekeeper.authenticate(&nobody, gateway.engine.deadline()).await {
        Ok(principal) if principal.may(Permission::Read, &KeyRange::user_keys()).is_ok() => {
            Readers::Anyone
        }
        _ => Readers::Restricted,
    }
}

/// Returns true if an empty prefix no longer stands for all keys. The commands of release 0.5.0 send one, and must keep
/// working until the format level is raised.
pub(super) async fn refuses_empty_prefix(gateway: &HttpGateway) -> Result<bool, Failure> {
    let topology = gateway.gatekeeper.topology(gateway.engine.deadline()).await?;
    Ok(topology.live.recorded.config.supports(Feature::ClosedByDefault))
}

async fn cancel(gateway: &HttpGateway, kind: JobKind) -> Answer<Nothing> {
    answer(agent(gateway).await?.cancel(kind).await.map(|()| Nothing {}))
}

/// Returns the state of the continuous backup, and of the latest one-off backup, verification and restore.
#[utoipa::path(get, path = "/v1/backup", operation_id = "get_backup", tag = "backup", responses((status = 200, body = BackupStatus)))]
async fn status(State(gateway): State<HttpGateway>) -> Answer<BackupStatus> {
    within_limit(agent(&gateway).await?.status()).await
}

/// Checks a destination and starts the continuous backup, or changes its settings.
#[utoipa::path(put, path = "/v1/backup", operation_id = "start_backup", tag = "backup", request_body = StartBackup, responses((status = 200, body = BackupStarted)))]
async fn start(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(request): Json<StartBackup>,
) -> Answer<BackupStarted> {
    answer(agent(&gateway).await?.start_backup(request, readers(&gateway).await).await)
}

/// Stops the continuous backup, after waiting up to 10 s for earlier commits to be uploaded. Its objects are kept.
#[utoipa::path(delete, path = "/v1/backup", operation_id = "stop_backup", tag = "backup", responses((status = 200, body = BackupStopped)))]
async fn stop(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<BackupStopped> {
    answer(agent(&gateway).await?.stop_backup().await)
}

/// Prepares for a stop of the cluster: this gateway refuses writes for 15 s, and waits up to 10 s until the continuous
/// backup has all earlier commits. Does nothing if that backup is off.
#[utoipa::path(post, path = "/v1/backup/finish", operation_id = "finish_backup", tag = "backup", responses((status = 200, body = BackupFinished)))]
async fn finish(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<BackupFinished> {
    gateway.started().await?;
    Ok(Json(BackupFinished { continuous: gateway.finish_backup(LAST_SEGMENT).await }))
}

/// Lists the timelines of a backup and their restorable points.
#[utoipa::path(post, path = "/v1/backup/list", operation_id = "list_backup", tag = "backup", request_body = WhichBackup, responses((status = 200, body = Timelines)))]
async fn list(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(which): Json<WhichBackup>,
) -> Answer<Timelines> {
    answer(agent(&gateway).await?.list(which.location).await)
}

/// Starts a one-off backup.
#[utoipa::path(post, path = "/v1/backup/create", operation_id = "create_backup", tag = "backup", request_body = CreateBackup, responses((status = 200, body = JobStarted)))]
async fn create(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(request): Json<CreateBackup>,
) -> Answer<JobStarted> {
    let created = agent(&gateway).await?.create(request, readers(&gateway).await).await;
    answer(created.map(|id| JobStarted { id }))
}

/// Cancels the one-off backup in progress. Its objects are kept, but cannot be restored.
#[utoipa::path(delete, path = "/v1/backup/create", operation_id = "cancel_create_backup", tag = "backup", responses((status = 200, body = Nothing)))]
async fn cancel_create(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<Nothing> {
    cancel(&gateway, JobKind::Create).await
}

/// Starts reading and checking every object of a backup.
#[utoipa::path(post, path = "/v1/backup/verify", operation_id = "verify_backup", tag = "backup", request_body = WhichBackup, responses((status = 200, body = JobStarted)))]
async fn verify(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(which): Json<WhichBackup>,
) -> Answer<JobStarted> {
    answer(agent(&gateway).await?.verify(which.location).await.map(|id| JobStarted { id }))
}

/// Cancels the verification in progress.
#[utoipa::path(delete, path = "/v1/backup/verify", operation_id = "cancel_verify_backup", tag = "backup", responses((status = 200, body = Nothing)))]
async fn cancel_verify(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<Nothing> {
    cancel(&gateway, JobKind::Verify).await
}

/// Starts restoring a prefix, or counts its keys in a dry run. Requests for keys of the target fail with `not_ready`
/// until the restore ends.
#[utoipa::path(post, path = "/v1/backup/restore", operation_id = "restore_backup", tag = "backup", request_body = RestoreRequest, responses((status = 200, body = PlannedRestore)))]
async fn restore(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(request): Json<RestoreRequest>,
) -> Answer<PlannedRestore> {
    if let Some(bound) = mistakes::bound_with_url(&request) {
        let detail = format!("{bound} is a key, not a backup; name the backup in location");
        return Err(invalid(bound, detail));
    }
    if mistakes::replaces_all_keys(&request)
        && !request.all
        && refuses_empty_prefix(&gateway).await?
    {
        let detail = "the target is empty, so overwrite would replace every key of the cluster; if you mean that, add \"all\": true";
        return Err(invalid("all", detail.to_owned()));
    }

    answer(agent(&gateway).await?.restore(request).await)
}

/// Cancels the restore of a prefix, and puts its target back as it was.
#[utoipa::path(delete, path = "/v1/backup/restore", operation_id = "cancel_restore_backup", tag = "backup", responses((status = 200, body = Nothing)))]
async fn cancel_restore(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<Nothing> {
    cancel(&gateway, JobKind::Restore).await
}
