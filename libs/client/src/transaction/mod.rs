//! A transaction: reads at one version, writes kept here until the commit, and what conflicts.

mod contention;
mod counters;
mod dry_run;
mod effects;
pub(crate) mod idempotency;
mod leases;
mod members;
mod outcomes;
mod overlay;
pub(crate) mod range_progress;
mod reads;
mod rounds;
pub(crate) mod run;
pub(crate) mod selector;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::commit_proxy::{Committed, GROUP_MEMBERS, StampPart, StampPlace};
use plinth_api::leases::Ttl;
use plinth_api::{ErrorCode, Problem};
use plinth_types::{
    AtomicOp, KEY_LIMIT, Key, KeyRange, LARGE_VALUE_LIMIT, Mutation, RangeSet, TRANSACTION_APPENDS,
    TRANSACTION_LIMIT, TRANSACTION_PARTS, VALUE_LIMIT, Value, Version, Versionstamp,
};

use self::dry_run::{Content, checked_key};
use self::overlay::Overlay;
use crate::attempts::Deadline;
use crate::commits::Commit;
use crate::commits::doubt::CommitObserver;
use crate::database::Database;
use crate::error::ClientError;

pub use contention::KeyReservation;
pub use leases::{ENDED_LEASE_WAIT, LEASED_KEY_LIMIT};
pub use members::Updated;

/// A transaction. A clone is the same transaction; its reads may be made at the same time.
#[derive(Clone)]
pub struct Transaction {
    database: Database,
    deadline: Deadline,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    read_version: Option<Version>,
    /// Whether that version was not asked for.
    is_cached: bool,
    overlay: Overlay,
    /// What it conflicts with, however often it was read.
    reads: RangeSet,
    /// Bytes of the keys that bound it, about.
    read_bytes: usize,
    writes: RangeSet,
    mutations: Vec<Mutation>,
    stamps: Vec<StampPlace>,
    /// The versionstamped keys, with zeros in place of the versionstamp, and its offset.
    stamped_keys: BTreeSet<(Key, usize)>,
    /// The keys that dry runs have read, as they are at the read version.
    stored: BTreeMap<Key, Content>,
    bytes: usize,
    appends: usize,
    is_marked: bool,
    /// What an idempotency id stands for has been read.
    has_looked_up: bool,
    /// The expiries of what such ids stood for.
    expiries: Vec<Key>,
    /// The shortest TTL of the leases that it grants or renews.
    least_ttl: Option<Ttl>,
    reads_system: bool,
    ignores_own: bool,
    /// What a transaction sees of its own writes where it ignores them.
    nothing: Overlay,
    observers: Vec<Arc<dyn CommitObserver>>,
    committed: Option<Committed>,
    ended: bool,
}

impl Transaction {
    pub(crate) fn new(database: Database, deadline: Deadline) -> Transaction {
        Transaction { database, deadline, state: Arc::default() }
    }

