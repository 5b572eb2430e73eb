//! Reads rows at a version, and reserves the memory of one response as it grows.

use std::collections::BTreeMap;
use std::slice;
use std::time::Duration;

use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::leases::LeaseId;
use plinth_client::{ClientError, Freshness, LatestChange, Lease, RowOptions, RowPage, RowRead};
use plinth_service::Failure;
use plinth_types::{KEY_LIMIT, Key, KeyRange, KeyRow, LARGE_VALUE_LIMIT, Row, Version};

use super::memory::{Reservation, UNCOUNTED_BYTES, too_large};
use super::revisions::{count_at, rows_at};
use super::view::View;

/// The memory that a row takes in a response beside its key and value.
pub const ROW_OVERHEAD: usize = 96;
/// The rows of one page.
pub const PAGE_ROWS: usize = 4_096;
/// The bytes after which a page ends.
const PAGE_BYTES: usize = 1 << 20;
/// The bytes of values that one request may prefetch.
const PREFETCHED_BYTES: usize = 4 << 20;
/// A prefetch of at most so many keys takes only values that need no reservation, so it does not wait for memory.
const FEW_KEYS: usize = 4;
/// The time limit for counting a range, which may have gigabytes.
const COUNT_TIME: Duration = Duration::from_secs(60);
/// How long a read of one key that accepts an old value tries to be strict.
const STRICT_TIME: Duration = Duration::from_secs(1);

/// The version that a read sees.
#[derive(Clone, Copy, Debug)]
pub enum At {
    /// A version that the gateway chose a moment ago.
    Recent(Version),
    /// A revision that the client named.
    Past(Version),
}

impl At {
    pub(crate) fn version(self) -> Version {
        let (At::Recent(version) | At::Past(version)) = self;
        version
    }

    /// Returns the version if the client has named it.
    fn named(self) -> Option<Version> {
        match self {
            At::Recent(_) => None,
            At::Past(version) => Some(version),
        }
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

/// The reads of one request. They are confined to its view.
pub struct Reader<'a> {
    view: &'a View<'a>,
    memory: Reservation,
    /// The memory of the results so far.
    kept: usize,
    /// Rows that are valid at every [`At::Recent`] of this request. Large values are left out.
    known: BTreeMap<Key, Option<Row>>,
    /// The part of `kept` that prefetched values take.
    prefetched: usize,
    /// A limit on the memory, in addition to that of the budget.
    limit: usize,
}

impl<'a> Reader<'a> {
    /// Returns a reader of the view that holds no memory yet.
    pub async fn new(view: &'a View<'a>) -> Result<Reader<'a>, Failure> {
        let memory = view.scoped().reserve(0).await?;
        Ok(Reader {
            view,
            memory,
            kept: 0,
            known: BTreeMap::new(),
            prefetched: 0,
            limit: usize::MAX,
        })
    }

    /// Returns the view that is read.
    pub fn view(&self) -> &'a View<'a> {
        self.view
    }

    /// Returns the most memory that the response may take.
    pub fn limit(&self) -> usize {
        self.limit.min(self.memory.limit())
    }

    /// Lowers that limit, for a response that has another way to be sent.
    pub fn set_limit(&mut self, bytes: usize) {
        self.limit = bytes;
    }

    async fn grow_to(&mut self, bytes: usize) -> Result<(), Failure> {
        if bytes > self.limit {
            return Err(too_large(bytes, self.limit));
        }
        self.memory.grow_to(bytes).await
    }

    /// Returns the reservation for the results.
    pub fn finish(mut self) -> Reservation {
        self.kept -= self.prefetched;
        self.release_surplus();
        self.memory
    }

    /// Releases the reserved memory that the results do not need.
    pub fn release_surplus(&mut self) {
        self.memory.shrink_to(self.kept);
    }

    /// Counts memory that the response takes.
    pub async fn keep(&mut self, bytes: usize) -> Result<(), Failure> {
        self.kept += bytes;
        self.grow_to(self.kept).await
    }

    /// Returns the longest value that the next read of one key may return. Most values need no memory, so this does not
    /// wait for any.
    fn single_value_limit(&mut self) -> u32 {
        let has_memory = self.kept == 0
            && self.memory.grow_if_idle(LARGE_VALUE_LIMIT + KEY_LIMIT + ROW_OVERHEAD);
        if has_memory { u32::MAX } else { UNCOUNTED_BYTES as u32 }
    }

