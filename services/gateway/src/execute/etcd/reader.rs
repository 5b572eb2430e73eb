//! Reads rows at a version, and reserves the memory of one response as it grows.

use std::collections::BTreeMap;
use std::slice;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_client::{ClientError, RowOptions, RowPage};
use plinth_etcd::{Compare, CompareTarget, RangeResponse};
use plinth_service::Failure;
use plinth_types::{KEY_LIMIT, Key, KeyRange, KeyRow, LARGE_VALUE_LIMIT, Row, Version};

use super::compare::{holds, holds_without_key};
use super::convert::etcd_key_value;
use super::overlay::Overlay;
use super::selection::{ROW_OVERHEAD, Selection, size};
use crate::execute::budget::{Reservation, UNCOUNTED_BYTES};
use crate::execute::engine::{Engine, Scoped};
use crate::request::EtcdError;

/// The rows of one page.
const PAGE_ROWS: usize = 4_096;
/// The bytes after which a page ends.
const PAGE_BYTES: usize = 1 << 20;
/// The time limit for counting a range, which may have gigabytes.
const COUNT_TIME: Duration = Duration::from_secs(60);

/// The version that a read sees.
#[derive(Clone, Copy, Debug)]
pub(super) enum At {
    /// A version that the gateway chose a moment ago.
    Recent(Version),
    /// A revision that the client named.
    Past(Version),
}

impl At {
    fn version(self) -> Version {
        let (At::Recent(version) | At::Past(version)) = self;
        version
    }

    /// A client that named no revision must not be told that it was compacted.
    fn explain(self, error: ClientError) -> ClientError {
        match (self, error) {
            (At::Recent(_), ClientError::Refused(it)) if it.code == ErrorCode::HistoryGone => {
                ClientError::TooOld
            }
            (_, error) => error,
        }
    }
}

/// The reads of one request. Callers must have authorized them.
pub(super) struct Reader<'a> {
    engine: &'a Engine,
    memory: Reservation,
    /// The memory of the results so far.
    kept: usize,
    /// Rows that are valid at every [`At::Recent`] of this request. Large values are left out.
    known: BTreeMap<Key, Option<Row>>,
}