    fn state<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        act(&mut self.state.lock())
    }

    /// Lets it read the system's keys, from `\xff` on.
    pub fn read_system_keys(&self) {
        self.state(|state| state.reads_system = true);
    }

    /// From now on it reads what others have committed, and nothing of what it has written itself.
    pub fn ignore_own_writes(&self) {
        self.state(|state| state.ignores_own = true);
    }

    /// Reads at this version, and not at one asked for at the first read.
    pub fn set_read_version(&self, version: Version) {
        self.state(|state| state.read_version = Some(version));
    }

    pub(crate) fn use_cached(&self, version: Version) {
        self.state(|state| (state.read_version, state.is_cached) = (Some(version), true));
    }

    /// The version that it reads at, asked for when it is first needed.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] at the deadline, as with every other read.
    pub async fn read_version(&self) -> Result<Version, ClientError> {
        if let Some(version) = self.state(|state| state.may_go_on().map(|()| state.read_version))? {
            return Ok(version);
        }
        let version = self.database.versions().latest(self.deadline).await?;
        // Of several reads that began together, one decides.
        Ok(self.state(|state| *state.read_version.get_or_insert(version)))
    }

    /// Gives a key a value.
    ///
    /// # Errors
    /// [`ClientError::SystemKey`], [`ClientError::Limit`], as with every other write.
    pub fn set(&self, key: &Key, value: &Value) -> Result<(), ClientError> {
        self.state(|state| {
            state.may_write(key, value, LARGE_VALUE_LIMIT)?;
            if !state.ignores_own {
                state.overlay.set(key, Some(value.clone()));
            }
            state.mutate(Mutation::Set { key: key.clone(), value: value.clone() })
        })
    }

    /// Takes a key its value.
    ///
    /// # Errors
    /// As [`Transaction::set`].
    pub fn clear(&self, key: &Key) -> Result<(), ClientError> {
        self.state(|state| {
            state.may_write(key, &Value::default(), VALUE_LIMIT)?;
            if !state.ignores_own {
                state.overlay.set(key, None);
            }
            state.mutate(Mutation::Clear { key: key.clone() })
        })
    }

    /// Takes every key of a range its value.
    ///
    /// # Errors
    /// As [`Transaction::set`]; [`ClientError::InvertedRange`].
    pub fn clear_range(&self, range: &KeyRange) -> Result<(), ClientError> {
        self.state(|state| {
            state.may_go_on()?;
            state.may_change(range)?;
            if range.is_empty() {
                return Ok(());
            }
            state.overlay.clear_range(range);
            state.mutate(Mutation::ClearRange(range.clone()))
        })
    }

    /// Applies an operation to the value that a key has at the commit.
    ///
    /// The commit is refused if an append does not fit, or if an operation on counters finds another value.
    /// An append conflicts like a read of its key. The other operations normally do not.
    /// [`AtomicOp::Add`], [`AtomicOp::Min`] and the like work on any bytes, and are unsigned: for numbers, use
    /// [`AtomicOp::CounterAdd`], [`AtomicOp::CounterMin`] and the like with [`Value::from_counter`].
    ///
    /// # Errors
    /// As [`Transaction::set`].
    pub fn atomic(&self, key: &Key, op: AtomicOp, operand: &Value) -> Result<(), ClientError> {
        self.state(|state| {
            let most = if op == AtomicOp::AppendIfFits { VALUE_LIMIT } else { LARGE_VALUE_LIMIT };
            state.may_write(key, operand, most)?;
            state.overlay.atomic(key, op, operand);
            let (key, operand) = (key.clone(), operand.clone());
            state.mutate(Mutation::Atomic { key, op, operand })
        })
    }

    /// Gives a key a value; ten bytes of the key, from `offset` on, become the versionstamp.
    ///
    /// # Errors
    /// As [`Transaction::set`]; [`ClientError::StampPlace`]. [`ClientError::Refused`] if the transaction has set the same
    /// key before: it has only one versionstamp, so the first value would be lost.
    pub fn set_versionstamped_key(
        &self,
        key: &Key,
        offset: usize,
        value: &Value,
    ) -> Result<(), ClientError> {
        self.set_stamped_key(StampPart::Key, key, offset, value)
    }

    /// As [`Transaction::set_versionstamped_key`], but the versionstamp replaces 20 bytes, as
    /// hexadecimal digits. The cluster must be at format level 28.
    ///
    /// # Errors
    /// As [`Transaction::set_versionstamped_key`].
    pub fn set_versionstamped_text_key(
        &self,
        key: &Key,
        offset: usize,
        value: &Value,
    ) -> Result<(), ClientError> {
        self.set_stamped_key(StampPart::TextKey, key, offset, value)
    }

    fn set_stamped_key(
        &self,
        part: StampPart,
        key: &Key,
        offset: usize,
        value: &Value,
    ) -> Result<(), ClientError> {
        self.state(|state| {
            state.may_write(key, value, LARGE_VALUE_LIMIT)?;
            let place = state.stamp_place(part, key.as_bytes(), offset)?;
            let with = |byte: u8| {
                let mut key = key.as_bytes().to_vec();
                key.iter_mut().skip(offset).take(part.width()).for_each(|b| *b = byte);
                Key::from(key)
            };
            if !state.stamped_keys.insert((with(0), offset)) {
                return Err(same_stamped_key());
            }

            state.overlay.stamped_key(&KeyRange::new(with(0), with(0xff).successor()));
            state.stamps.push(place);
            state.mutate(Mutation::Set { key: key.clone(), value: value.clone() })
        })
    }

    /// Gives a key a value of which ten bytes, from `offset` on, become the versionstamp.
    ///
    /// # Errors
    /// As [`Transaction::set`]; [`ClientError::StampPlace`].
    pub fn set_versionstamped_value(
        &self,
        key: &Key,
        value: &Value,
        offset: usize,
    ) -> Result<(), ClientError> {
        self.state(|state| {
            state.may_write(key, value, LARGE_VALUE_LIMIT)?;
            let place = state.stamp_place(StampPart::Value, value.as_bytes(), offset)?;
            state.overlay.stamped_value(key);
            state.stamps.push(place);
            state.mutate(Mutation::Set { key: key.clone(), value: value.clone() })
        })
    }

    /// Lets the transaction conflict with writes to a range, as if it had been read.
    ///
    /// # Errors
    /// [`ClientError::InvertedRange`].
    pub fn add_read_conflict(&self, range: &KeyRange) -> Result<(), ClientError> {
        self.state(|state| state.conflict(range, |state| &mut state.reads))
    }

    /// Lets others that have read a range conflict with the transaction, as if it were written.
    ///
    /// # Errors
    /// [`ClientError::InvertedRange`].
    pub fn add_write_conflict(&self, range: &KeyRange) -> Result<(), ClientError> {
        self.state(|state| state.conflict(range, |state| &mut state.writes))
    }

    /// Adds an observer of the commit.
    pub fn observe<T: CommitObserver + 'static>(&self, observer: &Arc<T>) {
        let observer: Arc<dyn CommitObserver> = Arc::<T>::clone(observer);
        self.state(|state| state.observers.push(observer));
    }

    /// Commits. A transaction that changes nothing and adds no write conflict is committed without
    /// asking anyone: all that it read was so at its read version.
    ///
    /// # Errors
    /// [`ClientError::Conflict`] where what it read was written since, [`ClientError::TooOld`];
    /// [`ClientError::CommitUnknownResult`] where its fate is not known at the deadline, and
    /// [`ClientError::CommitInDoubt`] where [`Transaction::outcome`] can tell it by now. [`ClientError::Refused`] if an
    /// [atomic operation](Transaction::atomic) would not take effect.
    pub async fn commit(&self) -> Result<(), ClientError> {
        self.commit_by(self.deadline, 1).await
    }

    /// The same, with so much time from now on.
    ///
    /// # Errors
    /// As [`Transaction::commit`].
    pub async fn commit_within(&self, within: Duration) -> Result<(), ClientError> {
        self.commit_by(Deadline::after(within), 1).await
    }

    /// Commits all writes or none, but gives each its own version. The versions are consecutive, and
    /// [`Transaction::versionstamp`] has the last. The writes must be at most 128 calls of [`Transaction::set`].
    ///
    /// # Errors
    /// As [`Transaction::commit`]; [`ClientError::Refused`] for other writes.
    pub async fn commit_as_group(&self, within: Duration) -> Result<(), ClientError> {
        let members = self.state(|state| state.mutations.len());
        limit_number("members of the group", members, GROUP_MEMBERS.into())?;
        self.commit_by(Deadline::after(within), members as u16).await
    }

    async fn commit_by(&self, deadline: Deadline, members: u16) -> Result<(), ClientError> {
        let mut commit = self.end(members)?;
        if commit.mutations.is_empty() && commit.writes.is_empty() {
            return Ok(());
        }
        if commit.mutations.iter().any(|mutation| checked_key(mutation).is_some()) {
            Box::pin(self.ensure_effects(&mut commit, deadline)).await?;
        }

        let committed = self.database.commit_or_join(commit, deadline).await?;
        self.state(|state| state.committed = Some(committed));
        Ok(())
    }

    /// Ends the transaction, and returns its commit.
    fn end(&self, members: u16) -> Result<Commit, ClientError> {
        self.state(|state| {
            state.may_go_on()?;
            state.ended = true;
            state.limit()?;
            let is_blind = state.reads.is_empty();
            Ok(Commit {
                read_version: state.read_version.filter(|_| !is_blind),
                reads: std::mem::take(&mut state.reads).into_iter().collect(),
                writes: std::mem::take(&mut state.writes).into_iter().collect(),
                mutations: std::mem::take(&mut state.mutations),
                stamps: std::mem::take(&mut state.stamps),
                is_marked: state.is_marked,
                begins: state.is_cached,
                obeys_fences: self.database.obeys_fences,
                members,
                is_divisible: is_blind,
                observers: std::mem::take(&mut state.observers),
            })
        })
    }

    /// The version that it reads at, where it has one yet.
    #[must_use]
    pub fn known_read_version(&self) -> Option<Version> {
        self.state(|state| state.read_version)
    }

    /// Where it was committed; none before that, and none where it changed nothing.
    #[must_use]
    pub fn versionstamp(&self) -> Option<Versionstamp> {
        self.state(|state| state.committed.map(|committed| committed.versionstamp()))
    }

    /// Calls `visit` with each buffered mutation in order, including those of the system's rows for
    /// leases and idempotency ids. The second argument is the offset of the versionstamp in the
    /// mutation's key, if the commit completes that key. `visit` must not use the transaction.
    pub fn for_each_mutation(&self, mut visit: impl FnMut(&Mutation, Option<usize>)) {
        self.state(|state| {
            let mut stamps = state.stamps.iter().filter(|stamp| stamp.part.is_key()).peekable();
            for (index, mutation) in state.mutations.iter().enumerate() {
                let stamp = stamps.next_if(|stamp| stamp.mutation as usize == index);
                visit(mutation, stamp.map(|stamp| stamp.offset as usize));
            }
        });
    }

    /// Bytes of keys and values written so far.
    #[must_use]
    pub fn size(&self) -> usize {
        self.state(|state| state.bytes)
    }
}

