//! Routes for locks and elections.
//!
//! A request that waits is admitted anew for each step, and holds no request permit in between. Many waiters could
//! otherwise keep the holder from renewing or releasing the lock.
//!
//! A request for a lock passes its user's rate limits as a renewal, so that other traffic cannot
//! cost the user its leader. A step that stores a ticket or a value must pass the ordinary ones too.

use std::pin::pin;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::Stream;
use plinth_access::rate::Purpose;
use plinth_api::locks::{AcquireLock, AcquiredLock, LockStatus, OCCUPIED_BY};
use plinth_api::{ErrorCode, Retry};
use plinth_data::lease_requests::renew_lease;
use plinth_data::locks::claim::LockClaim;
use plinth_data::locks::status::read_lock;
use plinth_service::{Fails as _, Failure, Json, LongPoll, NoBody, Routes};
use plinth_types::Key;
use tokio::time::{Instant, sleep, timeout_at};
use utoipa_axum::routes;

use super::admission::{Admitted, Readmission, Renewing};
use super::codes::{COMMIT, READ};
use crate::execute::locks::{self, LockWatch, Progress};
use crate::parse::{GetLock, Parsed, PostLock};
use crate::respond::{self, events};
use crate::state::HttpGateway;

/// The pause of a stream after a retryable error.
const RETRY: Duration = Duration::from_millis(500);

pub(crate) fn routes() -> Routes<HttpGateway> {
    let others = &[
        ErrorCode::CheckFailed,
        ErrorCode::NotFound,
        ErrorCode::Unsatisfiable,
        ErrorCode::HistoryGone,
        ErrorCode::DeadlineExceeded,
    ];
    Routes::new()
        .user(routes!(acquire, status).fails(READ).fails(COMMIT).fails(others))
        .user(routes!(acquire_b64, status_b64).fails(READ).fails(COMMIT).fails(others))
}

/// Renews the lease, and acquires the lock or confirms that the lease holds it.
///
/// After `check_failed` the lease has a place in the queue: repeat the request, at any gateway. After 404 the lease has
/// ended. Revoke the lease to release the lock or to leave the queue.
#[utoipa::path(post, path = "/v1/locks/{*name}", operation_id = "acquire_lock", tag = "leases",
    params(
        ("name" = String, Path, description = "The lock's name, percent-encoded"),
        ("wait" = Option<String>, Query, description = "The maximum time to wait, such as `500ms`; at most `30s`. The request never waits for more than a third of the lease's TTL."),
        ("if_free" = Option<bool>, Query, description = "Fail at once if the lock is taken, without joining its queue. Excludes `wait`."),
    ),
    request_body = AcquireLock,
    responses((status = 200, description = "The lease holds the lock", body = AcquiredLock)))]
async fn acquire(
    Renewing(admitted): Renewing,
    readmission: Readmission,
    Parsed(head): Parsed<PostLock>,
    Json(request): Json<AcquireLock>,
) -> Result<Response, Failure> {
    let claim = LockClaim::new(head.name, request)?.only_if_free(head.if_free);
    let began = Instant::now();
    let (mut progress, mut wait) = first_step(admitted, &claim, head.wait).await?;
    if matches!(&progress, Progress::Waits(wake_up) if wake_up.is_throttled) {
        let admitted = readmission.admit(Purpose::Ordinary).await?;
        (progress, wait) = first_step(admitted, &claim, head.wait).await?;
    }
    let deadline = began + wait;

    let mut response = match progress {
        Progress::Holds(lock) => return Ok(Json(lock).into_response()),
        waiting => Box::pin(wait_for_turn(&readmission, &claim, waiting, deadline)).await?,
    };
    response.extensions_mut().insert(LongPoll);
    Ok(response)
}

/// Acquires a lock whose name a path cannot hold, such as the empty one or `..`.
#[utoipa::path(post, path = "/v1/locks", operation_id = "acquire_lock_b64", tag = "leases",
    params(
        ("name_b64" = String, Query, description = "The lock's name in base64"),
        ("wait" = Option<String>, Query, description = "The maximum time to wait, such as `500ms`; at most `30s`. The request never waits for more than a third of the lease's TTL."),
        ("if_free" = Option<bool>, Query, description = "Fail at once if the lock is taken, without joining its queue. Excludes `wait`."),
    ),
    request_body = AcquireLock,
    responses((status = 200, description = "The lease holds the lock", body = AcquiredLock)))]
async fn acquire_b64(
    admitted: Renewing,
    readmission: Readmission,
    head: Parsed<PostLock>,
    request: Json<AcquireLock>,
) -> Result<Response, Failure> {
    acquire(admitted, readmission, head, request).await
}

/// Renews the lease and advances the contender. Also returns how long the request may wait.
async fn first_step(
    admitted: Admitted,
    claim: &LockClaim,
    wait: Duration,
) -> Result<(Progress, Duration), Failure> {
    let step = async {
        let scoped = admitted.authenticate(&claim.name).await?;
        claim.authorize(&scoped)?;
        let renewed = renew_lease(&scoped, claim.lease).await?;

        // The lease must outlast the wait, and leave a new holder time to renew it.
        let wait = wait.min(Duration::from_secs(renewed.ttl.seconds()) / 3);
        Ok((locks::advance(&scoped, claim, !wait.is_zero()).await?, wait))
    };
    admitted.observe("lock", Box::pin(step).as_mut()).await
}

