//! The keys that one request may read.
//!
//! A read must pass the caller's grants and the fence of a restore or an import. A read of the past
//! must not precede the caller's history, or the import of its keys. A standby serves only the one
//! state that its primary has had too. A [`View`] applies these rules for both APIs, and refuses
//! keys for which it was not made.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::time::Duration;

use futures::TryFutureExt as _;
use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::leases::{LeaseId, Ttl};
use plinth_api::space::{FolderQuery, SpaceUsage};
use plinth_api::storage::OLDEST_VERSION;
use plinth_client::{
    ClientError, Database, Freshness, Isolation, RangeOptions, RowOptions, RowPage, RowRead,
    Transaction,
};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, RangeSet, Row, Version};
use tokio::time::Instant;

use super::engine::Scoped;
use super::memory::Reservation;
use super::point_read::read_one;
use super::standby::{StandbyView, standby_view};

/// A transaction with at most so many ranges has them searched one by one, which allocates nothing.
const FEW_ACCESSES: usize = 8;

/// The state that a read asks for.
#[derive(Clone, Copy)]
pub struct Moment {
    /// The version to read at, instead of the latest.
    pub at: Option<Version>,
    /// How old the state may be if no version is named.
    pub freshness: Freshness,
}

impl Moment {
    /// The latest committed state.
    pub const LATEST: Moment = Moment { at: None, freshness: Freshness::Strict };
}

/// The keys of a view.
enum Keys<'a> {
    Range(&'a KeyRange),
    /// The few ranges that a transaction reads or writes.
    Accesses(&'a [(Permission, KeyRange)]),
    /// The ranges of a larger transaction, each of whose thousands of reads is checked.
    Set(RangeSet),
    /// All users' keys, at a version that the gateway has chosen for a snapshot.
    Copy,
}

impl<'a> Keys<'a> {
    fn of_accesses(accesses: &'a [(Permission, KeyRange)]) -> Keys<'a> {
        if accesses.len() <= FEW_ACCESSES {
            return Keys::Accesses(accesses);
        }
        Keys::Set(accesses.iter().map(|(_, range)| range).collect())
    }

    fn covers(&self, range: &KeyRange) -> bool {
        match self {
            Keys::Range(own) => own.covers(range),
            Keys::Accesses(accesses) => {
                let ranges = || accesses.iter().map(|(_, own)| own);
                ranges().any(|own| own.covers(range))
                    || ranges().collect::<RangeSet>().covers(range)
            }
            Keys::Set(own) => own.covers(range),
            Keys::Copy => KeyRange::user_keys().covers(range),
        }
    }

    fn contains(&self, key: &Key) -> bool {
        let bytes = key.as_bytes();
        match self {
            Keys::Range(own) => own.contains(bytes),
            Keys::Accesses(accesses) => accesses.iter().any(|(_, own)| own.contains(bytes)),
            Keys::Set(own) => own.contains(key),
            Keys::Copy => KeyRange::user_keys().contains(bytes),
        }
    }
}

/// Authorized access to some keys.
pub struct View<'a> {
    scoped: &'a Scoped<'a>,
    keys: Keys<'a>,
    pub(super) moment: Moment,
    /// True if the request accepts stale data, and the cluster is a standby.
    reads_standby: bool,
    /// The state to read there. At any other version, the keys may be between two of the primary's.
    standby: Option<Box<StandbyView>>,
}

impl Scoped<'_> {
    /// Authorizes and counts the read that a request asks for.
    pub async fn view<'a>(
        &'a self,
        range: &'a KeyRange,
        moment: Moment,
    ) -> Result<View<'a>, Failure> {
        self.admit_read(range)?;
        self.check_history(range, moment.at)?;
        View::new(self, Keys::Range(range), moment).with_standby(range).await
    }

    /// Returns a view without keys, which needs no grant.
    pub async fn empty_view<'a>(
        &'a self,
        range: &'a KeyRange,
        moment: Moment,
    ) -> Result<View<'a>, Failure> {
        View::new(self, Keys::Accesses(&[]), moment).with_standby(range).await
    }

    /// Authorizes a further read of a request that has been counted, and has chosen its version.
    pub fn continued_view<'a>(
        &'a self,
        range: &'a KeyRange,
        freshness: Freshness,
    ) -> Result<View<'a>, Failure> {
        self.authorize_read(range)?;
        Ok(View::new(self, Keys::Range(range), Moment { at: None, freshness }))
    }

    /// Authorizes all that a transaction may read or write. The view includes the written keys,
    /// because a deletion counts them and a put may keep a value.
    pub fn view_of_accesses<'a>(
        &'a self,
        accesses: &'a [(Permission, KeyRange)],
    ) -> Result<View<'a>, Failure> {
        for (permission, range) in accesses.iter().filter(|(_, range)| !range.is_empty()) {
            match permission {
                Permission::Write => self.authorize_write(range)?,
                _ => self.authorize_read(range)?,
            }
        }
        Ok(View::new(self, Keys::of_accesses(accesses), Moment::LATEST))
    }

    /// Estimates the sizes of a prefix and its folders. This needs the grant to read them.
    pub async fn space_usage(
        &self,
        query: &FolderQuery,
        within: Duration,
    ) -> Result<SpaceUsage, Failure> {
        self.authorize_read(&KeyRange::of_prefix(&query.prefix))?;
        self.database().space_usage(query, within).await.map_err(failed)
    }

    /// Refuses a version that the caller has named, if it precedes the caller's history or the
    /// import of any of the keys.
    pub(super) fn check_history(
        &self,
        keys: &KeyRange,
        version: Option<Version>,
    ) -> Result<(), Failure> {
        let Some(version) = version else { return Ok(()) };
        let topology = self.database().topology();
        let imported = topology.map_or(Version::ZERO, |now| now.backups().imported_at(keys));

        // The refusal names the later of the two starts.
        if version < imported && self.principal().history_start() < imported {
            let detail = format!(
                "some of these keys were imported at version {imported}; read the keys again"
            );
            return Err(
                Failure::new(ErrorCode::HistoryGone, detail).with(OLDEST_VERSION, imported.0)
            );
        }
        self.principal().check_history_start(Some(version))
    }
}

