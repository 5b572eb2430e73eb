//! Transactions as they may enter a batch, and what a batch becomes for resolvers and logs.

use std::collections::BTreeSet;

use plinth_api::commit_proxy::{
    CommitRequest, GROUP_MEMBERS, GroupCommitRequest, StampPart, StampPlace,
};
use plinth_api::resolver::Footprint;
use plinth_api::{ErrorCode, Problem};
use plinth_types::{
    BACKUP_KEYS, CommitAttempt, ETCD_KEYS, HOLD_KEYS, IDEMPOTENCY_KEYS, KEY_LIMIT, Key, KeyRange,
    LARGE_VALUE_LIMIT, LEASE_KEYS, Mutation, TRANSACTION_APPENDS, TRANSACTION_LIMIT,
    TRANSACTION_PARTS, VALUE_LIMIT, Value, Version, Versionstamp,
};

/// A commit request that is within all limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The version it read at; there whenever it reads.
    pub read_version: Option<Version>,
    /// What it read.
    pub reads: Vec<KeyRange>,
    /// What conflicts with it: what was declared, and what its mutations change.
    pub writes: Vec<KeyRange>,
    /// What it does.
    pub mutations: Vec<Mutation>,
    /// Where its versionstamp goes.
    pub stamps: Vec<StampPlace>,
    /// Whether it is the system transaction.
    pub system: bool,
    /// Whether it begins with this commit.
    pub begins: bool,
    /// Whether its last mutation is an attempt's key.
    pub has_attempt: bool,
    /// The number of consecutive versions that it takes: 1, unless it is a group. Each mutation of a user's key begins
    /// a member, which has the next version.
    pub members: u16,
    /// Whether it is a group that is refused instead of delayed.
    pub is_divisible: bool,
    /// Bytes that it costs to keep and to send, about.
    pub bytes: usize,
}

/// What a mutation or range costs beside its keys and value, in bytes: many small ones must not
/// make a batch that nobody takes.
const PART_OVERHEAD: usize = 64;
/// What an append costs beside that. Each may leave the largest value there is, which every replica keeps
/// in memory for a while: a batch holds about as many as one transaction may have.
const APPEND_OVERHEAD: usize = 1_000;
/// A storage spends about as long on finding a key as on writing this many bytes.
const MUTATION_WORK: usize = 256;
/// What services add to a user's transaction: markers and outcomes, read and written.
const OWN_PARTS: usize = 8;
/// Commits of up to this much work have their own queue, so that they do not wait behind an import.
const SMALL_WORK: u64 = 4 << 10;
/// A gateway renews about 512 leases at a time, with three mutations each.
const RENEWAL_MUTATIONS: usize = 2_000;

/// What is wrong with a commit request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// It reads without saying at which version.
    #[error("it has reads, so it needs a read_version")]
    NoReadVersion,
    /// A group's mutations do not match its number of members.
    #[error(
        "a group must have 1 to {GROUP_MEMBERS} members, each of which sets or clears one user's key"
    )]
    Members,
    /// A range that no key can be in.
    #[error("{field} has a range whose end is not above its start")]
    EmptyRange {
        /// The field.
        field: String,
    },
    /// A key of the system, in a transaction that is not the system's.
    #[error("{field} changes keys from \\xff on, which belong to the system")]
    SystemKey {
        /// The field.
        field: String,
    },
    /// There is no room for a versionstamp where one is asked for.
    #[error("{field} must name ten bytes of the key or value of a set")]
    Stamp {
        /// The field.
        field: String,
    },
    /// A mutation would give a row a header that no commit could have left.
    #[error("{field} {reason}")]
    Header {
        /// The field.
        field: String,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// Something is too large.
    #[error("{field} has {actual} bytes, and may have {limit}")]
    Limit {
        /// The field.
        field: String,
        /// Its size, in bytes.
        actual: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// It has too many mutations and conflict ranges.
    #[error("the transaction has {actual} mutations and conflict ranges, and may have {limit}")]
    Parts {
        /// How many.
        actual: usize,
        /// The limit.
        limit: usize,
    },
    /// It appends to too many values.
    #[error(
        "the transaction has {actual} append_if_fits operations, and may have {limit}: use several \
         transactions"
    )]
    Appends {
        /// How many.
        actual: usize,
        /// The limit.
        limit: usize,
    },
}

