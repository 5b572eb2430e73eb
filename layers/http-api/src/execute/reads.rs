//! Reads and watches outside transactions.

use std::time::Duration;

use plinth_api::gateway::{
    DeletePreview, KeyAnswer, KeyCount, KeyPage, Page, RangeChanges, WatchedChange,
};
use plinth_api::storage::RowChange;
use plinth_data::engine::Scoped;
use plinth_data::memory::{Reservation, UNCOUNTED_BYTES};
use plinth_data::view::Moment;
use plinth_data::watch::{MergedWatch, PreviousValues, piece_length};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Version};

use super::pages::{self, Content, ListedRows};
use super::rows;
use crate::request::Listing;

pub(crate) async fn get(
    scoped: &Scoped<'_>,
    key: Key,
    moment: Moment,
) -> Result<(KeyAnswer, Reservation), Failure> {
    let range = KeyRange::single(&key);
    let view = scoped.view(&range, moment).await?;
    let (found, reservation) = view.get(&key).await?;
    Ok((rows::answer(key, found)?, reservation))
}

/// Reads a page at its cursor's version, or else at `moment`.
pub(crate) async fn list(
    scoped: &Scoped<'_>,
    listing: Listing,
    moment: Moment,
) -> Result<(Page, Reservation), Failure> {
    let (rows, reservation) = list_rows(scoped, &listing, moment, Content::Values).await?;
    Ok((rows.with_values(), reservation))
}

/// As [`list`], but the values stay in the storages.
pub(crate) async fn list_keys(
    scoped: &Scoped<'_>,
    listing: Listing,
    moment: Moment,
) -> Result<(KeyPage, Reservation), Failure> {
    let (rows, reservation) = list_rows(scoped, &listing, moment, Content::KeysOnly).await?;
    Ok((rows.keys_only(), reservation))
}

async fn list_rows(
    scoped: &Scoped<'_>,
    listing: &Listing,
    moment: Moment,
    content: Content,
) -> Result<(ListedRows, Reservation), Failure> {
    let view = scoped.view(&listing.range, moment).await?;
    let mut reservation = scoped.begin_read(0).await?;
    let rows = pages::of_view(&view, listing, content, &mut reservation).await?;
    if moment.at.is_some() {
        hold_history(scoped, listing, &rows);
    }
    Ok((rows, reservation))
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

/// Counts the keys of a range.
pub(crate) async fn count(
    scoped: &Scoped<'_>,
    range: &KeyRange,
    moment: Moment,
) -> Result<KeyCount, Failure> {
    let (count, version) = scoped.view(range, moment).await?.count().await?;
    Ok(KeyCount { count, version })
}

/// Counts the keys that deleting a range would remove.
pub(crate) async fn preview(
    scoped: &Scoped<'_>,
    range: &KeyRange,
) -> Result<DeletePreview, Failure> {
    let listing = pages::preview_listing(range)?;
    let (rows, _) = list_rows(scoped, &listing, Moment::LATEST, Content::KeysOnly).await?;
    Ok(rows.preview())
}

/// The result of a long poll.
pub(crate) enum Polled {
    Whole(RangeChanges),
    /// The changes up to a version, some of whose previous values must still be read.
    InPieces(Box<Pieces>, Version),
}

/// Changes whose previous values are read as fast as the client takes them.
pub(crate) struct Pieces {
    values: PreviousValues,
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
        self.values.read(&mut changes).await?;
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
    mut watch: MergedWatch,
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
        let values = scoped.watches().previous_values(scoped.principal());
        let pieces = Pieces { values, rest: changes.into_iter() };
        return Ok((Polled::InPieces(Box::new(pieces), version), reservation));
    }
    let changes = changes.into_iter().map(rows::change).collect();
    Ok((Polled::Whole(RangeChanges { changes, version }), reservation))
}

/// Returns the memory for the events of one stream, which outlives the request.
pub(crate) async fn event_buffer(scoped: &Scoped<'_>) -> Result<EventBuffer, Failure> {
    let values = scoped.watches().previous_values(scoped.principal());
    Ok(EventBuffer { values, reservation: scoped.reserve(0).await? })
}

/// The part of the response budget that a stream holds while it sends a large value.
pub(crate) struct EventBuffer {
    values: PreviousValues,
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
            self.values.read(&mut changes).await?;
        }
        Ok(changes.into_iter().map(rows::change).collect())
    }

    /// Returns the memory of the last admitted changes, if they needed any.
    pub(crate) fn take_reservation(&mut self) -> Option<Reservation> {
        (!self.reservation.is_empty()).then(|| self.reservation.take())
    }
}
