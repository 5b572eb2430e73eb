//! Reads pages of a range within the response budget.

use std::time::Duration;

use plinth_access::errors::failed;
use plinth_api::gateway::{DeletePreview, KeyPage, Page};
use plinth_api::{ErrorCode, Retry};
use plinth_data::memory::Reservation;
use plinth_data::transaction::Transaction;
use plinth_data::view::View;
use plinth_data::{Isolation, RowOptions, RowPage};
use plinth_service::Failure;
use plinth_types::{KEY_LIMIT, KeyRange, KeyRow, LARGE_VALUE_LIMIT, Version};

use super::rows;
use crate::request::{ANSWER_BYTES, Cursor, Listing, MAX_ROWS};

/// Most pages have fewer bytes than this. Only the others reserve [`ANSWER_BYTES`].
const USUAL_BYTES: usize = 512 << 10;
/// The memory of a row besides its key and value, which is mostly its fields in JSON.
const ROW_OVERHEAD: usize = 128;

/// Whether a listing returns values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Values,
    KeysOnly,
}

/// A page before it is put into a response.
pub(super) struct ListedRows {
    pub(super) rows: Vec<KeyRow>,
    pub(super) cursor: Option<String>,
    pub(super) version: Version,
}

impl ListedRows {
    pub(super) fn with_values(self) -> Page {
        let items = self.rows.into_iter().map(rows::item).collect();
        Page { items, cursor: self.cursor, version: self.version }
    }

    pub(super) fn keys_only(self) -> KeyPage {
        let keys = self.rows.into_iter().map(rows::listed_key).collect();
        KeyPage { keys, cursor: self.cursor, version: self.version }
    }

    /// Summarizes the page of a [`preview_listing`].
    pub(super) fn preview(self) -> DeletePreview {
        let would_delete = self.rows.len() as u64;
        DeletePreview { would_delete, more: self.cursor.is_some(), version: self.version }
    }
}

/// Returns the listing that shows how many keys deleting a range would remove.
pub(super) fn preview_listing(range: &KeyRange) -> Result<Listing, Failure> {
    Listing::new(Some(range.clone()), Some(MAX_ROWS), false, None)
}

/// Reads a page outside a transaction.
pub(super) async fn of_view(
    view: &View<'_>,
    listing: &Listing,
    content: Content,
    reservation: &mut Reservation,
) -> Result<ListedRows, Failure> {
    let pager = &view.pager(listing.version, reservation.time_left());
    let read = |range: KeyRange, options: RowOptions, within| async move {
        pager.read(&range, options, within).await.map_err(|failure| explain(listing, failure))
    };
    let page = read_page(listing, content, reservation, read).await?;
    Ok(with_cursor(listing, page, pager.version().await?))
}

/// Reads a page as a transaction sees it.
pub(super) async fn in_transaction(
    transaction: &Transaction<'_>,
    listing: &Listing,
    content: Content,
    isolation: Isolation,
    reservation: &mut Reservation,
) -> Result<ListedRows, Failure> {
    // The transaction has its own deadline.
    let read = |range: KeyRange, options: RowOptions, _| async move {
        let options = RowOptions { isolation, ..options };
        let page = transaction.get_row_range(&range, options).await;
        page.map_err(|error| explain(listing, error.into()))
    };
    let page = read_page(listing, content, reservation, read).await?;
    Ok(with_cursor(listing, page, transaction.read_version().await.map_err(failed)?))
}

/// Retrying an expired cursor cannot help, so the error says what does.
fn explain(listing: &Listing, mut failure: Failure) -> Failure {
    if listing.version.is_some() && failure.0.code == ErrorCode::TransactionTooOld {
        failure = Failure::from((*failure.0).but_retry(Retry::BeginAgain));
        failure.0.detail =
            "the cursor's version is no longer kept; start a new read from the last key that you received"
                .to_owned();
    }
    failure
}

fn with_cursor(listing: &Listing, page: RowPage, version: Version) -> ListedRows {
    let cursor = page.rest.map(|rest| Cursor { version, rest, reverse: listing.reverse }.to_text());
    ListedRows { rows: page.rows, cursor, version }
}