impl From<TransactionError> for Problem {
    fn from(error: TransactionError) -> Problem {
        let detail = error.to_string();
        match error {
            TransactionError::NoReadVersion => {
                Problem::new(ErrorCode::InvalidRequest, detail).with("field", "read_version")
            }
            TransactionError::Members => {
                Problem::new(ErrorCode::InvalidRequest, detail).with("field", "members")
            }
            TransactionError::EmptyRange { field }
            | TransactionError::Stamp { field }
            | TransactionError::Header { field, .. } => {
                Problem::new(ErrorCode::InvalidRequest, detail).with("field", field)
            }
            TransactionError::SystemKey { field } => {
                Problem::new(ErrorCode::SystemKey, detail).with("field", field)
            }
            TransactionError::Limit { field, actual, limit } => {
                Problem::new(ErrorCode::LimitExceeded, detail)
                    .with("field", field)
                    .with("actual_bytes", actual)
                    .with("limit_bytes", limit)
            }
            TransactionError::Parts { actual, limit }
            | TransactionError::Appends { actual, limit } => {
                Problem::new(ErrorCode::LimitExceeded, detail)
                    .with("field", "the transaction")
                    .with("actual", actual)
                    .with("limit", limit)
            }
        }
    }
}

impl Transaction {
    /// Checks a request. The system transaction is exempt from the limits of size and may change
    /// the system's keys.
    ///
    /// # Errors
    /// The first thing that is wrong, by field.
    pub fn validate(request: CommitRequest) -> Result<Transaction, TransactionError> {
        let CommitRequest { read_version, reads, mut writes, mutations, stamps, system, .. } =
            request;
        let (begins, has_attempt) = (request.begins && !system, request.has_attempt);
        let stamped_keys = check_stamps(&stamps, &mutations)?;
        if !reads.is_empty() && read_version.is_none() {
            return Err(TransactionError::NoReadVersion);
        }
        let parts = reads.len() + writes.len() + mutations.len();
        // What services add of their own is not the user's to answer for.
        let own = KeyRange::is_kept_by_services;
        if !system {
            let most = TRANSACTION_PARTS + OWN_PARTS;
            if parts > most {
                return Err(TransactionError::Parts { actual: parts, limit: TRANSACTION_PARTS });
            }
        }
        let appends = mutations.iter().filter(|mutation| mutation.is_append()).count();
        if !system && appends > TRANSACTION_APPENDS {
            return Err(TransactionError::Appends { actual: appends, limit: TRANSACTION_APPENDS });
        }
        let mut bytes = check_ranges("reads", &reads)? + check_ranges("writes", &writes)?;
        let mut users = bytes;
        for range in reads.iter().chain(&writes).filter(|range| own(range)) {
            users -= range_size(range);
        }
        for (index, mutation) in mutations.iter().enumerate() {
            bytes += mutation.size();
            let field = || format!("mutations[{index}]");
            let range = mutation.range();
            if range.is_empty() {
                return Err(TransactionError::EmptyRange { field: field() });
            }
            if let Some(reason) = header_fault(mutation) {
                return Err(TransactionError::Header { field: field(), reason });
            }
            if !own(&range) {
                users += mutation.size();
            }
            if !system {
                check_user_mutation(mutation, &range, &field)?;
            }
            // A key that a versionstamp is still to be written in is known with the version.
            if !stamped_keys.contains(&index) {
                writes.push(range);
            }
        }
        if !system {
            limit(users, TRANSACTION_LIMIT, &|| "the transaction".to_owned())?;
        }
        bytes += parts * PART_OVERHEAD + appends * APPEND_OVERHEAD;
        Ok(Transaction {
            read_version,
            reads,
            writes,
            mutations,
            stamps,
            system,
            begins,
            has_attempt,
            members: 1,
            is_divisible: false,
            bytes,
        })
    }