    /// Reads one key together with the latest version, which saves a round trip. Later reads of
    /// the key at that version need no request.
    pub async fn read_with_latest(
        &mut self,
        key: &Key,
        with_value: bool,
    ) -> Result<LatestChange, Failure> {
        self.view.check_key(key)?;
        let scoped = self.view.scoped();
        let value_limit = if with_value { self.single_value_limit() } else { 0 };
        let (RowRead { version, row }, freshness) =
            latest_row(self.view, key, value_limit).await.map_err(failed)?;

        let last_change = match freshness {
            // The revision must not be older than the key.
            Freshness::Stale => {
                let changed = row.as_ref().and_then(|row| row.changed).unwrap_or_default();
                scoped.estimated_revision(version).max(changed)
            }
            _ => match scoped.last_change(version, scoped.deadline()).await {
                // A recovery has come in between, so the key is read again at a new version.
                Err(ClientError::TooOld) => return Box::pin(scoped.latest_change()).await,
                result => result.map_err(failed)?,
            },
        };

        self.known.insert(key.clone(), row);
        Ok(LatestChange { version, last_change })
    }

    /// Returns the row of a user's key that is known to exist. Its value may be left out.
    pub fn known_row(&self, key: &Key) -> Option<&Row> {
        if key.is_system() {
            return None;
        }
        self.known.get(key)?.as_ref()
    }

    /// Returns true if a lease has been [prefetched](Reader::prefetch), and is open.
    pub fn knows_open_lease(&self, id: LeaseId) -> bool {
        matches!(self.known.get(&Lease::record_key(id)), Some(Some(_)))
    }

    /// Forgets all other keys, before the request continues at a later version.
    pub fn retain_known(&mut self, is_unchanged: impl Fn(&Key) -> bool) {
        self.known.retain(|key, _| is_unchanged(key));
    }

    /// Reads several keys with one request, and answers later reads from the result. A value that is
    /// too large for that is read when it is needed. The same request finds out which of `leases`
    /// are open, which needs no grant. The caller must make sure that the keys do not change between
    /// the request's recent versions.
    pub async fn prefetch(
        &mut self,
        mut keys: Vec<Key>,
        leases: &[LeaseId],
        version: Version,
        with_values: bool,
    ) -> Result<(), Failure> {
        keys.iter().try_for_each(|key| self.view.check_key(key))?;
        keys.extend(leases.iter().copied().map(Lease::record_key));

        let lacks_value = |row: &Row| {
            with_values && row.is_value_omitted() && row.value_bytes() <= UNCOUNTED_BYTES
        };
        keys.retain(|key| {
            self.known.get(key).is_none_or(|row| row.as_ref().is_some_and(lacks_value))
        });

        let budget = match keys.len() {
            0 => return Ok(()),
            _ if !with_values => 0,
            1..=FEW_KEYS => UNCOUNTED_BYTES,
            count => count * UNCOUNTED_BYTES,
        };
        let budget = budget.min(PREFETCHED_BYTES.saturating_sub(self.prefetched));
        self.grow_to(self.kept + budget).await?;

        let (database, value_limit) = (self.view.database(), (budget / keys.len()) as u32);
        let rows =
            database.rows_at(&keys, version, value_limit, self.view.scoped().deadline()).await;
        let rows = rows.map_err(failed)?;

        // A small first read is not counted, or a response that shares its values could have to wait for memory.
        if budget > UNCOUNTED_BYTES || !self.known.is_empty() {
            let bytes: usize = rows.iter().flatten().map(|row| row.value.0.len()).sum();
            self.kept += bytes;
            self.prefetched += bytes;
        }
        self.known.extend(keys.into_iter().zip(rows));
        Ok(())
    }

    /// Returns a key's row. Without `with_value`, the value may be left out.
    pub async fn row(
        &mut self,
        key: &Key,
        at: At,
        with_value: bool,
    ) -> Result<Option<Row>, Failure> {
        Ok(self
            .page(&KeyRange::single(key), at, 1, false, with_value, 0)
            .await?
            .rows
            .pop()
            .map(|it| it.row))
    }