/// Reads a page with one or two calls of `read`, which must be at the same version. It is given the time left.
async fn read_page<F>(
    listing: &Listing,
    content: Content,
    reservation: &mut Reservation,
    read: impl Fn(KeyRange, RowOptions, Duration) -> F,
) -> Result<RowPage, Failure>
where
    F: Future<Output = Result<RowPage, Failure>>,
{
    let (value_limit, longest_row) = match content {
        Content::Values => (u32::MAX, KEY_LIMIT + LARGE_VALUE_LIMIT),
        Content::KeysOnly => (0, KEY_LIMIT),
    };
    // One row more than requested shows whether another page follows.
    let (wanted, reverse) = (listing.rows + 1, listing.reverse);
    let (mut rows, mut bytes, mut rest) = (Vec::new(), 0, Some(listing.range.clone()));
    for page_bytes in [USUAL_BYTES, ANSWER_BYTES] {
        let Some(range) = rest.take() else { break };
        let (limit, limit_bytes) = (wanted - rows.len(), page_bytes - bytes);
        // A read ends with the row that reaches `limit_bytes`.
        let most = (limit_bytes + longest_row).min(limit * longest_row);
        reservation.grow_to(bytes + most + wanted * ROW_OVERHEAD).await?;
        let options = RowOptions { limit, limit_bytes, reverse, value_limit, ..Default::default() };
        let part = read(range, options, reservation.time_left()).await?;
        bytes += part.rows.iter().map(KeyRow::size).sum::<usize>();
        rows.extend(part.rows);
        rest = part.rest.filter(|rest| !rest.is_empty());
        // A read of the history can also end early because it has searched for long enough.
        if rows.len() >= wanted || !(USUAL_BYTES..ANSWER_BYTES).contains(&bytes) {
            break;
        }
    }
    if rows.len() > listing.rows {
        rows.truncate(listing.rows);
        rest = rows.last().map(|last| listing.after(&last.key));
    }
    Ok(RowPage { rows, rest })
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use plinth_data::memory::ResponseBudget;
    use plinth_types::{Key, Row};

    use super::*;

    /// Pages through 20 keys with values of `size` bytes, and returns the length of each page.
    async fn page_lengths(size: usize, limit: u32, content: Content) -> Vec<usize> {
        let row = Row::new(vec![0; size].into(), None);
        let read = |range: KeyRange, options: RowOptions, _| {
            let (mut page, mut bytes) = (RowPage { rows: Vec::new(), rest: None }, 0);
            for key in (0..20).map(|it| Key::from(vec![it])).filter(|it| *it >= range.from) {
                page.rest = Some(KeyRange { from: key.successor(), ..range.clone() });
                let row = KeyRow { key, row: row.clone().limited(options.value_limit) };
                bytes += row.size();
                page.rows.push(row);
                if page.rows.len() == options.limit || bytes >= options.limit_bytes {
                    return ready(Ok(page));
                }
            }
            ready(Ok(RowPage { rest: None, ..page }))
        };
        let budget = ResponseBudget::new(ANSWER_BYTES + 2 * LARGE_VALUE_LIMIT);
        let (mut lengths, mut rest) = (Vec::new(), Some(KeyRange::user_keys()));
        while rest.is_some() {
            let listing = Listing::new(rest, Some(limit), false, None).unwrap();
            let mut reservation = budget.take(0, Duration::ZERO).await.unwrap();
            let page = read_page(&listing, content, &mut reservation, read).await.unwrap();
            lengths.push(page.rows.len());
            rest = page.rest;
        }
        lengths
    }

    #[tokio::test]
    async fn a_page_ends_at_its_limit_or_at_eight_mebibytes() {
        assert_eq!(page_lengths(10, 10, Content::Values).await, [10, 10]);
        assert_eq!(page_lengths(100_000, 6, Content::Values).await, [6, 6, 6, 2]);
        assert_eq!(page_lengths(LARGE_VALUE_LIMIT, 100, Content::Values).await, [6, 6, 6, 2]);
        assert_eq!(page_lengths(LARGE_VALUE_LIMIT, 100, Content::KeysOnly).await, [20]);
    }
}
