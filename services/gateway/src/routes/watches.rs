//! Handlers for watches, by long poll or event stream. They share their routes with reads.

use axum::response::Response;
use plinth_service::Failure;

use super::admission::Admitted;
use crate::parse::{KeyWatchRequest, RangeWatchRequest};
use crate::respond::{self, events};

pub(super) async fn key(
    admitted: &Admitted,
    request: KeyWatchRequest,
) -> Result<Response, Failure> {
    let KeyWatchRequest { key, seen, wait } = request;
    let scoped = admitted.authenticate(&key).await?;
    let watch = scoped.watch_key(key, seen).await?;
    let Some(wait) = wait else { return events::values(watch).await };
    let (event, reservation) = watch.poll(wait).await?;
    Ok(respond::until_sent(reservation, respond::json(event.version, event)))
}

pub(super) async fn range(
    admitted: &Admitted,
    request: RangeWatchRequest,
) -> Result<Response, Failure> {
    let RangeWatchRequest { range, after, previous, wait } = request;
    let scoped = admitted.authenticate(&range).await?;
    let watch = scoped.watch_range(range, after, previous).await?;
    let Some(wait) = wait else {
        return events::changes(watch, scoped.event_buffer().await?).await;
    };
    let (changes, reservation) = scoped.poll(watch, wait).await?;
    Ok(respond::until_sent(reservation, respond::json(changes.version, changes)))
}
