//! Transactions that enforce the caller's rights and quota themselves.
//!
//! A front end does not declare what it writes. The commit examines the buffered mutations, and
//! derives from them the write grants, the fence, the right to attach to each lease, and the charge
//! to the quota. A protocol may ask some of these questions earlier, to refuse a request at the
//! point that its clients expect, but nothing depends on that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use plinth_access::errors::failed;
use plinth_access::quota::{Charge, Put, PutKind, Tenure};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_client::{
    ClientError, FirstRead, IdempotencyId, Isolation, KeyReservation, KeyUpdate, Lease, Outcome,
    OutcomeRecord, RowOptions, RowPage, Updated,
};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{
    AtomicOp, Key, KeyRange, Mutation, RangeSet, Row, Value, Version, Versionstamp,
};
use tokio::time::Instant;

use super::engine::Scoped;
use super::errors::BodyError;
use super::leases::authorize_attachments;
use super::locks::queue::is_lock_key;
use super::probes::Probes;

/// A transaction of one caller. A clone is the same transaction.
#[derive(Clone)]
pub struct Transaction<'a> {
    scoped: &'a Scoped<'a>,
    pub(super) unchecked: plinth_client::Transaction,
}

/// A transaction between two requests. It can be used only through [`Scoped::resume`].
#[derive(Clone)]
pub struct Suspended(plinth_client::Transaction);

/// The result of a transaction's body, with its commit.
pub struct Committed<T> {
    /// The value that the body has returned.
    pub value: T,
    /// `None` if the transaction has written nothing.
    pub versionstamp: Option<Versionstamp>,
}

