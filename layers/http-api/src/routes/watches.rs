//! Handlers for watches, by long poll or event stream. They share their routes with reads.

use std::time::Duration;

use axum::response::Response;
use futures::StreamExt as _;
use plinth_access::rate::Purpose;
use plinth_api::ErrorCode;
use plinth_api::gateway::Page;
use plinth_data::engine::Scoped;
use plinth_data::memory::Reservation;
use plinth_data::view::Moment;
use plinth_data::watch::{Detail, MergedWatch};
use plinth_service::{Failure, LongPoll};
use plinth_types::{KeyRange, Version};
use tokio::time::sleep;

use super::admission::{Admitted, Readmission};
use crate::execute::key_watch::KeyWatch;
use crate::execute::reads::{self, Polled};
use crate::parse::{KeyWatchRequest, RangeWatchRequest};
use crate::request::Listing;
use crate::respond::events::InitialPages;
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

/// A request with `initial` needs a `readmission`.
pub(super) async fn range(
    admitted: &Admitted,
    readmission: Option<Readmission>,
    request: RangeWatchRequest,
) -> Result<Response, Failure> {
    let RangeWatchRequest { ranges, after, detail, wait, .. } = request;
    let scoped = admitted.authenticate(ranges.as_slice()).await?;
    let (watch, initial) = match readmission {
        Some(readmission) => {
            Box::pin(resume_or_list(&scoped, readmission, &ranges, after, detail)).await?
        }
        None => (scoped.watches().ranges(scoped.principal(), &ranges, after, detail).await?, None),
    };

    let Some(wait) = wait else {
        let events = events::changes(watch, reads::event_buffer(&scoped).await?, initial).await?;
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

/// Resumes a watch after a version if the history allows it. Otherwise opens one at the latest
/// version, with the keys of that version.
async fn resume_or_list(
    scoped: &Scoped<'_>,
    readmission: Readmission,
    ranges: &[KeyRange],
    after: Option<Version>,
    detail: Detail,
) -> Result<(MergedWatch, Option<InitialPages>), Failure> {
    ranges.iter().try_for_each(|range| scoped.authorize_read(range))?;
    let (watches, principal) = (scoped.watches(), scoped.principal());

    if after.is_some() {
        let is_gone = |failure: &Failure| failure.0.code == ErrorCode::HistoryGone;
        match watches.ranges(principal, ranges, after, detail).await {
            Ok(mut watch) => match watch.wait(Duration::ZERO).await {
                Err(failure) if is_gone(&failure) => {}
                // The stream's own first wait meets any other error again.
                Ok(_) | Err(_) => return Ok((watch, None)),
            },
            Err(failure) if is_gone(&failure) => {}
            Err(failure) => return Err(failure),
        }
    }

    let watch = watches.ranges(principal, ranges, None, detail).await?;
    let pages = initial_pages(readmission, watch.ranges(), watch.version());
    Ok((watch, Some(pages)))
}

/// Lists ranges as fast as the client takes the pages. Each page is admitted like a request, so a
/// slow client holds no permit, and one that loses its grant gets no further page.
fn initial_pages(readmission: Readmission, ranges: Vec<KeyRange>, at: Version) -> InitialPages {
    let pages = async_stream::stream! {
        for range in ranges {
            let mut cursor = None;
            loop {
                match read_page(&readmission, &range, cursor.clone(), at).await {
                    Ok((mut page, reservation)) => {
                        cursor = page.cursor.take();
                        yield Ok((page, reservation));
                        if cursor.is_none() {
                            break;
                        }
                    }
                    Err(failure) => {
                        yield Err(failure);
                        sleep(events::RETRY).await;
                    }
                }
            }
        }
    };
    pages.boxed()
}

async fn read_page(
    readmission: &Readmission,
    range: &KeyRange,
    cursor: Option<String>,
    at: Version,
) -> Result<(Page, Reservation), Failure> {
    let listing = Listing::new(Some(range.clone()), None, false, cursor.as_deref())?;
    let admitted = readmission.admit(Purpose::Ordinary).await?;
    let scoped = admitted.authenticate(range).await?;
    reads::list(&scoped, listing, Moment { at: Some(at), ..Moment::LATEST }).await
}

fn long_poll(mut response: Response) -> Response {
    response.extensions_mut().insert(LongPoll);
    response
}