    /// Checks the request of a group.
    ///
    /// # Errors
    /// As [`Transaction::validate`]; [`TransactionError::Members`].
    pub fn validate_group(request: GroupCommitRequest) -> Result<Transaction, TransactionError> {
        let GroupCommitRequest { commit, members, is_divisible } = request;
        let own = commit.mutations.len().saturating_sub(usize::from(commit.has_attempt));
        let mutations = &commit.mutations[..own];
        let leases = KeyRange::lease_keys();
        let is_allowed = |mutation: &Mutation| match mutation {
            Mutation::Set { key, .. } => !key.is_system() || leases.contains(key.as_bytes()),
            _ => begins_member(mutation),
        };

        // Every member changes a key, so the group's last version is also its last change.
        let is_valid = (1..=GROUP_MEMBERS).contains(&members)
            && !commit.system
            && mutations.first().is_some_and(begins_member)
            && mutations.iter().all(is_allowed)
            && mutations.iter().filter(|mutation| begins_member(mutation)).count()
                == usize::from(members);
        if !is_valid {
            return Err(TransactionError::Members);
        }
        Ok(Transaction { members, is_divisible, ..Transaction::validate(commit)? })
    }

    /// What the transaction costs a storage, in bytes. It does not change when versionstamps are filled in.
    #[must_use]
    pub fn work(&self) -> u64 {
        (self.bytes + self.mutations.len() * MUTATION_WORK) as u64
    }

    pub(crate) fn is_small(&self) -> bool {
        self.work() <= SMALL_WORK
    }

    /// Returns true if the transaction only starts the TTLs of leases. Such a commit must not wait behind large ones.
    pub(crate) fn is_batch_of_renewals(&self) -> bool {
        let own = self.mutations.len().saturating_sub(usize::from(self.has_attempt));
        let leases = KeyRange::lease_keys();
        own <= RENEWAL_MUTATIONS
            && self.stamps.iter().any(|stamp| stamp.part == StampPart::Key)
            && self.mutations[..own].iter().all(|mutation| leases.covers(&mutation.range()))
    }

    /// Whether it writes users' data, rather than only delete some. The system's own does not count, nor
    /// what services add to a transaction.
    #[must_use]
    pub fn adds_data(&self) -> bool {
        let adds = |mutation: &Mutation| match mutation {
            Mutation::Set { key, .. }
            | Mutation::Atomic { key, .. }
            | Mutation::SetLeased { key, .. }
            | Mutation::RestoreRow { key, .. }
            | Mutation::Restore { key, .. } => !is_kept_by_services(key.as_bytes()),
            Mutation::Clear { .. } | Mutation::ClearLeased { .. } | Mutation::ClearRange(_) => {
                false
            }
        };
        !self.system && self.mutations.iter().any(adds)
    }

    /// Writes its versionstamp where it is asked for, and counts the keys that this makes among
    /// what it changes. Once, when it has its place in the order of commits.
    pub fn stamp(&mut self, stamp: Versionstamp) {
        for StampPlace { mutation, part, offset } in std::mem::take(&mut self.stamps) {
            let Some((key, value)) = set_at(&mut self.mutations, mutation) else { continue };
            if part.is_key() {
                *key = Key::from(part.fill(key.as_bytes(), offset as usize, stamp));
                self.writes.push(KeyRange::single(key));
            } else {
                *value = Value::from(part.fill(value.as_bytes(), offset as usize, stamp));
            }
        }
    }

    /// Takes the attempt's key from what it writes: the row of its batch has the attempt.
    pub fn take_attempt(&mut self) -> Option<CommitAttempt> {
        let last = self.mutations.last().filter(|_| self.has_attempt)?;
        let Mutation::Set { key, .. } = last else { return None };
        let attempt = CommitAttempt::of_key(key)?;
        self.mutations.pop();
        Some(attempt)
    }

    /// The part that a resolver of these keys judges.
    #[must_use]
    pub fn footprint(&self, keys: &KeyRange) -> Footprint {
        let clip = |ranges: &[KeyRange]| -> Vec<KeyRange> {
            ranges.iter().filter_map(|range| range.intersection(keys)).collect()
        };
        Footprint {
            read_version: self.read_version,
            reads: clip(&self.reads),
            writes: clip(&self.writes),
        }
    }
}

/// Returns true for the first mutation of a group's member. Any others set the rows that attach its key to a lease.
pub(crate) fn begins_member(mutation: &Mutation) -> bool {
    match mutation {
        Mutation::Set { key, .. } | Mutation::SetLeased { key, .. } | Mutation::Clear { key } => {
            !key.is_system()
        }
        _ => false,
    }
}

/// Whether a key, or what is fixed of it, is among those that services keep for users.
fn is_kept_by_services(key: &[u8]) -> bool {
    [IDEMPOTENCY_KEYS, LEASE_KEYS, BACKUP_KEYS, ETCD_KEYS, HOLD_KEYS]
        .iter()
        .any(|prefix| key.starts_with(prefix))
}