impl Scoped<'_> {
    /// Begins a transaction, whose reads must end after `within`.
    pub fn begin(&self, within: Duration) -> Transaction<'_> {
        Transaction::new(self, self.database().begin(within))
    }

    /// Begins a transaction at a version that the gateway has just learnt, if there is one. Its
    /// reads are valid only if it commits.
    pub fn begin_cached(&self, within: Duration) -> Option<Transaction<'_>> {
        Some(Transaction::new(self, self.database().begin_cached(within)?))
    }

    /// Continues a transaction with the rights of the present request.
    pub fn resume(&self, suspended: &Suspended) -> Result<Transaction<'_>, Failure> {
        // A step may read any key, so every transaction that is older than the end of an import
        // begins again.
        let version = suspended.0.known_read_version();
        if self.check_history(&KeyRange::user_keys(), version).is_err() {
            return Err(failed(ClientError::TooOld));
        }
        Ok(Transaction { scoped: self, unchecked: suspended.0.clone() })
    }

    /// Runs `body` in a transaction and commits it exactly once, with retries after conflicts.
    pub async fn transact<'s, T, F, Fut>(
        &'s self,
        first_read: FirstRead,
        within: Duration,
        body: F,
    ) -> Result<Committed<T>, Failure>
    where
        F: Fn(Transaction<'s>) -> Fut,
        Fut: Future<Output = Result<T, BodyError>>,
    {
        let attempt = async |unchecked: plinth_client::Transaction| {
            let transaction = Transaction::new(self, unchecked);
            let value = body(transaction.clone()).await?;
            transaction.check_writes(within).await?;
            Ok::<_, BodyError>((value, transaction.unchecked))
        };
        let (value, unchecked) = self.database().run_from(first_read, within, attempt).await?;
        Ok(Committed { value, versionstamp: unchecked.versionstamp() })
    }

    /// Lets an update share its read and its commit with others, after the checks of a transaction.
    ///
    /// A lease or a quota refuses only a write that is really made. An update that either might
    /// refuse therefore gets [`Updated::Alone`], and its caller runs it as a transaction.
    pub async fn update(
        &self,
        mut update: KeyUpdate,
        deadline: Instant,
    ) -> Result<Updated, Failure> {
        if !self.principal().is_unrestricted() || update.key.is_system() {
            let range = KeyRange::single(&update.key);
            self.authorize_read(&range)?;
            self.authorize_write(&range)?;
        }
        if let Some(id) = update.lease
            && Box::pin(authorize_attachments(self, &[id])).await.is_err()
        {
            return Ok(Updated::Alone(None));
        }

        let mut charge = None;
        if let Some(quota) = self.principal().quota() {
            charge = quota.try_charge_put(&update.key, update.value_bytes, update.lease);
            let Some(charge) = &charge else { return Ok(Updated::Alone(None)) };
            update.observers.push(Arc::<Charge>::clone(charge));
        }

        let updated = self.database().update(update, deadline, self.deadline()).await;
        if charge.is_some() && matches!(updated, Ok(Updated::Alone(_))) {
            self.earlier.lock().prepaid = charge;
        }
        updated.map_err(failed)
    }

    /// Returns true if the outcome of a request that writes nothing else may be recorded.
    pub fn may_record_reads(&self) -> bool {
        let principal = self.principal();
        principal.may_somewhere(Permission::Write).is_ok()
            && principal.quota().is_none_or(|quota| quota.has_space_for_records())
    }

    /// Refuses the writes that `rehearse` buffers if they create keys for which a full caller has
    /// no space. Nothing is written. An interactive transaction thus outlives the refusal.
    pub async fn check_space(
        &self,
        rehearse: impl FnOnce(&Transaction<'_>) -> Result<(), ClientError>,
    ) -> Result<(), Failure> {
        let Some(quota) = self.principal().quota().filter(|quota| quota.is_full()) else {
            return Ok(());
        };

        let rehearsal = self.begin(self.deadline());
        rehearse(&rehearsal).map_err(failed)?;
        let puts = Writes::of(&rehearsal.unchecked).puts;
        Box::pin(quota.check_new_keys(puts, self.deadline())).await
    }
}

/// Reads, which are authorized when they are made.
impl<'a> Transaction<'a> {
    fn new(scoped: &'a Scoped<'a>, unchecked: plinth_client::Transaction) -> Transaction<'a> {
        if scoped.principal().reads_system_keys() {
            unchecked.read_system_keys();
        }
        Transaction { scoped, unchecked }
    }

    /// Detaches the transaction from the present request.
    pub fn suspend(self) -> Suspended {
        Suspended(self.unchecked)
    }

    /// Returns the version at which the transaction reads, and gets one if it has none yet.
    pub async fn read_version(&self) -> Result<Version, ClientError> {
        self.unchecked.read_version().await
    }

    /// Returns the read version, if the transaction has one. Never waits.
    pub fn known_read_version(&self) -> Option<Version> {
        self.unchecked.known_read_version()
    }

    /// Reads the rows of keys, in their order. Fails unless the caller may read all of them.
    pub async fn get_rows(
        &self,
        keys: &[Key],
        isolation: Isolation,
        value_limit: u32,
    ) -> Result<Vec<Option<Row>>, BodyError> {
        for key in keys {
            if key.is_system() || !self.scoped.principal().is_unrestricted() {
                self.scoped.authorize_read(&KeyRange::single(key))?;
            }
        }
        Ok(self.unchecked.get_rows(keys, isolation, value_limit).await?)
    }

    /// Reads one page of rows. Fails unless the caller may read the whole range.
    pub async fn get_row_range(
        &self,
        range: &KeyRange,
        options: RowOptions,
    ) -> Result<RowPage, BodyError> {
        self.scoped.authorize_read(range)?;
        Ok(self.unchecked.get_row_range(range, options).await?)
    }

    /// Counts the keys of a range, without the transaction's own writes. The commit conflicts with
    /// changes to them.
    pub async fn count(&self, range: &KeyRange) -> Result<u64, BodyError> {
        self.scoped.authorize_read(range)?;
        if range.is_empty() {
            return Ok(0);
        }
        Ok(self.unchecked.count(range, Isolation::Serializable).await?)
    }

    /// Checks that atomic operations would take effect. The verdict is that of a commit, and needs
    /// the same grants.
    pub async fn check_effects(&self, further: &[Mutation]) -> Result<(), BodyError> {
        if !self.scoped.principal().is_unrestricted() {
            let mut writes = Writes::default();
            let mut probes = Probes::default();
            further.iter().for_each(|mutation| writes.add(mutation, None, &mut probes));
            writes.authorize(self.scoped)?;
        }
        Ok(self.unchecked.check_effects(further).await?)
    }

    /// Returns true unless a lease has ended, and conflicts with its end. Anyone who knows the id
    /// may learn this much.
    pub async fn has_lease(&self, id: LeaseId) -> Result<bool, ClientError> {
        Ok(self.unchecked.lease(id).await?.is_some())
    }

    /// Returns the lease, if any, of each of `keys` that the transaction has set or deleted. The
    /// rows that it reads do not show these leases.
    pub fn buffered_leases(&self, keys: &[Key]) -> BTreeMap<Key, Option<LeaseId>> {
        let keys: BTreeSet<&Key> = keys.iter().collect();
        let mut leases = BTreeMap::new();
        let mut note = |key: &Key, lease: Option<LeaseId>| {
            if keys.contains(key) {
                leases.insert(key.clone(), lease);
            }
        };

        self.unchecked.for_each_mutation(|mutation, _| match mutation {
            // A lease row follows the put of its key.
            Mutation::Set { key, value } => match key.of_lease_row() {
                Some(leased) => note(&leased, Lease::id_in(value.as_bytes())),
                None => note(key, None),
            },
            Mutation::Clear { key } => note(key, None),
            Mutation::ClearRange(range) => {
                for key in keys.iter().filter(|key| range.contains(key.as_bytes())) {
                    note(key, None);
                }
            }
            // An atomic operation leaves the lease as it is.
            _ => {}
        });
        leases
    }

    /// Returns the lease that a key has at the read version, whatever the transaction has written.
    /// This adds no conflict, so read the key too.
    pub async fn stored_lease(&self, key: &Key) -> Result<Option<LeaseId>, BodyError> {
        self.scoped.authorize_read(&KeyRange::single(key))?;
        let version = self.unchecked.read_version().await?;
        let keys = std::slice::from_ref(key);
        let rows = self.scoped.database().rows_at(keys, version, 0, self.scoped.deadline()).await?;
        Ok(rows.into_iter().flatten().find_map(|row| row.lease))
    }

    /// Conflicts with the end of an open lease, but not with its renewals.
    pub fn add_lease_conflict(&self, id: LeaseId) -> Result<(), ClientError> {
        self.unchecked.add_removal_conflict(&Lease::record_key(id))
    }

    /// Makes the commit conflict with later writes to a range, which is authorized first.
    pub fn add_read_conflict(&self, range: &KeyRange) -> Result<(), BodyError> {
        self.authorize_conflict(range)?;
        Ok(self.unchecked.add_read_conflict(range)?)
    }

    /// Conflicts with the removal of a key, but not with overwrites.
    pub fn add_removal_conflict(&self, key: &Key) -> Result<(), BodyError> {
        if key.is_system() || !self.scoped.principal().is_unrestricted() {
            self.authorize_conflict(&KeyRange::single(key))?;
        }
        Ok(self.unchecked.add_removal_conflict(key)?)
    }

    /// A conflict shows that a range has changed, which its readers and its writers may know.
    fn authorize_conflict(&self, range: &KeyRange) -> Result<(), Failure> {
        if range.is_empty() {
            return Ok(());
        }
        self.scoped.authorize_read(range).or_else(|_| self.scoped.authorize_write(range))
    }

    /// Delays other writers of `reads`, so that they do not make this transaction conflict. `writes`
    /// are the keys that it may write. The delays are paced unless the caller may write all of `reads`.
    pub async fn reserve(
        &self,
        reads: Vec<KeyRange>,
        writes: Vec<KeyRange>,
    ) -> Result<KeyReservation, BodyError> {
        let principal = self.scoped.principal();
        let may_write = |range: &KeyRange| principal.may(Permission::Write, range).is_ok();
        let is_paced = !reads.iter().all(may_write);
        reads.iter().try_for_each(|range| self.authorize_conflict(range))?;

        let reads = reads.iter().collect::<RangeSet>().into_iter().collect();
        Ok(self.unchecked.reserve(self.scoped.context().scope(), reads, writes, is_paced).await?)
    }

    /// Reads the record of an idempotency id in the caller's namespace, and that in the shared one.
    /// A caller without an owner has only the second.
    pub async fn outcomes(
        &self,
        id: &IdempotencyId,
    ) -> Result<[Option<OutcomeRecord>; 2], ClientError> {
        match self.scoped.principal().owner() {
            Some(owner) => {
                let own = id.owned_by(&owner.identity());
                self.unchecked.outcome_records([&own, id]).await
            }
            None => {
                let [shared] = self.unchecked.outcome_records([id]).await?;
                Ok([None, shared])
            }
        }
    }
}

