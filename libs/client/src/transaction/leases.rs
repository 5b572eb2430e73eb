//! Grants, renews and reads leases. The keys written with a lease are removed when it ends, unless they have been set
//! or cleared since.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::commit_proxy::StampPart;
use plinth_api::leases::{LeaseId, Ttl};
use plinth_expiry::leases::rows::{self, Batch, Due, Lease};
use plinth_expiry::leases::{LeaseOrigin, is_any_closed};
use plinth_types::{KEY_LIMIT, Key, KeyRange, Mutation, Value, Versionstamp};
use tokio::time::sleep;

use super::{State, Transaction, limit};
use crate::error::ClientError;
use crate::reads::options::{Isolation, RangeOptions};

/// The longest key that can have a lease, in bytes. The rows that refer to it add a prefix.
pub const LEASED_KEY_LIMIT: usize = KEY_LIMIT - 100;
/// The most keys of a lease that one call returns.
const PAGE: usize = 1_000;
/// Bytes of those keys, approximately.
const PAGE_BYTES: usize = 1 << 20;
/// The pause before a closed lease is reported as a conflict, so that retries do not slow the removal of its keys.
const CLOSED_PAUSE: Duration = Duration::from_millis(20);
/// The longest that a renewal waits for the keys of a lease that has ended. The keys of a large lease go in several steps, so its
/// holder may already have lost a lock.
pub const ENDED_LEASE_WAIT: Duration = Duration::from_secs(2);

impl Transaction {
    /// Returns a lease's record, or `None` if it has ended and its keys are gone. The transaction conflicts with a
    /// concurrent end, and may conflict with a renewal. The record can be older than the
    /// [last renewal](crate::Database::last_renewal).
    ///
    /// # Errors
    /// [`ClientError::Conflict`] while the lease's keys are being removed, so that
    /// [`Database::run`](crate::Database::run) waits for that. Otherwise as [`Transaction::get`].
    pub async fn lease(&self, id: LeaseId) -> Result<Option<Lease>, ClientError> {
        Ok(self.lease_record(id).await?.as_ref().and_then(Lease::from_value))
    }

    async fn lease_record(&self, id: LeaseId) -> Result<Option<Value>, ClientError> {
        let (version, key) = (self.read_version().await?, rows::record_key(id));
        let value = self.database.reads().keys.value(version, &key, self.deadline).await?;
        self.state(|state| state.has_read([KeyRange::single(&key)]))?;
        if value.is_none() {
            self.confirm_ended(&[id]).boxed().await?;
        }
        Ok(value)
    }

    /// Returns the first of these leases that exists.
    ///
    /// # Errors
    /// As [`Transaction::lease`].
    pub async fn first_lease(
        &self,
        ids: &[LeaseId],
        isolation: Isolation,
    ) -> Result<Option<LeaseId>, ClientError> {
        let version = self.read_version().await?;
        let keys: Vec<Key> = ids.iter().copied().map(rows::record_key).collect();
        let records = self.database.reads().keys.values(version, &keys, self.deadline).await?;

        let first = ids.iter().zip(records).find_map(|(id, record)| record.map(|_| *id));
        if isolation == Isolation::Serializable {
            self.state(|state| state.has_read(keys.iter().map(KeyRange::single)))?;
        }
        if first.is_none() {
            self.confirm_ended(ids).boxed().await?;
        }
        Ok(first)
    }

    /// Fails if any of these leases, which have no record, still has keys. A caller that learns of a lease's end must
    /// not find its keys afterwards, and this transaction's version will always have them.
    async fn confirm_ended(&self, ids: &[LeaseId]) -> Result<(), ClientError> {
        let version = self.read_version().await?;
        if is_any_closed(&self.database, ids, version, self.deadline.at).await? {
            sleep(CLOSED_PAUSE.min(self.deadline.left())).await;
            return Err(ClientError::Conflict);
        }
        Ok(())
    }

    /// Returns a random id for a new lease.
    #[must_use]
    pub fn new_lease(&self) -> LeaseId {
        LeaseId(self.database.env().runtime.random_u128())
    }

    /// Grants a lease, which begins with the commit.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use plinth_client::{ClientError, Database, Key, Transaction, Ttl};
    /// # async fn example(database: Database, ttl: Ttl) -> Result<(), ClientError> {
    /// // Take a lock that expires unless it is renewed.
    /// let (lock, within) = (Key::from("lock"), Duration::from_secs(5));
    /// let lease = database.run(within, async |transaction: Transaction| {
    ///     if transaction.get(&lock).await?.is_some() {
    ///         return Ok(None);
    ///     }
    ///     let lease = transaction.new_lease();
    ///     transaction.grant_lease(lease, ttl)?;
    ///     transaction.set_with_lease(&lock, &"ada".into(), lease)?;
    ///     Ok::<_, ClientError>(Some(lease))
    /// });
    /// if let Some(lease) = lease.await? {
    ///     // Do the work, then release the lock.
    ///     database.revoke_lease(lease, within).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Transaction::set`].
    pub fn grant_lease(&self, id: LeaseId, ttl: Ttl) -> Result<(), ClientError> {
        self.state(|state| state.start_lease(id, ttl))
    }

