//! Watches as server-sent events, and long polls that are too large to be built in memory.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use plinth_api::ErrorCode;
use plinth_api::gateway::{Page, RangeChanges, WatchEvent, WatchedChange};
use plinth_data::memory::{Outgoing, Reservation};
use plinth_data::watch::{Fragment, MergedWatch};
use plinth_service::Failure;
use plinth_types::{VALUE_LIMIT, Version};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::execute::key_watch::KeyWatch;
use crate::execute::reads::{EventBuffer, Pieces};

/// How long each wait for a key's next value lasts.
const KEY_POLL: Duration = Duration::from_secs(30);
/// The pause after a retryable error.
pub(crate) const RETRY: Duration = Duration::from_millis(500);
/// The longest silence on a stream.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Bytes of changes encoded at a time. Only these are held for one connection alone, however large a commit is.
const FRAGMENT_BYTES: usize = 16 << 10;
/// Without this header, nginx buffers a response until it ends.
const UNBUFFERED: (&str, &str) = ("x-accel-buffering", "no");

/// Fails the request only for a permanent error, because a browser does not reconnect after a refusal.
pub(crate) fn opened<T>(first: Result<T, Failure>) -> Result<Result<T, Failure>, Failure> {
    match first {
        Err(failure) if !failure.0.is_transient() => Err(failure),
        first => Ok(first),
    }
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// The data of an `unavailable` event. It extends the data of the stream's ordinary events, so that a client which
/// ignores the event's name sees only its current position repeated.
#[derive(Serialize)]
struct Unavailable<'a, T> {
    #[serde(flatten)]
    position: &'a T,
    unavailable: &'a str,
}

/// Streams each new value of a key, across recoveries.
pub(crate) async fn values(mut watch: KeyWatch) -> Result<Response, Failure> {
    let mut contact = watch.contact();
    let mut next = opened(watch.next(KEY_POLL).await)?.map(Some);
    Ok(event_stream(|outgoing| {
        with_keep_alive(async_stream::stream! {
            let (mut last, mut is_reported) = (None, false);
            loop {
                match next {
                    Ok(Some(value)) => {
                        // After an `unavailable` event, even the same value shows that the stream is current again.
                        let has_resumed = is_reported && contact.lost().is_none();
                        is_reported &= !has_resumed;
                        let event = (has_resumed || value.changed).then(|| {
                            format!("event: value\nid: {}\ndata: {}\n\n", value.version, json(&value))
                        });
                        // An idle stream must not keep a large value.
                        last = Some(WatchEvent { changed: false, ..value })
                            .filter(|last| last.value.as_ref().is_none_or(|it| it.0.len() <= VALUE_LIMIT));
                        if let Some(event) = event {
                            yield outgoing.attach(event.into(), watch.take_reservation());
                        }
                    }
                    Ok(None) => {}
                    Err(failure) if failure.0.is_transient() => sleep(RETRY).await,
                    Err(_) => return,
                }
                if !is_reported && let Some(reason) = contact.lost() {
                    is_reported = true;
                    let line = match &last {
                        Some(position) => format!("data: {}", json(&Unavailable { position, unavailable: &reason })),
                        // A client that ignores the event's name would take data without a value for a deleted key.
                        None => format!(": {}", json(&reason)),
                    };
                    yield format!("event: unavailable\n{line}\n\n").into();
                }
                // A cancelled call makes the next one read the key again.
                next = tokio::select! {
                    biased;
                    () = contact.changed() => Ok(None),
                    next = watch.next(KEY_POLL) => next.map(Some),
                };
            }
        })
    }))
}

/// Encodes an event that has no id.
pub(crate) fn named(name: &str, data: &impl Serialize) -> Bytes {
    format!("event: {name}\ndata: {}\n\n", json(data)).into()
}

/// Returns a response with a stream of small events.
pub(crate) fn of_stream(events: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    event_stream(|_| with_keep_alive(events))
}

