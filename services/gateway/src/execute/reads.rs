//! Reads and watches outside transactions.

use std::time::Duration;

use futures::TryFutureExt as _;
use plinth_api::ErrorCode;
use plinth_api::gateway::{
    DeletePreview, KeyAnswer, KeyCount, KeyPage, Page, RangeChanges, WatchedChange,
};
use plinth_api::storage::RowChange;
use plinth_client::{Database, Freshness, Isolation, RowOptions, RowRead};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Row, Value, Version};
use tokio::time::Instant;

use super::budget::{Reservation, UNCOUNTED_BYTES};
use super::engine::Scoped;
use super::operations;
use super::pages::{self, Content, ListedRows};
use super::rows::{Presenter, read_one};
use super::watch::{KeyWatch, RangeWatch};
use crate::request::{Listing, failed};

impl Scoped<'_> {
    pub(super) fn presenter(&self) -> Presenter {
        Presenter::of(&self.engine.database)
    }

    pub(crate) async fn get(
        &self,
        key: Key,
        freshness: Freshness,
    ) -> Result<(KeyAnswer, Reservation), Failure> {
        self.authorize_read(&KeyRange::single(&key))?;
        let database = &self.engine.database;
        let (presenter, mut reservation) = (self.presenter(), self.begin_read(0).await?);
        let known = self.engine.large_keys.entry(&key);
        // Recorded at once, because the wait for memory that follows may fail.
        let read = |value_limit, within| {
            database.get_row(&key, freshness, value_limit, within).inspect_ok(|found| {
                known.record(found.row.as_ref().map_or(0, Row::value_bytes));
            })
        };
        let found = read_one(&mut reservation, known.bytes(), read).await?;
        Ok((presenter.answer(key, found)?, reservation))
    }

    /// Reads a key as it was at a version.
    pub(crate) async fn get_at(
        &self,
        key: Key,
        version: Version,
    ) -> Result<(KeyAnswer, Reservation), Failure> {
        let range = &KeyRange::single(&key);
        self.authorize_read(range)?;
        let database = &self.engine.database;
        let (presenter, mut reservation) = (self.presenter(), self.begin_read(0).await?);
        let read = |value_limit, within| async move {
            let options = RowOptions { limit: 1, value_limit, ..RowOptions::default() };
            let mut page = database.rows_as_of(range, version, options, within).await?;
            Ok(RowRead { version, row: page.rows.pop().map(|found| found.row) })
        };
        let found = read_one(&mut reservation, 0, read).await?;
        Ok((presenter.answer(key, found)?, reservation))
    }

    /// Reads a page at its cursor's version, at `at`, or else at the latest version.
    pub(crate) async fn list(
        &self,
        listing: Listing,
        at: Option<Version>,
    ) -> Result<(Page, Reservation), Failure> {
        let presenter = self.presenter();
        let (rows, reservation) = self.list_rows(&listing, at, Content::Values).await?;
        Ok((rows.with_values(presenter), reservation))
    }

    /// As [`Scoped::list`], but the values stay in the storages.
    pub(crate) async fn list_keys(
        &self,
        listing: Listing,
        at: Option<Version>,
    ) -> Result<(KeyPage, Reservation), Failure> {
        let presenter = self.presenter();
        let (rows, reservation) = self.list_rows(&listing, at, Content::KeysOnly).await?;
        Ok((rows.keys_only(presenter), reservation))
    }

    async fn list_rows(
        &self,
        listing: &Listing,
        at: Option<Version>,
        content: Content,
    ) -> Result<(ListedRows, Reservation), Failure> {
        self.authorize_read(&listing.range)?;
        let database = &self.engine.database;
        let mut reservation = self.begin_read(0).await?;
        let has_history = KeyRange::user_keys().covers(&listing.range);
        if let Some(version) = at.or(listing.version.filter(|_| has_history)) {
            let read = |range: KeyRange, options, within| async move {
                database.rows_as_of(&range, version, options, within).await.map_err(failed)
            };
            match pages::read_page(listing, content, &mut reservation, read).await {
                // The ordinary read below works with storages that keep no history, and reports an expired cursor with
                // the code that clients expect.
                Err(Failure(problem)) if at.is_none() && problem.code == ErrorCode::HistoryGone => {
                }
                page => return Ok((pages::with_cursor(listing, page?, version), reservation)),
            }
        }
        let transaction = self.new_transaction(reservation.time_left());
        if let Some(version) = listing.version {
            transaction.set_read_version(version);
        }
        let (isolation, presenter) = (Isolation::Snapshot, self.presenter());
        let rows = pages::in_transaction(
            &transaction,
            listing,
            content,
            isolation,
            presenter,
            &mut reservation,
        );
        Ok((rows.await?, reservation))
    }

    /// Counts the keys of a range at `at`, or else at the latest version.
    pub(crate) async fn count(
        &self,
        range: &KeyRange,
        at: Option<Version>,
    ) -> Result<KeyCount, Failure> {
        self.authorize_read(range)?;
        let (database, within) = (&self.engine.database, self.engine.deadline);
        let (version, count) = match at {
            Some(version) => (version, database.count_as_of(range, version, within).await),
            None => {
                let began = Instant::now();
                let version = self.read_version().await?;
                let left = within.saturating_sub(began.elapsed());
                (version, database.count_at(range, version, left).await)
            }
        };
        Ok(KeyCount { count: count.map_err(failed)?, version })
    }

    /// Counts the keys that deleting a range would remove.
    pub(crate) async fn preview(&self, range: &KeyRange) -> Result<DeletePreview, Failure> {
        self.authorize_read(range)?;
        let transaction = self.new_transaction(self.engine.deadline);
        operations::preview(&transaction, range, self.presenter(), &mut self.begin_read(0).await?)
            .await
    }

    /// Returns the latest committed version, which needs no grant.
    pub(crate) async fn read_version(&self) -> Result<Version, Failure> {
        self.engine.database.read_version(self.engine.deadline).await.map_err(failed)
    }

    /// Watches a key. `seen` is the value or absence that the caller already knows.
    pub(crate) async fn watch_key(
        &self,
        key: Key,
        seen: Option<Option<Value>>,
    ) -> Result<KeyWatch, Failure> {
        self.engine.watches.key(&self.principal, key, seen, self.reserve(0).await?)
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
        // A version cannot be divided, so refusing a large one would end the watch for good.
        let reservation = self.reserve_indivisible(watch.pending_bytes()).await?;
        let (presenter, mut changes) = (self.presenter(), Vec::new());
        while let Some(fragment) = watch.read(usize::MAX)? {
            changes.extend(fragment.changes.into_iter().map(|it| presenter.change(it)));
        }
        Ok((RangeChanges { changes, version: watch.version() }, reservation))
    }

    /// Returns the memory for the events of one stream, which outlives the request.
    pub(crate) async fn event_buffer(&self) -> Result<EventBuffer, Failure> {
        let database = self.engine.database.clone();
        Ok(EventBuffer { database, reservation: self.reserve(0).await? })
    }
}

/// The part of the response budget that a stream holds while it sends a large value.
pub(crate) struct EventBuffer {
    database: Database,
    reservation: Reservation,
}

impl EventBuffer {
    /// Waits for the memory to encode `changes`, which stays reserved until [`EventBuffer::release`].
    pub(crate) async fn admit(
        &mut self,
        changes: Vec<RowChange>,
    ) -> Result<Vec<WatchedChange>, Failure> {
        // Streams of small values must not wait for the budget, nor block it when their readers stall. Each sends so
        // little at a time that the number of watches bounds them.
        if changes.iter().any(|change| change.size() > UNCOUNTED_BYTES) {
            self.reservation.grow_to(changes.iter().map(RowChange::size).sum()).await?;
        }
        let presenter = Presenter::of(&self.database);
        Ok(changes.into_iter().map(|change| presenter.change(change)).collect())
    }

    pub(crate) fn release(&mut self) {
        self.reservation.shrink_to(0);
    }
}