    /// Records the client for which this transaction grants a lease.
    ///
    /// # Errors
    /// As [`Transaction::set`].
    pub fn set_lease_origin(&self, id: LeaseId, address: SocketAddr) -> Result<(), ClientError> {
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let origin = LeaseOrigin { address, granted_unix_ms: self.database.unix_ms() };
        self.state(|state| state.set_internal(LeaseOrigin::key(id), origin.to_value(), None))
    }

    /// Restarts a lease's TTL at the commit. Returns the TTL, or `None` if the lease has ended. Its keys are then gone,
    /// unless the transaction has been retried for [`ENDED_LEASE_WAIT`].
    ///
    /// # Errors
    /// As [`Transaction::lease`] and [`Transaction::set`].
    pub async fn renew_lease(&self, id: LeaseId) -> Result<Option<Ttl>, ClientError> {
        let has_waited =
            self.deadline.within.saturating_sub(self.deadline.left()) >= ENDED_LEASE_WAIT;
        let record = match self.lease_record(id).await {
            Ok(Some(record)) => record,
            Ok(None) => return Ok(None),
            Err(ClientError::Conflict) if has_waited => return Ok(None),
            Err(error) => return Err(error),
        };

        self.state(|state| state.renew_lease(id, &record))
    }

    /// Renews many leases with one read, and returns their TTLs. A lease that is left out may still have keys: ask
    /// [`Transaction::renew_lease`] before reporting its end.
    ///
    /// Leases that have the same TTL of at most ten minutes share one row.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn renew_open_leases(
        &self,
        ids: &BTreeSet<LeaseId>,
    ) -> Result<BTreeMap<LeaseId, Ttl>, ClientError> {
        let version = self.read_version().await?;
        let keys: Vec<Key> = ids.iter().copied().map(rows::record_key).collect();
        let records = self.database.reads().keys.values(version, &keys, self.deadline).await?;

        let mut open: Vec<(Due, Ttl)> = Vec::with_capacity(ids.len());
        for (&id, record) in ids.iter().zip(records) {
            let Some(record) = record else { continue };
            let decoded = Lease::from_value(&record).zip(Lease::full_ttl(&record));
            open.extend(decoded.map(|(lease, ttl)| (Due { id, lease }, ttl)));
        }
        let ttls = open.iter().map(|(due, ttl)| (due.id, *ttl)).collect();

        let min_leases = if self.database.env().runtime.fault("leases.batch_lone_renewals") {
            1
        } else {
            Batch::MIN_LEASES
        };
        self.state(|state| {
            state.has_read(keys.iter().map(KeyRange::single))?;
            state.renew_leases(open, min_leases)
        })?;
        Ok(ttls)
    }

    /// Renews a lease without reading it, given the result of its last grant or renewal. The commit conflicts if the lease
    /// has been renewed alone or has ended since, and is too old if that result is more than a few seconds old.
    ///
    /// The transaction takes the version of `last` as its read version.
    ///
    /// # Errors
    /// [`ClientError::Conflict`] if the transaction has another read version. Otherwise as [`Transaction::set`].
    pub fn renew_known_lease(&self, id: LeaseId, last: Lease) -> Result<(), ClientError> {
        self.state(|state| {
            if *state.read_version.get_or_insert(last.renewed.version) != last.renewed.version {
                return Err(ClientError::Conflict);
            }
            state.has_read([KeyRange::single(&rows::record_key(id))])?;
            state.renew_lease(id, &last.to_value()).map(drop)
        })
    }

    /// Sets a key that is removed when a lease ends. Unless this transaction grants the lease, it must have found the
    /// lease with [`Transaction::lease`].
    ///
    /// # Errors
    /// As [`Transaction::set`].
    pub fn set_with_lease(&self, key: &Key, value: &Value, id: LeaseId) -> Result<(), ClientError> {
        limit("a key with a lease", key.0.len(), LEASED_KEY_LIMIT)?;
        self.set(key, value)?;
        self.state(|state| {
            state.set_internal(rows::listing_key(id, key), Value::default(), None)?;
            // This must follow the value, because setting a key drops its lease.
            state.set_internal(key.lease_row(), id.to_value(), None)
        })
    }

    /// Returns up to 1,000 of a lease's first keys, and whether there may be more.
    ///
    /// # Errors
    /// As [`Transaction::get_range`].
    pub async fn keys_of_lease(&self, id: LeaseId) -> Result<(Vec<Key>, bool), ClientError> {
        self.keys_of_lease_in(id, &KeyRange::user_keys()).await
    }

    /// Returns up to 1,000 of a lease's first keys within `range`, and whether there may be more. The list is empty
    /// only if the lease has no key in the range.
    ///
    /// # Errors
    /// As [`Transaction::get_range`].
    pub async fn keys_of_lease_in(
        &self,
        id: LeaseId,
        range: &KeyRange,
    ) -> Result<(Vec<Key>, bool), ClientError> {
        self.read_system_keys();
        let options = RangeOptions { limit: PAGE, limit_bytes: PAGE_BYTES, ..Default::default() };
        let mut rest = rows::listing(id, range);
        // Keys stay listed after they are detached, so a whole page may have none that is still attached.
        while !rest.is_empty() {
            let page = self.get_range(&rest, options).await?;
            let listed = page.items.iter().map(|row| rows::listed_key(&row.key));
            let of: Vec<Key> = listed.clone().map(|key| key.lease_row()).collect();
            let leases = self.get_many(&of, Isolation::Snapshot).await?;
            let attached = listed.zip(leases).filter(|(_, of)| rows::is_attached(of.as_ref(), id));
            let keys: Vec<Key> = attached.map(|(key, _)| key).collect();
            match page.items.last() {
                Some(last) if keys.is_empty() && page.more => rest.from = last.key.successor(),
                _ => return Ok((keys, page.more)),
            }
        }
        Ok((Vec::new(), false))
    }
}

