//! Reads the previous rows that a storage has left out of a large transaction's changes, for a watcher that needs them.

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

/// Fetches changes with all their previous rows. It serves one watcher at a time, because a batch can have hundreds of
/// megabytes. Those that wait for the same changes then share the batch.
#[derive(Default)]
pub(super) struct Completer(Mutex<Option<(KeyRange, Version, Weak<Batch>)>>);

impl Completer {
    /// Returns the next changes of a range after a version, and their number.
    pub(super) async fn fetch(
        &self,
        database: &Database,
        buffers: &Buffers,
        range: &KeyRange,
        after: Version,
    ) -> Result<(Arc<Batch>, usize), ClientError> {
        let mut latest = self.0.lock().await;
        if let Some((.., batch)) = latest.as_ref().filter(|it| (&it.0, it.1) == (range, after))
            && let Some(batch) = batch.upgrade()
            && let Some(count) = batch.with(<[_]>::len)
        {
            return Ok((batch, count));
        }

        // A watcher whose batch is evicted comes back here, so two of them could otherwise interrupt each other for ever.
        if let Some((.., batch)) = latest.as_ref() {
            wait_for_readers(batch).await;
        }

        let mut answer = database
            .row_changes(std::slice::from_ref(range), after, Duration::ZERO, FETCH_TIMEOUT)
            .await?;
        complete(database, &mut answer.changes, buffers.previous_bytes()).await?;

        let count = answer.changes.len();
        let batch = buffers.store(answer.changes, answer.version).await;
        *latest = Some((range.clone(), after, Arc::downgrade(&batch)));
        Ok((batch, count))
    }
}

/// Adds about `bytes` of missing previous rows. Those that the history does not have stay missing.
async fn complete(
    database: &Database,
    changes: &mut [RowChange],
    mut bytes: usize,
) -> Result<(), ClientError> {
    let mut first = 0;
    while first < changes.len() {
        let version = changes[first].version;
        let transaction = first..changes.partition_point(|it| it.version <= version);
        first = transaction.end;
        match complete_transaction(database, &mut changes[transaction], &mut bytes).await {
            Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => {}
            result => result?,
        }
    }
    Ok(())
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
