//! Watches of ranges: every committed change, by long poll and as server-sent events.

use std::time::Duration;

use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use http::HeaderMap;
use plinth_api::gateway::{Page, RangeChanges};
use plinth_api::storage::KeyChange;
use plinth_service::{Failure, Json};
use plinth_types::{KeyRange, Version};
use serde::Serialize;
use tokio::time::sleep;

use crate::admission::Admitted;
use crate::execute::{failed, invalid};
use crate::feed::Follower;
use crate::http::Gateway;
use crate::values::{accepts, with_version};
use crate::watches::{AGAIN, ALIVE, no_place, waiting};

/// The header in which a browser says, when it comes back, how far it was told.
const LAST_EVENT_ID: &str = "last-event-id";

/// What a range is answered with.
#[derive(Serialize, utoipa::ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "it only stands in the document")]
pub(crate) enum Listed {
    /// A page of its keys.
    Page(Page),
    /// Its changes, where it is watched.
    Changes(RangeChanges),
}

/// How a range is watched.
pub(crate) struct Asked<'a> {
    /// The version after which changes are told; by default they are from now on.
    pub(crate) after: Option<&'a str>,
    /// How long a long poll waits.
    pub(crate) wait: Option<&'a str>,
    /// Whether the values before are told too.
    pub(crate) previous: bool,
}

/// Answers a watch of a range.
pub(crate) async fn watch(
    gateway: Gateway,
    admitted: &Admitted,
    range: KeyRange,
    asked: Asked<'_>,
    headers: &HeaderMap,
) -> Result<Response, Failure> {
    let wait = waiting(asked.wait)?;
    let last = headers.get(LAST_EVENT_ID).and_then(|last| last.to_str().ok());
    let after = last.filter(|last| !last.is_empty()).or(asked.after);
    let after = after.map(str::parse::<Version>).transpose();
    let after = after.map_err(|_| invalid("after", "after must be a version that was answered"))?;
    let requester = admitted.requester(&gateway).await?;
    requester.may_watch(&range)?;
    let place = gateway.watch_place().ok_or_else(no_place)?;
    let streams = accepts(headers, "text/event-stream");
    let after = match after {
        Some(after) => Ok(after),
        None => gateway.database().read_version(gateway.deadline()).await.map_err(failed),
    };
    let database = gateway.database().clone();
    let mut follower = Follower::new(gateway.feed().clone(), database, range.clone(), after?);
    let first = follower.catch_up().await;
    if streams {
        let first = match first {
            // A browser that is refused never asks again.
            Err(failure) if failure.0.retryable => None,
            first => first?,
        };
        let may_go_on = move || gateway.may_still_watch(&requester, &range).is_ok();
        return Ok(stream(follower, first, asked.previous, may_go_on, place));
    }
    let told = match first? {
        Some(changes) => Some(changes),
        None => {
            let told = follower.next(wait).await?;
            gateway.may_still_watch(&requester, &range)?;
            told
        }
    };
    let told = told.unwrap_or(RangeChanges { changes: Vec::new(), version: follower.at });
    let version = told.version;
    Ok(with_version(Json(shown(told, asked.previous)).into_response(), version))
}

fn shown(mut told: RangeChanges, previous: bool) -> RangeChanges {
    if !previous {
        told.changes.iter_mut().for_each(|change| change.previous = None);
    }
    told
}

/// An event a version, so that what was committed together comes together. Its id is the version: a client resuming from
/// it misses nothing and is told nothing twice.
fn stream(
    mut follower: Follower,
    first: Option<RangeChanges>,
    previous: bool,
    may_go_on: impl Fn() -> bool + Send + 'static,
    place: impl Send + 'static,
) -> Response {
    let stream = async_stream::stream! {
        let _place = place;
        let mut next = first;
        if next.is_none() {
            // A client that is cut off before the first change knows where to resume.
            yield event_of("progress", &[], follower.at);
        }
        while may_go_on() {
            if let Some(told) = next.take() {
                let RangeChanges { changes, .. } = shown(told, previous);
                for changes in changes.chunk_by(|one, other| one.version == other.version) {
                    yield event_of("changes", changes, changes.first().map_or(follower.at, |it| it.version));
                }
            }
            next = match follower.next(ALIVE).await {
                Ok(None) => {
                    // What it has been told stays young, however little happens to its keys.
                    yield event_of("progress", &[], follower.at);
                    None
                }
                Ok(told) => told,
                Err(failure) if failure.0.retryable => {
                    sleep(AGAIN).await;
                    None
                }
                Err(Failure(problem)) => {
                    let problem = serde_json::to_string(&problem).unwrap_or_default();
                    yield Ok(Event::default().event("problem").data(problem));
                    return;
                }
            };
        }
    };
    let sse = Sse::new(stream).keep_alive(KeepAlive::new().interval(Duration::from_secs(10)));
    // nginx would keep the answer back until it ends.
    ([("x-accel-buffering", "no")], sse).into_response()
}

fn event_of(
    kind: &str,
    changes: &[KeyChange],
    version: Version,
) -> Result<Event, std::convert::Infallible> {
    let told = RangeChanges { changes: changes.to_vec(), version };
    let data = serde_json::to_string(&told).unwrap_or_default();
    Ok(Event::default().event(kind).id(version.to_string()).data(data))
}