/// The key and value of a set.
fn set_at(mutations: &mut [Mutation], index: u32) -> Option<(&mut Key, &mut Value)> {
    match mutations.get_mut(usize::try_from(index).ok()?)? {
        Mutation::Set { key, value } => Some((key, value)),
        _ => None,
    }
}

/// Every place must be there. Answers which mutations have one in their key.
fn check_stamps(
    stamps: &[StampPlace],
    mutations: &[Mutation],
) -> Result<BTreeSet<usize>, TransactionError> {
    let mut keys = BTreeSet::new();
    for (number, StampPlace { mutation, part, offset }) in stamps.iter().enumerate() {
        let wrong = || TransactionError::Stamp { field: format!("stamps[{number}]") };
        let index = usize::try_from(*mutation).map_err(|_| wrong())?;
        let Some(Mutation::Set { key, value }) = mutations.get(index) else {
            return Err(wrong());
        };
        let length = if part.is_key() { key.0.len() } else { value.0.len() };
        if (*offset as usize).saturating_add(part.width()) > length {
            return Err(wrong());
        }
        if part.is_key() {
            // No versionstamp may move a key from one keyspace to another.
            let fixed = key.as_bytes().get(..usize::try_from(*offset).unwrap_or(usize::MAX));
            let moves = key.is_system() && !fixed.is_some_and(is_kept_by_services);
            if moves || !keys.insert(index) {
                return Err(wrong());
            }
        }
    }
    Ok(keys)
}

fn check_ranges(field: &str, ranges: &[KeyRange]) -> Result<usize, TransactionError> {
    ranges.iter().enumerate().try_fold(0, |bytes, (index, range)| {
        if range.is_empty() {
            return Err(TransactionError::EmptyRange { field: format!("{field}[{index}]") });
        }
        Ok(bytes + range_size(range))
    })
}

fn range_size(range: &KeyRange) -> usize {
    range.from.0.len() + range.to.as_ref().map_or(0, |to| to.0.len())
}

fn check_user_mutation(
    mutation: &Mutation,
    range: &KeyRange,
    field: &dyn Fn() -> String,
) -> Result<(), TransactionError> {
    // What services keep for users is written along with users' transactions. The gateway checks that
    // no user names such a key directly.
    if !KeyRange::user_keys().covers(range) && !range.is_kept_by_services() {
        return Err(TransactionError::SystemKey { field: field() });
    }
    // The end of a range is a boundary, which may be just above the longest key.
    limit(range.from.0.len(), KEY_LIMIT, &|| format!("{}'s key", field()))?;
    let most = if mutation.is_append() { VALUE_LIMIT } else { LARGE_VALUE_LIMIT };
    limit(value_bytes(mutation), most, &|| format!("{}'s value", field()))
}

fn value_bytes(mutation: &Mutation) -> usize {
    match mutation {
        Mutation::Set { value, .. }
        | Mutation::SetLeased { value, .. }
        | Mutation::Atomic { operand: value, .. }
        | Mutation::Restore { value: Some(value), .. } => value.0.len(),
        Mutation::RestoreRow { row, .. } => row.value.0.len(),
        Mutation::Restore { value: None, .. }
        | Mutation::Clear { .. }
        | Mutation::ClearLeased { .. }
        | Mutation::ClearRange(_) => 0,
    }
}

/// Returns the reason why a mutation must not write its header, if there is one.
fn header_fault(mutation: &Mutation) -> Option<&'static str> {
    match mutation {
        Mutation::SetLeased { .. } => {
            Some("is set_leased: send a set of the key, then one of its lease row")
        }
        Mutation::RestoreRow { key, .. } if key.is_system() => Some("gives a system key a header"),
        Mutation::RestoreRow { row, .. } if row.is_value_omitted() => {
            Some("restores a row whose value was left out")
        }
        Mutation::RestoreRow { row, .. } if row.count == 0 || row.created > row.changed => {
            Some("restores a row with a count of 0, or one that was created after its last change")
        }
        _ => None,
    }
}

fn limit(actual: usize, limit: usize, field: &dyn Fn() -> String) -> Result<(), TransactionError> {
    if actual <= limit {
        return Ok(());
    }
    Err(TransactionError::Limit { field: field(), actual, limit })
}

#[cfg(test)]
mod tests;