impl State {
    /// Its own writes, as far as its reads see them.
    fn own(&self) -> &Overlay {
        if self.ignores_own { &self.nothing } else { &self.overlay }
    }

    fn may_go_on(&self) -> Result<(), ClientError> {
        if self.ended { Err(ClientError::Ended) } else { Ok(()) }
    }

    /// Notes what was read. A read that the commit has overtaken has no part in it, so it must not be told
    /// of: nothing would conflict with it.
    fn has_read(&mut self, ranges: impl IntoIterator<Item = KeyRange>) -> Result<(), ClientError> {
        self.may_go_on()?;
        for range in ranges {
            if !self.reads.covers(&range) {
                self.read_bytes += bytes_of(&range);
                self.reads.insert(&range);
            }
        }
        limit(
            "the keys that bound what the transaction has read",
            self.read_bytes,
            TRANSACTION_LIMIT,
        )
    }

    fn may_read(&self, range: &KeyRange) -> Result<(), ClientError> {
        if self.reads_system || KeyRange::user_keys().covers(range) {
            Ok(())
        } else {
            Err(ClientError::SystemKey)
        }
    }

    fn may_change(&self, range: &KeyRange) -> Result<(), ClientError> {
        if range.to.as_ref().is_some_and(|to| *to < range.from) {
            return Err(ClientError::InvertedRange);
        }
        limit("the key", range.from.0.len(), KEY_LIMIT)?;
        if KeyRange::user_keys().covers(range) { Ok(()) } else { Err(ClientError::SystemKey) }
    }