impl State {
    fn renew_lease(&mut self, id: LeaseId, record: &Value) -> Result<Option<Ttl>, ClientError> {
        let Some((lease, ttl)) = Lease::from_value(record).zip(Lease::full_ttl(record)) else {
            return Ok(None);
        };
        self.restart_lease(Due { id, lease }, ttl).map(|()| Some(ttl))
    }

    /// Renews leases, given their records and full TTLs. `min_leases` or more with one TTL get a batch.
    fn renew_leases(
        &mut self,
        mut leases: Vec<(Due, Ttl)>,
        min_leases: usize,
    ) -> Result<(), ClientError> {
        // A batch is named by its TTL and commit, so a second call must not write another.
        let is_first = self.least_ttl.is_none();

        leases.sort_by_key(|(due, ttl)| (*ttl, due.lease.ttl));
        for group in leases.chunk_by(|a, b| (a.1, a.0.lease.ttl) == (b.1, b.0.lease.ttl)) {
            // Batches are looked up by the TTL in the record. An imported lease gets its full one with its first renewal.
            let (first, ttl) = group[0];
            let may_batch =
                is_first && first.lease.ttl == ttl && ttl.seconds() <= Batch::LONGEST_TTL;

            let mut rest = group;
            if may_batch && group.len() >= min_leases {
                let (batched, excess) = group.split_at(group.len().min(Batch::MAX_LEASES));
                self.write_batch(batched, ttl)?;
                rest = excess;
            }
            rest.iter().try_for_each(|(due, _)| self.restart_lease(*due, ttl))?;
        }
        Ok(())
    }

    /// Writes a batch and its `due/` row with the commit's versionstamp.
    fn write_batch(&mut self, leases: &[(Due, Ttl)], ttl: Ttl) -> Result<(), ClientError> {
        self.lower_least_ttl(ttl);
        for (due, _) in leases {
            self.writes.insert(&Batch::conflict(due.id));
        }

        let batch = Batch(Lease { ttl, renewed: Versionstamp::default() });
        let list = Batch::list(leases.iter().map(|(due, _)| due.id));
        self.set_internal(batch.key(), list, Some((StampPart::Key, Batch::STAMP_OFFSET)))?;
        let stamp = Some((StampPart::Key, Due::STAMP_OFFSET));
        self.set_internal(batch.due().key(), Value::default(), stamp)
    }

    /// Replaces a lease's record and `due/` row.
    fn restart_lease(&mut self, old: Due, ttl: Ttl) -> Result<(), ClientError> {
        self.mutations.push(Mutation::Clear { key: old.key() });
        self.start_lease(old.id, ttl)
    }

    fn lower_least_ttl(&mut self, ttl: Ttl) {
        if self.least_ttl.is_none_or(|least| ttl < least) {
            self.least_ttl = Some(ttl);
            self.mutations.push(rows::lower_least_ttl(ttl));
        }
    }

    /// Writes a lease's record and `due/` row with the commit's versionstamp.
    fn start_lease(&mut self, id: LeaseId, ttl: Ttl) -> Result<(), ClientError> {
        self.lower_least_ttl(ttl);
        let lease = Lease { ttl, renewed: Versionstamp::default() };
        self.set_internal(rows::record_key(id), lease.to_value(), Some((StampPart::Value, 0)))?;
        let stamp = Some((StampPart::Key, Due::STAMP_OFFSET));
        self.set_internal(Due { id, lease }.key(), Value::default(), stamp)
    }

    /// Sets a row that does not count towards the user's limits and that the transaction's own reads do not see.
    fn set_internal(
        &mut self,
        key: Key,
        value: Value,
        stamp: Option<(StampPart, usize)>,
    ) -> Result<(), ClientError> {
        if let Some((part, offset)) = stamp {
            let bytes = if part == StampPart::Key { key.as_bytes() } else { value.as_bytes() };
            let place = self.stamp_place(part, bytes, offset)?;
            self.stamps.push(place);
        }
        self.mutations.push(Mutation::Set { key, value });
        Ok(())
    }
}
