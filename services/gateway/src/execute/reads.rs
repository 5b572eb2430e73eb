//! Reads and watches outside transactions.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::gateway::{DeletePreview, Item, KeyAnswer, Page, RangeChanges};
use plinth_client::{Freshness, PastRows, RangeOptions};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Value, Version};

use super::budget::Reservation;
use super::engine::Scoped;
use super::operations;
use super::watch::{KeyWatch, RangeWatch};
use crate::request::{ANSWER_BYTES, Cursor, Listing, failed, max_bytes};

impl Scoped<'_> {
    pub(crate) async fn get(&self, key: Key, freshness: Freshness) -> Result<KeyAnswer, Failure> {
        self.authorize_read(&KeyRange::single(&key))?;
        let read = self.engine.database.get_versioned(&key, freshness, self.engine.deadline).await;
        operations::found(key, read.map_err(failed)?)
    }

    /// Reads a key as it was at a version.
    pub(crate) async fn get_at(&self, key: Key, version: Version) -> Result<KeyAnswer, Failure> {
        self.authorize_read(&KeyRange::single(&key))?;
        let read = self.engine.database.get_as_of(&key, version, self.engine.deadline).await;
        operations::found(key, read.map_err(failed)?)
    }

    /// Reads a page at its cursor's version, at `at`, or else at the latest version.
    pub(crate) async fn list(
        &self,
        listing: Listing,
        at: Option<Version>,
    ) -> Result<(Page, Reservation), Failure> {
        self.authorize_read(&listing.range)?;
        let reservation = self.reserve(max_bytes(listing.rows)).await?;
        let has_history = KeyRange::user_keys().covers(&listing.range);
        if let Some(version) = at.or(listing.version.filter(|_| has_history)) {
            match self.page_at(&listing, version).await {
                // The ordinary read below works with storages that keep no history, and reports an expired cursor with
                // the code that clients expect.
                Err(Failure(problem)) if at.is_none() && problem.code == ErrorCode::HistoryGone => {
                }
                page => return Ok((page?, reservation)),
            }
        }
        let transaction = self.new_transaction(self.engine.deadline);
        if let Some(version) = listing.version {
            transaction.set_read_version(version);
        }
        Ok((operations::page(&transaction, listing).await?, reservation))
    }

    async fn page_at(&self, listing: &Listing, version: Version) -> Result<Page, Failure> {
        let Listing { range, reverse, rows, .. } = listing;
        // One row more than requested shows whether another page follows.
        let options = RangeOptions {
            limit: rows + 1,
            limit_bytes: ANSWER_BYTES,
            reverse: *reverse,
            ..RangeOptions::default()
        };
        let found =
            self.engine.database.range_as_of(range, version, options, self.engine.deadline).await;
        let PastRows { rows: mut found, mut rest } = found.map_err(failed)?;
        if found.len() > *rows {
            found.truncate(*rows);
            rest = found.last().map(|last| listing.after(&last.key));
        }
        let items = found.into_iter().map(|row| Item { key: row.key, value: row.value }).collect();
        let cursor = rest.map(|rest| Cursor { version, rest, reverse: *reverse }.to_text());
        Ok(Page { items, cursor, version })
    }

    /// Counts the keys that deleting a range would remove.
    pub(crate) async fn preview(&self, range: &KeyRange) -> Result<DeletePreview, Failure> {
        self.authorize_read(range)?;
        let transaction = self.new_transaction(self.engine.deadline);
        let _reservation = self.reserve(ANSWER_BYTES).await?;
        operations::preview(&transaction, range).await
    }

    /// Returns the latest committed version, which needs no grant.
    pub(crate) async fn read_version(&self) -> Result<Version, Failure> {
        self.engine.database.read_version(self.engine.deadline).await.map_err(failed)
    }

    /// Watches a key. `seen` is the value or absence that the caller already knows.
    pub(crate) fn watch_key(
        &self,
        key: Key,
        seen: Option<Option<Value>>,
    ) -> Result<KeyWatch, Failure> {
        self.engine.watches.key(&self.principal, key, seen)
    }

    /// Watches the changes to a range after a version, by default the latest. `previous` adds the replaced values.
    pub(crate) async fn watch_range(
        &self,
        range: KeyRange,
        after: Option<Version>,
        previous: bool,
    ) -> Result<RangeWatch, Failure> {
        self.engine.watches.range(&self.principal, range, after, previous).await
    }

    /// Waits up to `wait` for the next changes of a watch, and returns them as one response.
    pub(crate) async fn poll(
        &self,
        mut watch: RangeWatch,
        wait: Duration,
    ) -> Result<(RangeChanges, Reservation), Failure> {
        watch.wait(wait).await?;
        let reservation = self.reserve(watch.pending_bytes()).await?;
        let mut changes = Vec::new();
        while let Some(fragment) = watch.read(usize::MAX)? {
            changes.extend(fragment.changes.into_iter().map(Into::into));
        }
        Ok((RangeChanges { changes, version: watch.version() }, reservation))
    }
}