/// Writes, which are only buffered. The commit checks them.
impl Transaction<'_> {
    /// Sets a key's value.
    pub fn set(&self, key: &Key, value: &Value) -> Result<(), ClientError> {
        self.unchecked.set(key, value)
    }

    /// The transaction must grant the lease, or conflict with its end.
    pub fn set_with_lease(&self, key: &Key, value: &Value, id: LeaseId) -> Result<(), ClientError> {
        self.unchecked.set_with_lease(key, value, id)
    }

    /// Sets a key that gets the commit's versionstamp at `offset`.
    pub fn set_versionstamped_key(
        &self,
        key: &Key,
        offset: usize,
        value: &Value,
    ) -> Result<(), ClientError> {
        self.unchecked.set_versionstamped_key(key, offset, value)
    }

    /// The same with the versionstamp as text, which needs `Feature::TextStamps`.
    pub fn set_versionstamped_text_key(
        &self,
        key: &Key,
        offset: usize,
        value: &Value,
    ) -> Result<(), ClientError> {
        self.unchecked.set_versionstamped_text_key(key, offset, value)
    }

    /// Sets a value that gets the commit's versionstamp at `offset`.
    pub fn set_versionstamped_value(
        &self,
        key: &Key,
        value: &Value,
        offset: usize,
    ) -> Result<(), ClientError> {
        self.unchecked.set_versionstamped_value(key, value, offset)
    }

    /// Applies an atomic operation to a key's value.
    pub fn atomic(&self, key: &Key, op: AtomicOp, operand: &Value) -> Result<(), ClientError> {
        self.unchecked.atomic(key, op, operand)
    }

    /// Deletes a key.
    pub fn clear(&self, key: &Key) -> Result<(), ClientError> {
        self.unchecked.clear(key)
    }

    /// Deletes all keys of a range.
    pub fn clear_range(&self, range: &KeyRange) -> Result<(), ClientError> {
        self.unchecked.clear_range(range)
    }

    /// Creates a lease with this id.
    pub fn grant_lease(&self, id: LeaseId, ttl: Ttl) -> Result<(), ClientError> {
        self.unchecked.grant_lease(id, ttl)
    }

    /// Records an outcome in the caller's namespace. Call [`Transaction::outcomes`] first.
    pub fn set_outcome(&self, id: &IdempotencyId, outcome: &Outcome) -> Result<(), ClientError> {
        match self.scoped.principal().owner() {
            Some(owner) => self.unchecked.set_outcome(&id.owned_by(&owner.identity()), outcome),
            None => self.unchecked.set_outcome(id, outcome),
        }
    }

    /// Saves indexing the writes, for a transaction that reads nothing after them.
    pub fn ignore_own_writes(&self) {
        self.unchecked.ignore_own_writes();
    }

    /// Returns true if the transaction has written no key.
    pub fn is_read_only(&self) -> bool {
        self.unchecked.size() == 0
    }

    /// Returns the place of the commit, unless the transaction has written nothing.
    pub fn versionstamp(&self) -> Option<Versionstamp> {
        self.unchecked.versionstamp()
    }

    /// Checks and commits the writes. The commit has time of its own, since one that is cut short
    /// has an unknown outcome.
    pub async fn commit(&self) -> Result<(), BodyError> {
        let within = self.scoped.deadline();
        self.check_writes(within).await?;
        Ok(self.unchecked.commit_within(within).await?)
    }

    async fn check_writes(&self, within: Duration) -> Result<(), Failure> {
        let principal = self.scoped.principal();
        if principal.is_unrestricted() && principal.quota().is_none() {
            return Ok(());
        }

        let writes = Writes::of(&self.unchecked);
        writes.authorize(self.scoped)?;
        let Writes { has_system_rows, attachments, puts, .. } = writes;
        if has_system_rows && attachments.is_empty() {
            principal.may_somewhere(Permission::Write)?;
        }
        if !attachments.is_empty() {
            Box::pin(self.check_attachments(attachments)).await?;
        }

        // A write gives up its slot before it waits for a measurement, so that other users' writes
        // can begin. A quota admits only its allowance after each measurement.
        if let Some(quota) = principal.quota() {
            let prepaid = self.scoped.earlier.lock().prepaid.take();
            let charges = quota.charge(puts, prepaid, within, || self.scoped.finish_write());
            for charge in Box::pin(charges).await?.iter().flatten() {
                self.unchecked.observe(charge);
            }
        }
        Ok(())
    }

    async fn check_attachments(&self, attachments: Vec<(Key, LeaseId)>) -> Result<(), Failure> {
        let (keys, ids): (Vec<Key>, Vec<LeaseId>) = attachments.into_iter().unzip();
        if authorize_attachments(self.scoped, &ids).await.is_ok() {
            return Ok(());
        }

        // A key may keep the lease that it has, whoever owns that.
        let version = self.unchecked.read_version().await.map_err(failed)?;
        let rows = self.scoped.database().rows_at(&keys, version, 0, self.scoped.deadline()).await;
        let mut new_ids = Vec::new();
        for (id, row) in ids.into_iter().zip(rows.map_err(failed)?) {
            if row.and_then(|row| row.lease) != Some(id) {
                new_ids.push(id);
            }
        }
        authorize_attachments(self.scoped, &new_ids).await
    }
}