/// A page of the keys that have a lease.
pub struct LeasedPage {
    /// The keys, each with its lease.
    pub keys: Vec<(Key, LeaseId)>,
    /// The TTLs of the leases that can still be used.
    pub ttls: BTreeMap<LeaseId, Ttl>,
    /// The part of the range that is still unread, if any.
    pub rest: Option<KeyRange>,
    /// The version at which the page was read.
    pub version: Version,
}

impl<'a> View<'a> {
    fn new(scoped: &'a Scoped<'a>, keys: Keys<'a>, moment: Moment) -> View<'a> {
        let accepts_stale_data = moment.freshness == Freshness::Stale && moment.at.is_none();
        let reads_standby = accepts_stale_data && scoped.database().is_standby();
        View { scoped, keys, moment, reads_standby, standby: None }
    }

    /// Returns the view of a [`Copier`](super::copy::Copier), which has checked the caller.
    pub(super) fn for_copy(scoped: &'a Scoped<'a>) -> View<'a> {
        View::new(scoped, Keys::Copy, Moment::LATEST)
    }

    async fn with_standby(mut self, range: &KeyRange) -> Result<View<'a>, Failure> {
        if self.reads_standby {
            let state = Box::pin(standby_view(self.database(), self.scoped.deadline())).await;
            if let Some(state) = state.map_err(failed)? {
                state.check(range).map_err(failed)?;
                self.standby = Some(Box::new(state));
            }
        }
        Ok(self)
    }

    /// Returns the caller whose grants the view checks.
    pub fn scoped(&self) -> &'a Scoped<'a> {
        self.scoped
    }

    pub(super) fn database(&self) -> &'a Database {
        if self.reads_standby { self.scoped.restorer() } else { self.scoped.database() }
    }

    /// Returns the versions of the state that the view shows, if it reads a standby.
    pub fn standby(&self) -> Option<&StandbyView> {
        self.standby.as_deref()
    }

    /// Refuses keys outside the view, and a `named` version that the caller may not read.
    pub(super) fn check(&self, range: &KeyRange, named: Option<Version>) -> Result<(), Failure> {
        if !self.keys.covers(range) {
            return Err(outside());
        }
        if matches!(self.keys, Keys::Copy) {
            return Ok(());
        }
        self.scoped.check_history(range, named)
    }

    /// As [`View::check`], for one key at a version that the gateway has chosen.
    pub(super) fn check_key(&self, key: &Key) -> Result<(), Failure> {
        if self.keys.contains(key) { Ok(()) } else { Err(outside()) }
    }

    /// Returns the range of a view that has only one.
    pub(super) fn range(&self) -> Result<&'a KeyRange, Failure> {
        match self.keys {
            Keys::Range(range) => Ok(range),
            Keys::Accesses(_) | Keys::Set(_) | Keys::Copy => Err(outside()),
        }
    }

    /// Reads one of the view's keys at a version that the gateway has just chosen.
    pub(super) async fn recent_row(
        &self,
        key: &Key,
        version: Version,
        value_limit: u32,
        within: Duration,
    ) -> Result<Option<Row>, ClientError> {
        self.check_key(key).map_err(refused)?;
        let rows = self.database().rows_at(slice::from_ref(key), version, value_limit, within);
        Ok(rows.await?.pop().flatten())
    }

    /// As [`View::recent_row`], for the first rows of a range.
    pub(super) async fn recent_page(
        &self,
        range: &KeyRange,
        version: Version,
        options: RowOptions,
        within: Duration,
    ) -> Result<RowPage, ClientError> {
        self.check(range, None).map_err(refused)?;
        self.database().range_rows_at(range, version, options, within).await
    }

    /// Counts the view's keys, and returns the number with its version.
    pub async fn count(&self) -> Result<(u64, Version), Failure> {
        let (range, database, within) = (self.range()?, self.database(), self.scoped.deadline());
        let (count, version) = match (self.standby(), self.moment.at) {
            (Some(state), _) => {
                (database.count_at(range, state.local, within).await, state.primary)
            }
            (None, Some(version)) => (database.count_as_of(range, version, within).await, version),
            (None, None) => {
                let began = Instant::now();
                let version = self.scoped.read_version().await?;
                let left = within.saturating_sub(began.elapsed());
                (database.count_at(range, version, left).await, version)
            }
        };
        Ok((count.map_err(failed)?, version))
    }

    /// Begins to read one page of a listing. `cursor` is the version of its earlier pages.
    pub fn pager(&self, cursor: Option<Version>, within: Duration) -> Pager<'_> {
        let transaction = self.database().begin(within);
        if self.scoped.principal().reads_system_keys() {
            transaction.read_system_keys();
        }
        if let Some(version) = cursor {
            transaction.set_read_version(version);
        }
        Pager { view: self, cursor, transaction }
    }

    /// Reads a page of the view's keys that have a lease.
    pub async fn leased_keys(
        &self,
        options: RowOptions,
        reservation: &Reservation,
    ) -> Result<LeasedPage, Failure> {
        let (range, database) = (self.range()?, self.scoped.database());
        let version = match self.moment.at {
            Some(version) => version,
            None => database.read_version(reservation.time_left()).await.map_err(failed)?,
        };

        let RowOptions { limit, limit_bytes, reverse, .. } = options;
        let options = RangeOptions { limit, limit_bytes, reverse, ..RangeOptions::default() };
        let page = database.leased_keys(range, version, options, reservation.time_left()).await;
        let page = page.map_err(failed)?;

        let ids = page.keys.iter().map(|(_, id)| *id).collect();
        let ttls = read_ttls(database, ids, version, reservation.time_left()).await;
        Ok(LeasedPage { keys: page.keys, ttls: ttls.map_err(failed)?, rest: page.rest, version })
    }
}