    fn may_write(&self, key: &Key, value: &Value, value_limit: usize) -> Result<(), ClientError> {
        self.may_go_on()?;
        limit("the key", key.0.len(), KEY_LIMIT)?;
        if key.is_system() {
            return Err(ClientError::SystemKey);
        }
        limit("the value", value.0.len(), value_limit)
    }

    fn mutate(&mut self, mutation: Mutation) -> Result<(), ClientError> {
        self.bytes += mutation.size();
        self.appends += usize::from(mutation.is_append());
        self.mutations.push(mutation);
        self.limit()
    }

    /// Checks how large the commit will be, and how many parts it will have.
    fn limit(&self) -> Result<(), ClientError> {
        limit("the transaction", self.bytes, TRANSACTION_LIMIT)?;
        let parts = self.mutations.len() + self.reads.len() + self.writes.len();
        let what = "mutations and conflict ranges of the transaction";
        limit_number(what, parts, TRANSACTION_PARTS)?;
        let what = "append_if_fits operations of the transaction";
        limit_number(what, self.appends, TRANSACTION_APPENDS)
    }

    /// The ten bytes from `offset` on of the key or value of the next mutation.
    fn stamp_place(
        &self,
        part: StampPart,
        bytes: &[u8],
        offset: usize,
    ) -> Result<StampPlace, ClientError> {
        let fits = offset.checked_add(part.width()).is_some_and(|end| end <= bytes.len());
        match (u32::try_from(self.mutations.len()), u32::try_from(offset)) {
            (Ok(mutation), Ok(offset)) if fits => Ok(StampPlace { mutation, part, offset }),
            _ => Err(ClientError::StampPlace),
        }
    }

