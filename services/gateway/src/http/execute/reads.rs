//! Reads and watches outside transactions.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::gateway::{
    DeletePreview, KeyAnswer, KeyCount, KeyPage, Page, RangeChanges, WatchedChange,
};
use plinth_api::storage::RowChange;
use plinth_client::{Database, Freshness, Isolation};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Version};
use tokio::time::Instant;

use super::pages::{self, Content, ListedRows};
use super::rows;
use super::{operations, standby_reads};
use crate::core::engine::Scoped;
use crate::core::memory::{Reservation, UNCOUNTED_BYTES};
use crate::core::point_read;
use crate::core::watch::{RangeWatch, piece_length, read_values};
use crate::errors::failed;
use crate::http::request::Listing;

pub(crate) async fn get(
    scoped: &Scoped<'_>,
    key: Key,
    freshness: Freshness,
) -> Result<(KeyAnswer, Reservation), Failure> {
    if let Some(view) = scoped.standby_view().await? {
        return Box::pin(standby_reads::get(scoped, key, view)).await;
    }
    let (found, reservation) = point_read::latest(scoped, &key, freshness).await?;
    Ok((rows::answer(key, found)?, reservation))
}

/// Reads a key as it was at a version.
pub(crate) async fn get_at(
    scoped: &Scoped<'_>,
    key: Key,
    version: Version,
) -> Result<(KeyAnswer, Reservation), Failure> {
    let (found, reservation) = point_read::at(scoped, &key, version).await?;
    Ok((rows::answer(key, found)?, reservation))
}

/// Reads a page at its cursor's version, at `at`, or else at the latest version.
pub(crate) async fn list(
    scoped: &Scoped<'_>,
    listing: Listing,
    at: Option<Version>,
) -> Result<(Page, Reservation), Failure> {
    let (rows, reservation) = list_rows(scoped, &listing, at, Content::Values).await?;
    Ok((rows.with_values(), reservation))
}

/// As [`list`], but the values stay in the storages.
pub(crate) async fn list_keys(
    scoped: &Scoped<'_>,
    listing: Listing,
    at: Option<Version>,
) -> Result<(KeyPage, Reservation), Failure> {
    let (rows, reservation) = list_rows(scoped, &listing, at, Content::KeysOnly).await?;
    Ok((rows.keys_only(), reservation))
}

async fn list_rows(
    scoped: &Scoped<'_>,
    listing: &Listing,
    at: Option<Version>,
    content: Content,
) -> Result<(ListedRows, Reservation), Failure> {
    if let Some(view) = scoped.standby_view().await? {
        return Box::pin(standby_reads::list_rows(scoped, listing, content, view)).await;
    }
    scoped.admit_read(&listing.range)?;
    scoped.may_read_at(&listing.range, at.or(listing.version))?;
    let database = scoped.database();
    let mut reservation = scoped.begin_read(0).await?;
    let has_history = KeyRange::user_keys().covers(&listing.range);
    if let Some(version) = at.or(listing.version.filter(|_| has_history)) {
        let read = |range: KeyRange, options, within| async move {
            database.rows_as_of(&range, version, options, within).await.map_err(failed)
        };
        match pages::read_page(listing, content, &mut reservation, read).await {
            // The ordinary read below works with storages that keep no history, and reports an expired cursor with
            // the code that clients expect.
            Err(Failure(problem)) if at.is_none() && problem.code == ErrorCode::HistoryGone => {}
            page => {
                let rows = pages::with_cursor(listing, page?, version);
                if at.is_some() {
                    hold_history(scoped, listing, &rows);
                }
                return Ok((rows, reservation));
            }
        }
    }
    let transaction = scoped.new_transaction(reservation.time_left());
    if let Some(version) = listing.version {
        transaction.set_read_version(version);
    }
    let isolation = Isolation::Snapshot;
    let rows = pages::in_transaction(&transaction, listing, content, isolation, &mut reservation);
    Ok((rows.await?, reservation))
}

/// Keeps the version of a listing readable until its last page.
fn hold_history(scoped: &Scoped<'_>, listing: &Listing, page: &ListedRows) {
    let Some(reads) = scoped.long_reads() else { return };
    let is_first_page = listing.version.is_none();
    if page.cursor.is_some() {
        reads.continue_listing(page.version, is_first_page);
    } else if !is_first_page {
        reads.end_listing(page.version);
    }
}