    /// Saves the next page of a listing from counting `range` again.
    pub fn remember_count(&self, at: At, range: KeyRange, count: u64) {
        self.view.scoped().counts().remember(self.revision(at), range, count);
    }

    /// Returns the revision of a version if it is known. The later pages of a listing name that, and not the version of the
    /// first page.
    fn revision(&self, at: At) -> Version {
        let span = self.view.database().unchanged_span(at.version());
        span.map_or(at.version(), |span| *span.start())
    }

    /// Counts the keys of `range`, of which `seen` lie outside `rest`.
    pub async fn count(
        &self,
        range: &KeyRange,
        seen: u64,
        rest: &KeyRange,
        at: At,
    ) -> Result<u64, Failure> {
        self.view.check(range, at.named())?;
        self.view.check(rest, None)?;

        let database = self.view.database();
        let count = async |range: &KeyRange| match at {
            At::Recent(version) => database.count_as_of(range, version, COUNT_TIME).await,
            At::Past(revision) => Box::pin(count_at(database, range, revision, COUNT_TIME)).await,
        };
        let total = match self.view.scoped().counts().nearest(self.revision(at), range) {
            Some((from, known)) if from == range.from => Ok(known),
            Some((from, known)) => count(&KeyRange::new(from, range.from.clone()))
                .await
                .map(|skipped| known.saturating_sub(skipped)),
            None => count(rest).await.map(|unseen| seen + unseen),
        };
        total.map_err(|error| failed(at.explain(error)))
    }

    /// Reads up to `rows` rows from one end of a range. The caller holds `pending` bytes that are not kept yet.
    pub async fn page(
        &mut self,
        range: &KeyRange,
        at: At,
        rows: usize,
        reverse: bool,
        with_values: bool,
        pending: usize,
    ) -> Result<RowPage, Failure> {
        self.view.check(range, at.named())?;

        let (database, within) = (self.view.database(), self.view.scoped().deadline());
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
        self.grow_to(self.kept + pending + most + limit * ROW_OVERHEAD).await?;

        let value_limit = value_limit as u32;
        let options = RowOptions {
            limit,
            limit_bytes: PAGE_BYTES,
            reverse,
            value_limit,
            ..RowOptions::default()
        };
        let recent = match (key, at) {
            (_, At::Past(revision)) => {
                let page = Box::pin(rows_at(database, range, revision, options, within)).await;
                return page.map_err(failed);
            }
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
        page.map_err(|error| failed(at.explain(error)))
    }
}

impl View<'_> {
    /// Reads one key with its whole value from the history. The caller must have reserved the memory.
    pub async fn whole_row(&self, key: &Key, at: At) -> Result<Option<Row>, Failure> {
        let range = KeyRange::single(key);
        self.check(&range, at.named())?;

        let options = RowOptions { limit: 1, ..RowOptions::default() };
        let page =
            self.database().rows_as_of(&range, at.version(), options, self.scoped().deadline());
        Ok(page.await.map_err(failed)?.rows.pop().map(|found| found.row))
    }
}

/// A `serializable` read of etcd is only milliseconds behind, and clients rely on that. A view that
/// accepts stale data is therefore strict unless the cluster cannot commit.
async fn latest_row(
    view: &View<'_>,
    key: &Key,
    value_limit: u32,
) -> Result<(RowRead, Freshness), ClientError> {
    let (database, deadline) = (view.database(), view.scoped().deadline());
    let may_be_stale = view.moment.freshness == Freshness::Stale;
    let within = if may_be_stale { STRICT_TIME.min(deadline) } else { deadline };
    match database.get_row(key, Freshness::Strict, value_limit, within).await {
        Err(ClientError::Unavailable { .. }) if may_be_stale => {
            let read = Box::pin(database.get_row(key, Freshness::Stale, value_limit, deadline));
            Ok((read.await?, Freshness::Stale))
        }
        read => Ok((read?, Freshness::Strict)),
    }
}

fn single_page(key: &Key, row: Option<Row>) -> RowPage {
    RowPage { rows: Vec::from_iter(row.map(|row| KeyRow { key: key.clone(), row })), rest: None }
}