async fn wait_for_turn(
    readmission: &Readmission,
    claim: &LockClaim,
    mut progress: Progress,
    deadline: Instant,
) -> Result<Response, Failure> {
    let mut is_occupied;
    loop {
        let wake_up = match progress {
            Progress::Holds(lock) => return Ok(Json(lock).into_response()),
            Progress::Waits(wake_up) => wake_up,
        };
        is_occupied = wake_up.is_occupied;
        if Instant::now() >= deadline {
            break;
        }
        let purpose = wake_up.purpose();
        let Ok(woken) = timeout_at(deadline, wake_up.wait()).await else { break };
        woken?;

        // A waiter that is held up keeps its place, and its next request renews the lease.
        let admitted = match timeout_at(deadline, readmission.admit(purpose)).await {
            Ok(Err(failure)) if failure.0.code == ErrorCode::Overloaded => break,
            Ok(admitted) => admitted?,
            Err(_) => break,
        };
        let step = async {
            let scoped = admitted.authenticate(&claim.name).await?;
            claim.authorize(&scoped)?;
            locks::advance(&scoped, claim, true).await
        };
        progress = admitted.observe("lock", pin!(step)).await?;
    }

    // This is an error, so that a script that only looks for success cannot take waiting for holding.
    let name = &claim.name;
    let Failure(problem) = if is_occupied {
        let detail = format!(
            "the key {name} exists without a lease, so this lock stays taken until that key is deleted; delete it, or choose another name"
        );
        Failure::new(ErrorCode::CheckFailed, detail).with(OCCUPIED_BY, name.to_string())
    } else if claim.is_only_trying() {
        Failure::new(ErrorCode::CheckFailed, format!("the lock {name} is taken"))
    } else {
        let detail = format!("the lock {name} is taken; repeat the request to keep waiting");
        Failure::new(ErrorCode::CheckFailed, detail)
    };
    Ok(Failure::from((*problem).but_retry(Retry::SameRequest)).into_response())
}

/// Returns the holder of a lock, or the leader of an election.
///
/// With `Accept: text/event-stream`, sends the present state and each later one as the event `holder`. A state that lasts
/// only briefly may be skipped.
#[utoipa::path(get, path = "/v1/locks/{*name}", operation_id = "get_lock", tag = "leases",
    params(("name" = String, Path, description = "The lock's name, percent-encoded")),
    responses((status = 200, description = "The state of the lock",
        content((LockStatus = "application/json"), (String = "text/event-stream")))))]
async fn status(
    admitted: Admitted,
    readmission: Readmission,
    Parsed(request): Parsed<GetLock>,
    _: NoBody,
) -> Result<Response, Failure> {
    let GetLock { name, is_stream } = request;
    if !is_stream {
        let read = async { read_lock(&admitted.authenticate(&name).await?, &name).await };
        let status = admitted.observe("lock get", pin!(read)).await?.status;
        return Ok(respond::json(status.version, status));
    }

    let first = Box::pin(open_stream(&admitted, &name)).await?;
    let stream = events::of_stream(holders(readmission, name, first));
    Ok(respond::metered(admitted.tenant(), stream))
}

/// Returns or streams the holder of a lock whose name a path cannot hold.
#[utoipa::path(get, path = "/v1/locks", operation_id = "get_lock_b64", tag = "leases",
    params(("name_b64" = String, Query, description = "The lock's name in base64")),
    responses((status = 200, description = "The state of the lock",
        content((LockStatus = "application/json"), (String = "text/event-stream")))))]
async fn status_b64(
    admitted: Admitted,
    readmission: Readmission,
    request: Parsed<GetLock>,
    body: NoBody,
) -> Result<Response, Failure> {
    status(admitted, readmission, request, body).await
}

/// Makes the first read of a stream. The outer error refuses the request, and the inner one becomes the first event.
async fn open_stream(
    admitted: &Admitted,
    name: &Key,
) -> Result<Result<LockWatch, Failure>, Failure> {
    let scoped = admitted.authenticate(name).await?;
    LockWatch::authorize(&scoped, name)?;
    match events::opened(read_lock(&scoped, name).await)? {
        Ok(reading) => LockWatch::after(&scoped, name, reading).await.map(Ok),
        Err(failure) => Ok(Err(failure)),
    }
}

async fn read_and_watch(readmission: &Readmission, name: &Key) -> Result<LockWatch, Failure> {
    let admitted = readmission.admit(Purpose::Ordinary).await?;
    let scoped = admitted.authenticate(name).await?;
    let reading = read_lock(&scoped, name).await?;
    let watch = LockWatch::after(&scoped, name, reading).await?;

    // A read may succeed before contact is regained, and the stream must not alternate meanwhile.
    watch.contact().check()?;
    Ok(watch)
}

/// Streams the states of a lock until the caller loses access.
fn holders(
    readmission: Readmission,
    name: Key,
    first: Result<LockWatch, Failure>,
) -> impl Stream<Item = Bytes> {
    async_stream::stream! {
        let mut next = first;
        let mut reported = None;
        loop {
            next = match next {
                Ok(watch) => {
                    let LockStatus { held, value, token, .. } = watch.status.clone();
                    let state = Some((held, value, token));
                    if state != reported {
                        reported = state;
                        yield events::named("holder", &watch.status);
                    }

                    let mut contact = watch.contact();
                    let next_state = async {
                        watch.until_changed().await?;
                        Box::pin(read_and_watch(&readmission, &name)).await
                    };
                    contact.guard(Box::pin(next_state)).await
                }
                Err(Failure(problem)) if problem.is_transient() => {
                    // Even the same state then shows that the stream is current again.
                    reported = None;
                    yield events::named("unavailable", &problem);
                    sleep(RETRY).await;
                    Box::pin(read_and_watch(&readmission, &name)).await
                }
                Err(_) => return,
            };
        }
    }
}