impl View<'_> {
    /// Reads a key at the view's moment. The latest version arrives with the row, in one round trip.
    pub async fn get(&self, key: &Key) -> Result<(RowRead, Reservation), Failure> {
        self.check_key(key)?;
        let mut reservation = self.scoped().begin_read(0).await?;
        if self.standby().is_some() || self.moment.at.is_some() {
            let read = |value_limit, within| self.get_at_version(key, value_limit, within);
            return Ok((Box::pin(read_one(&mut reservation, 0, read)).await?, reservation));
        }

        // The length is recorded at once, because the wait for memory that follows may fail.
        let known = self.scoped().large_keys().entry(key);
        let read = |value_limit, within| {
            let row = self.database().get_row(key, self.moment.freshness, value_limit, within);
            row.inspect_ok(|found| known.record(found.row.as_ref().map_or(0, Row::value_bytes)))
        };
        Ok((read_one(&mut reservation, known.bytes(), read).await?, reservation))
    }

    /// Reads a key in the standby's state, or else at the version that the caller has named.
    async fn get_at_version(
        &self,
        key: &Key,
        value_limit: u32,
        within: Duration,
    ) -> Result<RowRead, ClientError> {
        let database = self.database();
        if let Some(state) = self.standby() {
            let keys = slice::from_ref(key);
            let mut rows = database.rows_at(keys, state.local, value_limit, within).await?;
            return Ok(RowRead { version: state.primary, row: rows.pop().flatten() });
        }

        let version = self.moment.at.unwrap_or_default();
        let options = RowOptions { limit: 1, value_limit, ..RowOptions::default() };
        let mut page =
            database.rows_as_of(&KeyRange::single(key), version, options, within).await?;
        Ok(RowRead { version, row: page.rows.pop().map(|found| found.row) })
    }
}