    fn conflict(
        &mut self,
        range: &KeyRange,
        list: impl FnOnce(&mut State) -> &mut RangeSet,
    ) -> Result<(), ClientError> {
        self.may_go_on()?;
        if range.to.as_ref().is_some_and(|to| *to < range.from) {
            return Err(ClientError::InvertedRange);
        }
        if !range.is_empty() {
            self.bytes += bytes_of(range);
            list(self).insert(range);
        }
        self.limit()
    }
}

fn same_stamped_key() -> ClientError {
    let detail = "the transaction sets the same versionstamped key twice, and has only one versionstamp: follow the ten \
                  bytes at `offset` with a number that differs in each key";
    ClientError::Refused(Box::new(Problem::new(ErrorCode::InvalidRequest, detail)))
}

/// Bytes of the keys that bound a range.
fn bytes_of(range: &KeyRange) -> usize {
    range.from.0.len() + range.to.as_ref().map_or(0, |to| to.0.len())
}

fn limit_number(what: &'static str, actual: usize, limit: usize) -> Result<(), ClientError> {
    if actual > limit { Err(ClientError::TooMany { what, actual, limit }) } else { Ok(()) }
}

fn limit(what: &'static str, actual: usize, limit: usize) -> Result<(), ClientError> {
    if actual > limit { Err(ClientError::Limit { what, actual, limit }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_read_again_costs_nothing_and_what_is_read_in_all_is_bounded() {
        let mut state = State::default();
        let long = |first: u8| Key::from([&[first][..], &[b'k'; KEY_LIMIT - 1]].concat());
        let range = KeyRange::new(long(1), long(2));
        for _ in 0..10_000 {
            state.has_read([range.clone()]).expect("the same keys");
        }
        assert_eq!((state.reads.len(), state.read_bytes), (1, 2 * KEY_LIMIT));
        let keys = (0..1_000_u16).map(|number| {
            KeyRange::single(&Key::from([&number.to_be_bytes()[..], &[b'k'; 9_000]].concat()))
        });
        let read = state.has_read(keys);
        assert!(matches!(read, Err(ClientError::Limit { .. })), "{read:?}");
    }
}