/// Counts the keys of a range at `at`, or else at the latest version.
pub(crate) async fn count(
    scoped: &Scoped<'_>,
    range: &KeyRange,
    at: Option<Version>,
) -> Result<KeyCount, Failure> {
    if let Some(view) = scoped.standby_view().await? {
        return standby_reads::count(scoped, range, view).await;
    }
    scoped.admit_read(range)?;
    scoped.may_read_at(range, at)?;
    let (database, within) = (scoped.database(), scoped.deadline());
    let (version, count) = match at {
        Some(version) => (version, database.count_as_of(range, version, within).await),
        None => {
            let began = Instant::now();
            let version = scoped.read_version().await?;
            let left = within.saturating_sub(began.elapsed());
            (version, database.count_at(range, version, left).await)
        }
    };
    Ok(KeyCount { count: count.map_err(failed)?, version })
}

/// Counts the keys that deleting a range would remove.
pub(crate) async fn preview(
    scoped: &Scoped<'_>,
    range: &KeyRange,
) -> Result<DeletePreview, Failure> {
    scoped.admit_read(range)?;
    let transaction = scoped.new_transaction(scoped.deadline());
    operations::preview(&transaction, range, &mut scoped.begin_read(0).await?).await
}

/// The result of a long poll.
pub(crate) enum Polled {
    Whole(RangeChanges),
    /// The changes up to a version, some of whose previous values must still be read.
    InPieces(Pieces, Version),
}

/// Changes whose previous values are read as fast as the client takes them.
pub(crate) struct Pieces {
    database: Database,
    rest: std::vec::IntoIter<RowChange>,
}

impl Pieces {
    pub(crate) fn is_finished(&self) -> bool {
        self.rest.len() == 0
    }

    /// Returns the next changes, with all their values.
    pub(crate) async fn next(&mut self) -> Result<Vec<WatchedChange>, Failure> {
        let length = piece_length(self.rest.as_slice().iter().map(whole_size));
        let mut changes: Vec<RowChange> = self.rest.by_ref().take(length).collect();
        read_values(&self.database, &mut changes).await?;
        Ok(changes.into_iter().map(rows::change).collect())
    }
}

/// Returns the size of a change once its previous value has been read.
fn whole_size(change: &RowChange) -> usize {
    change.size() + change.omitted_bytes()
}

fn lack_values(changes: &[RowChange]) -> bool {
    changes.iter().any(|change| change.omitted_bytes() > 0)
}

/// Waits up to `wait` for the next changes of a watch, and returns them for one response.
pub(crate) async fn poll(
    scoped: &Scoped<'_>,
    mut watch: RangeWatch,
    wait: Duration,
) -> Result<(Polled, Reservation), Failure> {
    watch.wait(wait).await?;
    // A version cannot be divided, so refusing a large one would end the watch for good.
    let reservation = scoped.reserve_indivisible(watch.pending_bytes()).await?;
    let mut changes = Vec::new();
    while let Some(fragment) = watch.read(usize::MAX)? {
        changes.extend(fragment.changes);
    }

    let version = watch.version();
    if lack_values(&changes) {
        let pieces = Pieces { database: scoped.database().clone(), rest: changes.into_iter() };
        return Ok((Polled::InPieces(pieces, version), reservation));
    }
    let changes = changes.into_iter().map(rows::change).collect();
    Ok((Polled::Whole(RangeChanges { changes, version }), reservation))
}

/// Returns the memory for the events of one stream, which outlives the request.
pub(crate) async fn event_buffer(scoped: &Scoped<'_>) -> Result<EventBuffer, Failure> {
    Ok(EventBuffer { database: scoped.database().clone(), reservation: scoped.reserve(0).await? })
}

/// The part of the response budget that a stream holds while it sends a large value.
pub(crate) struct EventBuffer {
    database: Database,
    reservation: Reservation,
}

impl EventBuffer {
    /// Waits for the memory to encode `changes`, and reads the values that they omit; see [`EventBuffer::take_reservation`].
    pub(crate) async fn admit(
        &mut self,
        mut changes: Vec<RowChange>,
    ) -> Result<Vec<WatchedChange>, Failure> {
        // Streams of small values must not wait for the budget, nor block it when their readers stall. Each sends so
        // little at a time that the number of watches bounds them.
        let needs_read = lack_values(&changes);
        if needs_read || changes.iter().any(|change| change.size() > UNCOUNTED_BYTES) {
            self.reservation.grow_to(changes.iter().map(whole_size).sum()).await?;
        }
        if needs_read {
            read_values(&self.database, &mut changes).await?;
        }
        Ok(changes.into_iter().map(rows::change).collect())
    }

    /// Returns the memory of the last admitted changes, if they needed any.
    pub(crate) fn take_reservation(&mut self) -> Option<Reservation> {
        (!self.reservation.is_empty()).then(|| self.reservation.take())
    }
}
