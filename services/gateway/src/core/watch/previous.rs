//! Reads the previous rows that a storage has left out of its changes, for a watcher that needs them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::storage::RowChange;
use plinth_client::{ClientError, Database, RowOptions};
use plinth_types::{KeyRange, KeyRow, Version};
use tokio::sync::Mutex;

use super::buffers::{Batch, Buffers, wait_for_readers};
use super::feed::FETCH_TIMEOUT;

const PAGE_BYTES: usize = 2 << 20;

/// Returns true if the change of a single key has come without the row that it replaced.
pub(super) fn is_missing(change: &RowChange) -> bool {
    change.is_previous_lost && change.to.is_none()
}

/// The next changes of a range, with all previous rows that the history has.
pub(super) struct Completed {
    pub(super) batch: Arc<Batch>,
    /// The number of changes in the batch.
    pub(super) count: usize,
    /// The refusal of some previous rows that have expired. A storage's memory can keep a change for longer than that.
    pub(super) expiry: Option<ClientError>,
}

/// The result of the latest fetch, which is shared for as long as a watcher holds its batch.
struct LatestFetch {
    range: KeyRange,
    after: Version,
    batch: Weak<Batch>,
    expiry: Option<ClientError>,
}

/// Fetches changes with all their previous rows. It serves one watcher at a time, because a batch can have hundreds of
/// megabytes. Those that wait for the same changes then share the batch.
#[derive(Default)]
pub(super) struct Completer(Mutex<Option<LatestFetch>>);

impl Completer {
    /// Returns the next changes of a range after a version.
    pub(super) async fn fetch(
        &self,
        database: &Database,
        buffers: &Buffers,
        range: &KeyRange,
        after: Version,
    ) -> Result<Completed, ClientError> {
        let mut latest = self.0.lock().await;
        if let Some(fetch) = latest.as_ref()
            && (&fetch.range, fetch.after) == (range, after)
            && let Some(batch) = fetch.batch.upgrade()
            && let Some(count) = batch.with(<[_]>::len)
        {
            return Ok(Completed { batch, count, expiry: fetch.expiry.clone() });
        }

        // A watcher whose batch is evicted comes back here, so two of them could otherwise interrupt each other for ever.
        if let Some(fetch) = latest.as_ref() {
            wait_for_readers(&fetch.batch).await;
        }

        let mut answer = database
            .row_changes(std::slice::from_ref(range), after, Duration::ZERO, FETCH_TIMEOUT)
            .await?;
        let expiry = complete(database, &mut answer.changes, buffers.previous_bytes()).await?;

        let count = answer.changes.len();
        let batch = buffers.store(answer.changes, answer.version).await;
        *latest = Some(LatestFetch {
            range: range.clone(),
            after,
            batch: Arc::downgrade(&batch),
            expiry: expiry.clone(),
        });
        Ok(Completed { batch, count, expiry })
    }
}

/// Adds about `bytes` of missing previous rows. Those that the history does not have stay missing. If that is because they
/// have expired, and not because a transaction was too large for the history, returns the last such refusal.
async fn complete(
    database: &Database,
    changes: &mut [RowChange],
    mut bytes: usize,
) -> Result<Option<ClientError>, ClientError> {
    let mut expiry = None;
    for transaction in changes.chunk_by_mut(|a, b| a.version == b.version) {
        match complete_transaction(database, transaction, &mut bytes).await {
            Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => {
                if problem.oldest_version().is_some() {
                    expiry = Some(ClientError::Refused(problem));
                }
            }
            result => result?,
        }
    }
    Ok(expiry)
}

/// `changes` are in key order.
async fn complete_transaction(
    database: &Database,
    changes: &mut [RowChange],
    bytes: &mut usize,
) -> Result<(), ClientError> {
    // The rows of a removed range are not kept, and key order hides which writes came before its removal.
    if changes.iter().any(|change| change.to.is_some()) {
        return Ok(());
    }

    // A key's later changes replace the row of the change before.
    for index in 1..changes.len() {
        if changes[index].is_previous_lost && changes[index].key == changes[index - 1].key {
            (changes[index].previous, changes[index].is_previous_lost) =
                (changes[index - 1].row.clone(), false);
        }
    }

    let Some(last) = changes.iter().rfind(|it| is_missing(it)) else { return Ok(()) };
    let (end, before) = (last.key.successor(), last.version.minus(1));
    let (mut next, mut limit) = (0, 1);
    while *bytes > 0
        && let Some(skipped) = changes[next..].iter().position(is_missing)
    {
        next += skipped;
        let range = KeyRange::new(changes[next].key.clone(), end.clone());
        let options = RowOptions { limit, limit_bytes: PAGE_BYTES, ..RowOptions::default() };
        let page = database.rows_as_of(&range, before, options, FETCH_TIMEOUT).await?;

        let is_read =
            |change: &RowChange| page.rest.as_ref().is_none_or(|rest| change.key < rest.from);
        let (read, mut found) = (changes[next..].partition_point(is_read), 0);
        for change in changes[next..next + read].iter_mut().filter(|it| it.is_previous_lost) {
            let row = page
                .rows
                .binary_search_by(|it| it.key.cmp(&change.key))
                .ok()
                .map(|index| &page.rows[index]);
            (change.previous, change.is_previous_lost) =
                (row.map(|KeyRow { row, .. }| row.clone()), false);
            *bytes = bytes.saturating_sub(row.map_or(0, |it| it.row.value_bytes()));
            found += 1;
        }
        // Pages grow while the keys are adjacent, and stay short if they are scattered.
        (next, limit) = (next + read, (2 * found).max(1));
    }
    Ok(())
}