/// Adds an empty comment after each silence of [`KEEP_ALIVE`].
fn with_keep_alive(events: impl Stream<Item = Bytes>) -> impl Stream<Item = io::Result<Bytes>> {
    async_stream::stream! {
        let mut events = pin!(events);
        while let Some(event) = timeout(KEEP_ALIVE, events.next()).await.transpose() {
            yield Ok(event.unwrap_or(Bytes::from_static(b":\n\n")));
        }
    }
}

/// The pages of the watched keys at the watch's first version. A page that fails is read again.
pub(crate) type InitialPages = BoxStream<'static, Result<(Page, Reservation), Failure>>;

/// Streams the changes of a range as one event per version. The event's id is the version, so a client that resumes
/// from it misses and repeats nothing.
///
/// The `initial` pages come first. They have no id, so a client that is cut off among them begins again.
pub(crate) async fn changes(
    mut watch: MergedWatch,
    mut buffer: EventBuffer,
    initial: Option<InitialPages>,
) -> Result<Response, Failure> {
    let mut contact = watch.contact();
    // The first wait returns at once, because a client that is cut off before any change needs an id to resume from.
    let mut ready = Ok(true);
    if initial.is_none() {
        ready = opened(watch.wait(Duration::ZERO).await)?;
    }
    Ok(event_stream(|outgoing| {
        async_stream::stream! {
            if let Some(mut pages) = initial {
                while let Some(page) = pages.next().await {
                    let is_final = matches!(&page, Err(failure) if !failure.0.is_transient());
                    yield Ok(initial_event(&outgoing, page));
                    if is_final {
                        return;
                    }
                }
                yield Ok(marker("synced", watch.version()));
            }
            loop {
                match ready {
                    Ok(true) => {}
                    Ok(false) => yield Ok(position(&watch, contact.lost())),
                    Err(Failure(problem)) if problem.is_transient() => {
                        yield Ok(position(&watch, Some(problem.detail)));
                        sleep(RETRY).await;
                    }
                    Err(Failure(problem)) => {
                        // A client that has lost access reconnects, perhaps with a newer token. So does a standby's client.
                        if !matches!(problem.code, ErrorCode::Unauthenticated | ErrorCode::Forbidden | ErrorCode::NotReady) {
                            yield Ok(format!("event: problem\ndata: {}\n\n", json(&problem)).into());
                        }
                        return;
                    }
                }
                let mut is_first = true;
                while let Some(read) = watch.read(FRAGMENT_BYTES).transpose() {
                    let admitted = match read {
                        Ok(Fragment { version, changes, is_last }) => {
                            let changes = buffer.admit(changes).await;
                            changes.map(|changes| encode(version, changes, is_last, &mut is_first))
                        }
                        Err(failure) => Err(failure),
                    };
                    match admitted {
                        Ok(text) => yield Ok(match buffer.take_reservation() {
                            Some(reservation) => outgoing.attach(text.into(), reservation),
                            None => text.into(),
                        }),
                        // A client that resumed would meet the damage again.
                        Err(Failure(problem)) if is_first && problem.code == ErrorCode::Damaged => {
                            yield Ok(format!("event: problem\ndata: {}\n\n", json(&problem)).into());
                            return;
                        }
                        // Break the connection. The client discards the incomplete event and resumes before it.
                        Err(Failure(problem)) => {
                            yield Err(io::Error::other(problem.detail));
                            return;
                        }
                    }
                }
                ready = tokio::select! {
                    biased;
                    () = contact.changed() => Ok(false),
                    ready = watch.wait(KEEP_ALIVE) => ready,
                };
            }
        }
    }))
}

fn initial_event(outgoing: &Arc<Outgoing>, page: Result<(Page, Reservation), Failure>) -> Bytes {
    match page {
        Ok((page, reservation)) => outgoing.attach(named("keys", &page), reservation),
        Err(Failure(problem)) if problem.is_transient() => named("unavailable", &problem),
        Err(Failure(problem)) => named("problem", &problem),
    }
}