/// The effects of a transaction's mutations.
#[derive(Default)]
struct Writes {
    /// The users' keys that may change.
    ranges: Vec<KeyRange>,
    /// The keys whose values the atomic operations could find out.
    probed: Vec<Key>,
    /// True if a lease or an idempotency record is written.
    has_system_rows: bool,
    /// The keys that are written with a lease.
    attachments: Vec<(Key, LeaseId)>,
    /// The rows that are stored, including the system's.
    puts: Vec<Put>,
    /// The value of the last put of a user's key.
    last_value: Value,
}

impl Writes {
    fn of(transaction: &plinth_client::Transaction) -> Writes {
        let mut writes = Writes::default();
        // Additions count together only within one request, whose check of effects has seen them.
        transaction.for_each_mutation(|mutation, stamp_offset| {
            writes.add(mutation, stamp_offset, &mut Probes::default());
        });
        writes
    }

    fn authorize(&self, scoped: &Scoped<'_>) -> Result<(), Failure> {
        self.probed.iter().try_for_each(|key| scoped.authorize_read(&KeyRange::single(key)))?;
        scoped.authorize_writes(self.ranges.iter().filter(|range| !range.is_empty()).cloned())
    }

    fn add(&mut self, mutation: &Mutation, stamp_offset: Option<usize>, probes: &mut Probes) {
        if let Mutation::Atomic { key, op, operand } = mutation
            && !key.is_system()
            && probes.reveals(key, *op, operand)
        {
            self.probed.push(key.clone());
        }

        let (key, stored) = match mutation {
            Mutation::ClearRange(range) => return self.ranges.push(range.clone()),
            Mutation::Clear { key }
            | Mutation::Atomic { key, op: AtomicOp::CompareAndClear, .. } => (key, None),
            Mutation::Set { key, value } if stamp_offset.is_some() => {
                (key, Some((value, PutKind::Create)))
            }
            Mutation::Atomic { key, op: AtomicOp::AppendIfFits, operand } => {
                (key, Some((operand, PutKind::Append)))
            }
            // The result of any other atomic operation is no longer than the longer of its inputs.
            Mutation::Set { key, value } | Mutation::Atomic { key, operand: value, .. } => {
                (key, Some((value, PutKind::Replace)))
            }
            // No transaction buffers the mutations of restores and storages. No grant covers this.
            _ => return self.ranges.push(KeyRange::all()),
        };

        match stamp_offset {
            _ if key.is_system() => self.has_system_rows = true,
            // The stamp may be any bytes, so only the part before it is known.
            Some(offset) => self.ranges.push(KeyRange::of_prefix(&Key(key.0.slice(..offset)))),
            None => self.ranges.push(KeyRange::single(key)),
        }

        let Some((value, kind)) = stored else { return };
        if let Some(leased) = key.of_lease_row()
            && let Some(id) = Lease::id_in(value.as_bytes())
        {
            // The lease row follows the put of its key.
            if let Some(put) = self.puts.iter_mut().rfind(|put| put.key == leased) {
                let is_lock = is_lock_key(&leased, &self.last_value, id);
                put.tenure = if is_lock { Tenure::Lock } else { Tenure::Leased };
            }
            self.attachments.push((leased, id));
        } else {
            if !key.is_system() {
                self.last_value = value.clone();
            }
            let value_bytes = value.0.len();
            self.puts.push(Put { key: key.clone(), value_bytes, kind, tenure: Tenure::Lasting });
        }
    }
}
