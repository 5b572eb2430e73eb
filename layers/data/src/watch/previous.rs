//! Reads the previous rows that a storage has left out of its changes, for a watcher that needs them.
//!
//! One transaction can replace more values than a gateway has memory, so this takes two steps. The [`Completer`] reads the
//! rows' headers, which shows whether the history has them, and how long the values are. The sender of the events then calls
//! [`PreviousValues::read`] for one piece at a time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use plinth_access::errors::failed;
use plinth_access::principal::Principal;
use plinth_api::ErrorCode;
use plinth_api::storage::RowChange;
use plinth_client::{ClientError, Database};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{KeyRange, Version};
use tokio::sync::Mutex;

use super::buffers::{Batch, Buffers, PIECE_BYTES, wait_for_readers};
use super::delivery::Delivery;
use super::feed::FETCH_TIMEOUT;

/// Returns the number of events in the next piece, given the sizes that they have with all their values.
pub fn piece_length(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let fitting = sizes.take_while(|size| {
        let is_full = bytes >= PIECE_BYTES;
        bytes += size;
        !is_full
    });
    fitting.count()
}

/// Reads previous values for one watcher. It may outlive the request that opened the watch.
pub struct PreviousValues {
    pub(super) database: Database,
    pub(super) principal: Principal,
}

impl PreviousValues {
    /// Adds the previous values that some changes omit. This needs the grant to watch their keys.
    pub async fn read(&self, changes: &mut [RowChange]) -> Result<(), Failure> {
        for change in changes.iter() {
            if change.to.is_none() && (change.is_previous_lost || change.omitted_bytes() > 0) {
                self.principal.may(Permission::Watch, &KeyRange::single(&change.key))?;
            }
        }
        self.database.read_previous(changes, u32::MAX, FETCH_TIMEOUT).await.map_err(failed)
    }
}

/// The result of the latest fetch, which is shared for as long as a watcher holds its batch.
struct LatestFetch {
    range: KeyRange,
    after: Version,
    batch: Weak<Batch>,
}

/// Fetches changes with the headers of their previous rows. It serves one watcher at a time, because a batch can have tens of
/// megabytes. Those that wait for the same changes then share the batch.
#[derive(Default)]
pub(super) struct Completer(Mutex<Option<LatestFetch>>);

impl Completer {
    /// Returns the next changes of a range after a version. Previous rows that the history does not have stay lost.
    pub(super) async fn fetch(
        &self,
        database: &Database,
        buffers: &Buffers,
        range: &KeyRange,
        after: Version,
    ) -> Result<Delivery, ClientError> {
        let mut latest = self.0.lock().await;
        if let Some(fetch) = latest.as_ref()
            && (&fetch.range, fetch.after) == (range, after)
            && let Some(batch) = fetch.batch.upgrade()
            && let Some(count) = batch.with(<[_]>::len)
        {
            return Ok(Delivery::whole(batch, count));
        }

        // A watcher whose batch is evicted comes back here, so two of them could otherwise interrupt each other for ever.
        if let Some(fetch) = latest.as_ref() {
            wait_for_readers(&fetch.batch).await;
        }

        let mut answer = database
            .row_changes(std::slice::from_ref(range), after, Duration::ZERO, FETCH_TIMEOUT)
            .await?;
        for transaction in answer.changes.chunk_by_mut(|a, b| a.version == b.version) {
            match database.read_previous(transaction, 0, FETCH_TIMEOUT).await {
                Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => {}
                result => result?,
            }
        }
        answer.changes.retain(RowChange::has_effect);

        let count = answer.changes.len();
        let batch = buffers.store(answer.changes, answer.version).await;
        *latest = Some(LatestFetch { range: range.clone(), after, batch: Arc::downgrade(&batch) });
        Ok(Delivery::whole(batch, count))
    }
}
