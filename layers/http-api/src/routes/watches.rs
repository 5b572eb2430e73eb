//! Handlers for watches, by long poll or event stream. They share their routes with reads.

use axum::response::Response;
use plinth_service::{Failure, LongPoll};

use super::admission::Admitted;
use crate::execute::key_watch::KeyWatch;
use crate::execute::reads::{self, Polled};
use crate::parse::{KeyWatchRequest, RangeWatchRequest};
use crate::respond::{self, events};

pub(super) async fn key(
    admitted: &Admitted,
    request: KeyWatchRequest,
) -> Result<Response, Failure> {
    let KeyWatchRequest { key, seen, wait } = request;
    let scoped = admitted.authenticate(&key).await?;
    let watch = KeyWatch::open(&scoped, &key, seen).await?;
    let Some(wait) = wait else {
        return Ok(respond::metered(scoped.principal().tenant(), events::values(watch).await?));
    };
    let (event, reservation) = watch.poll(wait).await?;
    Ok(long_poll(respond::until_sent(reservation, respond::json(event.version, event))))
}

pub(super) async fn range(
    admitted: &Admitted,
    request: RangeWatchRequest,
) -> Result<Response, Failure> {
    let RangeWatchRequest { range, after, detail, wait } = request;
    let scoped = admitted.authenticate(&range).await?;
    let watch = scoped.watches().range(scoped.principal(), range, after, detail).await?;
    let Some(wait) = wait else {
        let events = events::changes(watch, reads::event_buffer(&scoped).await?).await?;
        return Ok(respond::metered(scoped.principal().tenant(), events));
    };
    Ok(long_poll(match reads::poll(&scoped, watch, wait).await? {
        (Polled::Whole(changes), reservation) => {
            respond::until_sent(reservation, respond::json(changes.version, changes))
        }
        (Polled::InPieces(pieces, version), reservation) => {
            let response = events::in_pieces(*pieces, version, reservation);
            respond::metered(scoped.principal().tenant(), response)
        }
    }))
}

fn long_poll(mut response: Response) -> Response {
    response.extensions_mut().insert(LongPoll);
    response
}