/// Reads the parts of one page at one version.
pub struct Pager<'a> {
    view: &'a View<'a>,
    cursor: Option<Version>,
    /// Chooses the version of a first page, and reads without the history.
    transaction: Transaction,
}

impl Pager<'_> {
    /// Reads the first rows of a range.
    pub async fn read(
        &self,
        range: &KeyRange,
        options: RowOptions,
        within: Duration,
    ) -> Result<RowPage, Failure> {
        let (view, database) = (self.view, self.view.database());

        // A standby keeps no history, so the next page of a listing may be from a later state.
        if let Some(state) = view.standby() {
            view.check(range, None)?;
            return database
                .range_rows_at(range, state.local, options, within)
                .await
                .map_err(failed);
        }

        let at = view.moment.at;
        view.check(range, at.or(self.cursor))?;
        let has_history = KeyRange::user_keys().covers(view.range()?);
        if let Some(version) = at.or(self.cursor.filter(|_| has_history)) {
            match database.rows_as_of(range, version, options, within).await.map_err(failed) {
                // The ordinary read below works with storages that keep no history, and reports an
                // expired cursor with the code that clients expect.
                Err(Failure(problem)) if at.is_none() && problem.code == ErrorCode::HistoryGone => {
                }
                page => return page,
            }
        }

        let options = RowOptions { isolation: Isolation::Snapshot, ..options };
        self.transaction.get_row_range(range, options).await.map_err(failed)
    }

    /// Returns the version to report for the page.
    pub async fn version(&self) -> Result<Version, Failure> {
        match (self.view.standby(), self.view.moment.at) {
            (Some(state), _) => Ok(state.primary),
            (None, Some(version)) => Ok(version),
            (None, None) => self.transaction.read_version().await.map_err(failed),
        }
    }
}

async fn read_ttls(
    database: &Database,
    ids: BTreeSet<LeaseId>,
    version: Version,
    within: Duration,
) -> Result<BTreeMap<LeaseId, Ttl>, ClientError> {
    let ids = Vec::from_iter(ids);
    let leases = match database.leases_at(&ids, version, within).await {
        // Leases have no history. A lease keeps its TTL, so its present record will do.
        Err(ClientError::TooOld) => {
            database.leases_at(&ids, database.read_version(within).await?, within).await?
        }
        result => result?,
    };
    Ok(ids.into_iter().zip(leases).filter_map(|(id, lease)| Some((id, lease?.ttl))).collect())
}

/// Passes a refusal through code that retries the client's errors.
pub(crate) fn refused(Failure(problem): Failure) -> ClientError {
    ClientError::Refused(problem)
}

fn outside() -> Failure {
    Failure::new(ErrorCode::Internal, "the gateway tried to read keys that it had not authorized")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_of_any_size_has_exactly_the_keys_of_its_ranges() {
        let key = |number: u16| Key::from(number.to_be_bytes().to_vec());
        let range = |from, to| KeyRange::new(key(from), key(to));

        for count in [2, 10_000] {
            // The two ranges of each pair touch, and a gap follows them.
            let pair = |first: u16| {
                let middle = first + 1;
                [
                    (Permission::Read, range(first, middle)),
                    (Permission::Write, range(middle, middle + 1)),
                ]
            };
            let accesses = Vec::from_iter((0..count).flat_map(|number| pair(3 * number)));
            let keys = Keys::of_accesses(&accesses);
            assert_eq!(matches!(keys, Keys::Set(_)), count > 2);

            for first in (0..count).map(|number| 3 * number) {
                assert!(keys.covers(&range(first, first + 2)) && keys.contains(&key(first + 1)));
                assert!(!keys.covers(&range(first, first + 3)) && !keys.contains(&key(first + 2)));
            }
        }
    }
}