/// Encodes an event that only names a position.
fn marker(name: &str, version: Version) -> Bytes {
    let data = json(&RangeChanges { changes: Vec::new(), version });
    format!("event: {name}\nid: {version}\ndata: {data}\n\n").into()
}

/// Returns the response to a long poll, whose body is a `RangeChanges`. `reservation` covers the changes and one piece.
pub(crate) fn in_pieces(
    mut pieces: Pieces,
    version: Version,
    reservation: Reservation,
) -> Response {
    let outgoing = Outgoing::new();
    let memory = outgoing.hold(Bytes::new(), reservation);
    let body = async_stream::stream! {
        let _memory = memory;
        let mut is_first = true;
        while !pieces.is_finished() {
            // An error breaks the connection, because the status has been sent. The client asks again.
            let changes = pieces.next().await.map_err(|failure| io::Error::other(failure.0.detail));
            let is_last = pieces.is_finished();
            yield changes.map(|changes| encode_part(version, changes, is_last, &mut is_first));
        }
    };
    outgoing.supervise(super::json(version, ()).map(|_| Body::from_stream(body)))
}

/// Returns a response with the stream that `events` builds. The stream attaches large events to the given [`Outgoing`].
fn event_stream<S>(events: impl FnOnce(Arc<Outgoing>) -> S) -> Response
where
    S: Stream<Item = io::Result<Bytes>> + Send + 'static,
{
    let outgoing = Outgoing::new();
    let body = Body::from_stream(events(Arc::clone(&outgoing)));
    let headers =
        [("content-type", "text/event-stream"), ("cache-control", "no-cache"), UNBUFFERED];
    outgoing.supervise((headers, body).into_response())
}

/// Encodes an event without changes: `progress`, or `unavailable` if the stream cannot keep up with the cluster.
fn position(watch: &MergedWatch, unavailable: Option<String>) -> Bytes {
    let Some(unavailable) = &unavailable else { return marker("progress", watch.version()) };
    let position = &RangeChanges { changes: Vec::new(), version: watch.version() };
    let data = json(&Unavailable { position, unavailable });
    format!("event: unavailable\nid: {}\ndata: {data}\n\n", position.version).into()
}

/// Encodes part of an event whose data is a `RangeChanges`. `is_first` tracks whether the next fragment begins one.
fn encode(
    version: Version,
    changes: Vec<WatchedChange>,
    is_last: bool,
    is_first: &mut bool,
) -> String {
    let start =
        if *is_first { format!("event: changes\nid: {version}\ndata: ") } else { String::new() };
    let end = if is_last { "\n\n" } else { "" };
    start + &encode_part(version, changes, is_last, is_first) + end
}

/// Encodes part of a `RangeChanges`. The first part has at least one change.
fn encode_part(
    version: Version,
    changes: Vec<WatchedChange>,
    is_last: bool,
    is_first: &mut bool,
) -> String {
    let mut text = String::from(if *is_first { "{\"changes\":[" } else { "" });
    for change in changes {
        if !std::mem::take(is_first) {
            text.push(',');
        }
        text += &json(&change);
    }
    if is_last {
        text.extend(["],\"version\":", &json(&version), "}"]);
    }
    *is_first = is_last;
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_add_up_to_one_event() {
        let version = Version(7);
        let (key, fields) = ("a\n".into(), Default::default());
        let change = WatchedChange { version, key, value: None, previous: None, to: None, fields };
        let mut is_first = true;
        let parts = [false, true]
            .map(|is_last| encode(version, vec![change.clone(); 2], is_last, &mut is_first));
        let whole = json(&RangeChanges { changes: vec![change; 4], version });
        assert_eq!(parts.concat(), format!("event: changes\nid: 7\ndata: {whole}\n\n"));
        assert!(is_first);
    }
}