impl<'a> Reader<'a> {
    pub(super) async fn new(scoped: &Scoped<'a>) -> Result<Reader<'a>, Failure> {
        Ok(Reader {
            engine: scoped.engine,
            memory: scoped.reserve(0).await?,
            kept: 0,
            known: BTreeMap::new(),
        })
    }

    /// Returns the reservation for the results.
    pub(super) fn finish(mut self) -> Reservation {
        self.release_surplus();
        self.memory
    }

    /// Returns the memory that was reserved for reads and that their results do not need.
    pub(super) fn release_surplus(&mut self) {
        self.memory.shrink_to(self.kept);
    }

    /// Counts memory that the response takes.
    pub(super) async fn keep(&mut self, bytes: usize) -> Result<(), Failure> {
        self.kept += bytes;
        self.memory.grow_to(self.kept).await
    }

    /// Returns the longest value that the next read of one key may return. Most values need no memory, so this does not
    /// wait for any.
    pub(super) fn single_value_limit(&mut self) -> u32 {
        let has_memory = self.kept == 0
            && self.memory.grow_if_idle(LARGE_VALUE_LIMIT + KEY_LIMIT + ROW_OVERHEAD);
        if has_memory { u32::MAX } else { UNCOUNTED_BYTES as u32 }
    }

    /// Answers later reads of a key from `row`. The caller must make sure that the key does not change between the
    /// request's recent versions.
    pub(super) fn learn(&mut self, key: Key, row: Option<Row>) {
        self.known.insert(key, row);
    }

    /// Reads several keys with one request, and [learns](Reader::learn) them.
    pub(super) async fn prefetch(
        &mut self,
        mut keys: Vec<Key>,
        version: Version,
    ) -> Result<(), EtcdError> {
        keys.retain(|key| !self.known.contains_key(key));
        let Some(value_limit) = UNCOUNTED_BYTES.checked_div(keys.len()) else { return Ok(()) };
        let rows = self
            .engine
            .database
            .rows_at(&keys, version, value_limit as u32, self.engine.deadline)
            .await?;
        if !self.known.is_empty() {
            self.keep(rows.iter().flatten().map(|row| row.value.0.len()).sum()).await?;
        }
        self.known.extend(keys.into_iter().zip(rows));
        Ok(())
    }

    /// Returns a key's row. Without `with_value`, the value may be left out.
    pub(super) async fn row(
        &mut self,
        key: &Key,
        at: At,
        with_value: bool,
    ) -> Result<Option<Row>, EtcdError> {
        Ok(self
            .page(&KeyRange::single(key), at, 1, false, with_value, 0)
            .await?
            .rows
            .pop()
            .map(|it| it.row))
    }

    /// Evaluates a compare on its keys, which are `range`.
    pub(super) async fn compare(
        &mut self,
        compare: &Compare,
        range: KeyRange,
        at: At,
    ) -> Result<bool, EtcdError> {
        let with_values = compare.target() == CompareTarget::Value;
        let (mut rest, mut has_key) = (Some(range).filter(|range| !range.is_empty()), false);
        while let Some(range) = rest {
            let page = self.page(&range, at, PAGE_ROWS, false, with_values, 0).await?;
            has_key |= !page.rows.is_empty();
            if !page.rows.into_iter().all(|it| holds(compare, &etcd_key_value(it.key, it.row))) {
                return Ok(false);
            }
            rest = page.rest;
        }
        Ok(has_key || holds_without_key(compare))
    }

    /// Runs a selection over `range` as `overlay` has changed it. The response has no header.
    pub(super) async fn select(
        &mut self,
        mut selection: Selection<'_>,
        range: &KeyRange,
        at: At,
        overlay: &Overlay,
    ) -> Result<RangeResponse, EtcdError> {
        // Storages count only what they store, and a single key is cheaper to read than to count.
        let is_counted_here = overlay.touches(range) || range.as_single().is_some();
        let (is_reverse, is_page) = (selection.is_reverse(), selection.is_page());
        let mut rest = Some(range.clone()).filter(|range| !range.is_empty());
        while let Some(unread) = rest.take_if(|_| is_counted_here || !selection.is_complete()) {
            let (rows, with_values) = (selection.wanted_rows(), selection.needs_values());
            let page =
                self.page(&unread, at, rows, is_reverse, with_values, selection.bytes()).await?;
            let part = read_part(unread, page.rest.as_ref(), is_reverse);
            for KeyRow { key, row } in overlay.apply(&part, page.rows, is_reverse) {
                selection.push(etcd_key_value(key, row));
            }
            rest = page.rest;
        }
        let count = match rest {
            None => selection.seen(),
            Some(rest) => Box::pin(self.count(range, selection.seen(), &rest, at)).await?,
        };
        let response = selection.finish(count);
        if let Some(last) =
            response.kvs.last().filter(|_| response.more && is_page && !is_counted_here)
        {
            let next = KeyRange { from: Key(last.key.clone()).successor(), to: range.to.clone() };
            self.engine.counts.remember(
                at.version(),
                next,
                count.saturating_sub(response.kvs.len() as u64),
            );
        }
        self.keep(response.kvs.iter().map(size).sum()).await?;
        Ok(response)
    }

    /// Counts the keys of `range`, of which `seen` lie outside `rest`.
    async fn count(
        &self,
        range: &KeyRange,
        seen: u64,
        rest: &KeyRange,
        at: At,
    ) -> Result<u64, ClientError> {
        let (database, version) = (&self.engine.database, at.version());
        let count = async |range: &KeyRange| database.count_as_of(range, version, COUNT_TIME).await;
        let total = match self.engine.counts.nearest(version, range) {
            Some((from, known)) if from == range.from => Ok(known),
            Some((from, known)) => count(&KeyRange::new(from, range.from.clone()))
                .await
                .map(|skipped| known.saturating_sub(skipped)),
            None => count(rest).await.map(|unseen| seen + unseen),
        };
        total.map_err(|error| at.explain(error))
    }

    /// Reads up to `rows` rows from one end of a range. The caller holds `pending` bytes that are not kept yet.
    async fn page(
        &mut self,
        range: &KeyRange,
        at: At,
        rows: usize,
        reverse: bool,
        with_values: bool,
        pending: usize,
    ) -> Result<RowPage, EtcdError> {
        let (database, within) = (&self.engine.database, self.engine.deadline);
        let key = range.as_single();
        if let (Some(key), At::Recent(_)) = (key, at)
            && let Some(row) = self.known.get(key)
            && !(with_values && row.as_ref().is_some_and(Row::is_value_omitted))
        {
            return Ok(single_page(key, row.clone()));
        }
        let limit = if key.is_some() { 1 } else { rows.min(PAGE_ROWS) };
        let value_limit = if with_values { LARGE_VALUE_LIMIT } else { 0 };
        let most = (limit * (KEY_LIMIT + value_limit)).min(PAGE_BYTES + KEY_LIMIT + value_limit);
        self.memory.grow_to(self.kept + pending + most + limit * ROW_OVERHEAD).await?;

        let value_limit = value_limit as u32;
        let options = RowOptions {
            limit,
            limit_bytes: PAGE_BYTES,
            reverse,
            value_limit,
            ..RowOptions::default()
        };
        let recent = match (key, at) {
            (_, At::Past(_)) => Err(ClientError::TooOld),
            (None, At::Recent(version)) => {
                Box::pin(database.range_rows_at(range, version, options, within)).await
            }
            (Some(key), At::Recent(version)) => {
                let rows =
                    database.rows_at(slice::from_ref(key), version, value_limit, within).await;
                rows.map(|mut rows| single_page(key, rows.pop().flatten()))
            }
        };
        // A long scan outlasts the storages' window of 5 s, and continues in their history.
        let page = match recent {
            Err(ClientError::TooOld) => {
                Box::pin(database.rows_as_of(range, at.version(), options, within)).await
            }
            recent => recent,
        };
        Ok(page.map_err(|error| at.explain(error))?)
    }
}

fn single_page(key: &Key, row: Option<Row>) -> RowPage {
    RowPage { rows: Vec::from_iter(row.map(|row| KeyRow { key: key.clone(), row })), rest: None }
}

/// Returns the part of `range` that a page has covered if it leaves `rest`.
fn read_part(range: KeyRange, rest: Option<&KeyRange>, is_reverse: bool) -> KeyRange {
    match rest {
        None => range,
        Some(rest) if is_reverse => KeyRange { from: rest.to.clone().unwrap_or_default(), ..range },
        Some(rest) => KeyRange { to: Some(rest.from.clone()), ..range },
    }
}
