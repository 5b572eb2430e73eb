//! The gateway: the public API.

mod operand;
mod ranges;
mod reads;

use std::cmp::Ordering;

use bytes::Bytes;
use plinth_types::{AtomicOp, Epoch, Key, KeyRange, Value, ValueBytes, Version, Versionstamp};
use serde::{Deserialize, Serialize};

pub use self::operand::Operand;
pub use self::ranges::{RangeClearing, within_prefix};
pub use self::reads::{
    FailedCheck, Item, KeyAnswer, KeyCount, KeyFields, KeyPage, ListedKey, MutationResult, Page,
    RangeChanges, ReadResult, WatchEvent, WatchedChange,
};
use crate::Nothing;
use crate::commit_proxy::StampPart;
use crate::leases::{KeyLease, LeaseId, Ttl, TtlInput};

/// The result of a committed write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Written {
    /// The commit version.
    pub version: Version,
    /// The position in commit order.
    pub versionstamp: Versionstamp,
    /// The lease attached to the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseId>,
    /// The effect of the write, with `returning=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<MutationResult>,
}

/// The result of a dry run of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DeletePreview {
    /// The number of keys that would be deleted. Counting stops at 10,000 keys or 8 MiB of keys.
    pub would_delete: u64,
    /// True if counting stopped before the end of the range.
    pub more: bool,
    /// The read version.
    pub version: Version,
}

/// The result of a deletion or of its dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
pub enum Deletion {
    /// The deletion was committed.
    Written(Written),
    /// Nothing was deleted, because this was a dry run.
    Preview(DeletePreview),
}

/// The result of a deletion in a transaction, or of its dry run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
pub enum DeletionInTransaction {
    /// Nothing was deleted, because this was a dry run.
    Preview(DeletePreview),
    /// The deletion takes effect when the transaction commits.
    Noted(Nothing),
}

/// A version at which to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadVersionAnswer {
    /// A version that includes every commit acknowledged before the request.
    pub version: Version,
}

/// Sets a key to a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Setting {
    /// The key to write.
    pub key: Key,
    /// The key's new value.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
    /// The key expires after this time, such as `30s`, unless it is overwritten first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<TtlInput>)]
    pub ttl: Option<Ttl>,
    /// The key expires with this lease, unless it is overwritten first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseId>,
    /// The key keeps its lease and its deadline. The request fails if the key does not exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_lease: bool,
}

impl Setting {
    /// A value that stays.
    #[must_use]
    pub const fn new(key: Key, value: Value) -> Setting {
        Setting { key, value, ttl: None, lease: None, keep_lease: false }
    }
}

/// Deletes a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Clearing {
    /// The key to delete.
    pub key: Key,
}

/// An operation on the value of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Operating {
    /// The key whose value is changed.
    pub key: Key,
    /// The operand that is combined with the stored value.
    pub operand: Operand,
}

/// Sets a key, with the commit's versionstamp inserted into the key or the value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Stamping {
    /// The key to write.
    pub key: Key,
    /// The key's new value.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
    /// The offset of the ten bytes that the versionstamp replaces. If omitted, the versionstamp is
    /// appended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u32>,
    /// Writes the versionstamp of a key as 20 hexadecimal digits instead of ten bytes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub text: bool,
}

/// One mutation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Sets the key to the value. `put` means the same.
    #[serde(alias = "put")]
    #[schema(title = "SetChange")]
    Set(Setting),
    /// Deletes the key. `delete` means the same.
    #[serde(alias = "delete")]
    #[schema(title = "ClearChange")]
    Clear(Clearing),
    /// Deletes all keys in the range. `delete_range` means the same.
    #[serde(alias = "delete_range")]
    #[schema(title = "ClearRangeChange")]
    ClearRange(RangeClearing),
    /// Adds the operand to the value, as little-endian integers.
    #[schema(title = "AddChange")]
    Add(Operating),
    /// Stores the smaller of value and operand. A number compares signed, and bytes unsigned.
    #[schema(title = "MinChange")]
    Min(Operating),
    /// Stores the larger of value and operand. A number compares signed, and bytes unsigned.
    #[schema(title = "MaxChange")]
    Max(Operating),
    /// Stores the bitwise AND of the value and the operand.
    #[schema(title = "AndChange")]
    And(Operating),
    /// Stores the bitwise OR of the value and the operand.
    #[schema(title = "OrChange")]
    Or(Operating),
    /// Stores the bitwise exclusive OR of the value and the operand.
    #[schema(title = "XorChange")]
    Xor(Operating),
    /// Appends the operand. The request fails if the value would exceed 100,000 bytes.
    #[schema(title = "AppendIfFitsChange")]
    AppendIfFits(Operating),
    /// Deletes the key if its value equals the operand.
    #[schema(title = "CompareAndClearChange")]
    CompareAndClear(Operating),
    /// Sets a key that contains the versionstamp.
    #[schema(title = "SetVersionstampedKeyChange")]
    SetVersionstampedKey(Stamping),
    /// Sets a value that contains the versionstamp.
    #[schema(title = "SetVersionstampedValueChange")]
    SetVersionstampedValue(Stamping),
}

/// An atomic operation on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AtomicRequest {
    /// The operation to apply.
    pub op: AtomicName,
    /// The operand; for versionstamped operations, the value.
    pub operand: Operand,
    /// For versionstamped operations, the offset of the ten bytes that the versionstamp replaces. If omitted, the
    /// versionstamp is appended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u32>,
    /// Writes the versionstamp of a key as 20 hexadecimal digits instead of ten bytes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub text: bool,
}

/// The name of an atomic operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AtomicName {
    /// Adds the operand to the value, as little-endian integers.
    Add,
    /// Stores the smaller of value and operand. A number compares signed, and bytes unsigned.
    Min,
    /// Stores the larger of value and operand. A number compares signed, and bytes unsigned.
    Max,
    /// Stores the bitwise AND of the value and the operand.
    And,
    /// Stores the bitwise OR of the value and the operand.
    Or,
    /// Stores the bitwise exclusive OR of the value and the operand.
    Xor,
    /// Appends the operand. The request fails if the value would exceed 100,000 bytes.
    AppendIfFits,
    /// Deletes the key if its value equals the operand.
    CompareAndClear,
    /// Sets a key that contains the versionstamp.
    SetVersionstampedKey,
    /// Sets a value that contains the versionstamp.
    SetVersionstampedValue,
}

impl AtomicRequest {
    /// The change that it makes to a key.
    #[must_use]
    pub fn into_change(self, key: Key) -> Change {
        let AtomicRequest { op, operand, offset, text } = self;
        match op {
            AtomicName::SetVersionstampedKey => {
                let value = operand.into_value();
                Change::SetVersionstampedKey(Stamping { key, value, offset, text })
            }
            AtomicName::SetVersionstampedValue => {
                let value = operand.into_value();
                Change::SetVersionstampedValue(Stamping { key, value, offset, text })
            }
            AtomicName::Add => Change::Add(Operating { key, operand }),
            AtomicName::Min => Change::Min(Operating { key, operand }),
            AtomicName::Max => Change::Max(Operating { key, operand }),
            AtomicName::And => Change::And(Operating { key, operand }),
            AtomicName::Or => Change::Or(Operating { key, operand }),
            AtomicName::Xor => Change::Xor(Operating { key, operand }),
            AtomicName::AppendIfFits => Change::AppendIfFits(Operating { key, operand }),
            AtomicName::CompareAndClear => Change::CompareAndClear(Operating { key, operand }),
        }
    }
}

/// What a [`Change`] comes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A value for a key.
    Set(Key, Value),
    /// A value for a key that goes with a lease.
    SetLeased(Key, Value, KeyLease),
    /// None for a key.
    Clear(Key),
    /// None for a range.
    ClearRange(KeyRange),
    /// An operation on a key's value.
    Atomic(Key, AtomicOp, Value),
    /// A set whose key bears the versionstamp from an offset on.
    StampedKey(Key, usize, Value),
    /// The same with the versionstamp in hexadecimal digits.
    StampedTextKey(Key, usize, Value),
    /// A set whose value bears the versionstamp from an offset on.
    StampedValue(Key, Value, usize),
}

impl From<Change> for Action {
    fn from(change: Change) -> Action {
        let atomic = |op, Operating { key, operand }: Operating| {
            Action::Atomic(key, op, operand.into_value())
        };
        let arithmetic = |on_counter, on_bytes, operating: Operating| match operating.operand {
            Operand::Number(_) => atomic(on_counter, operating),
            Operand::Text(_) | Operand::Bytes(_) => atomic(on_bytes, operating),
        };
        match change {
            Change::Set(Setting { key, value, keep_lease: true, .. }) => {
                Action::SetLeased(key, value, KeyLease::Kept)
            }
            Change::Set(Setting { key, value, ttl: Some(ttl), .. }) => {
                Action::SetLeased(key, value, KeyLease::New { id: None, ttl })
            }
            Change::Set(Setting { key, value, lease: Some(lease), .. }) => {
                Action::SetLeased(key, value, KeyLease::Granted(lease))
            }
            Change::Set(Setting { key, value, .. }) => Action::Set(key, value),
            Change::Clear(Clearing { key }) => Action::Clear(key),
            Change::ClearRange(RangeClearing { from, to }) => {
                Action::ClearRange(KeyRange::new(from, to))
            }
            Change::Add(operating) => arithmetic(AtomicOp::CounterAdd, AtomicOp::Add, operating),
            Change::Min(operating) => arithmetic(AtomicOp::CounterMin, AtomicOp::Min, operating),
            Change::Max(operating) => arithmetic(AtomicOp::CounterMax, AtomicOp::Max, operating),
            Change::And(operating) => arithmetic(AtomicOp::CounterAnd, AtomicOp::And, operating),
            Change::Or(operating) => arithmetic(AtomicOp::CounterOr, AtomicOp::Or, operating),
            Change::Xor(operating) => arithmetic(AtomicOp::CounterXor, AtomicOp::Xor, operating),
            Change::AppendIfFits(operating) => atomic(AtomicOp::AppendIfFits, operating),
            Change::CompareAndClear(operating) => atomic(AtomicOp::CompareAndClear, operating),
            Change::SetVersionstampedKey(Stamping { key, value, offset, text: true }) => {
                let (key, offset) = stamp_room(StampPart::TextKey, key.0, offset);
                Action::StampedTextKey(Key(key), offset, value)
            }
            Change::SetVersionstampedKey(Stamping { key, value, offset, text: false }) => {
                let (key, offset) = stamp_room(StampPart::Key, key.0, offset);
                Action::StampedKey(Key(key), offset, value)
            }
            Change::SetVersionstampedValue(Stamping { key, value, offset, .. }) => {
                let (value, offset) = stamp_room(StampPart::Value, value.0, offset);
                Action::StampedValue(key, Value(value), offset)
            }
        }
    }
}

/// Where the versionstamp goes. Without a place it gets one at the end.
fn stamp_room(part: StampPart, bytes: Bytes, offset: Option<u32>) -> (Bytes, usize) {
    match offset {
        Some(offset) => (bytes, usize::try_from(offset).unwrap_or(usize::MAX)),
        None => {
            let room = vec![0; part.width()];
            ([&bytes[..], &room[..]].concat().into(), bytes.len())
        }
    }
}

/// A read in a transaction: of one key, a range or a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Reading {
    /// The key to read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Key>,
    /// The start of the range, inclusive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<Key>,
    /// The end of the range, exclusive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Key>,
    /// The prefix of the keys to read. `from` and `to` may narrow it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Key>,
    /// The maximum number of keys: 1 to 10,000, by default 1,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// Return the keys in descending order.
    #[serde(default)]
    pub reverse: bool,
}

/// The comparison operator of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub enum Comparison {
    /// Less.
    #[serde(rename = "<")]
    Less,
    /// Less than or equal.
    #[serde(rename = "<=")]
    AtMost,
    /// Equal.
    #[serde(rename = "=")]
    Equal,
    /// Not equal, or absent.
    #[serde(rename = "!=")]
    Other,
    /// Greater than or equal.
    #[serde(rename = ">=")]
    AtLeast,
    /// Greater.
    #[serde(rename = ">")]
    More,
}

impl Comparison {
    /// Whether it holds of two things that are ordered so.
    #[must_use]
    pub fn holds(self, order: Ordering) -> bool {
        match self {
            Comparison::Less => order.is_lt(),
            Comparison::AtMost => order.is_le(),
            Comparison::Equal => order.is_eq(),
            Comparison::Other => order.is_ne(),
            Comparison::AtLeast => order.is_ge(),
            Comparison::More => order.is_gt(),
        }
    }
}

/// A condition on a key's value, existence or last change, which must hold for the transaction to commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Checking {
    /// The key to check.
    pub key: Key,
    /// The value to compare with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Operand>,
    /// The version to compare the key's `mod_version` with. An absent key has `mod_version` 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mod_version: Option<Version>,
    /// The operator for `value` or `mod_version`; by default `=`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub op: Option<Comparison>,
    /// If true, the key must not exist. If false, it must exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absent: Option<bool>,
}

/// `POST /v1/transactions`: a transaction, which commits atomically at one version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TransactionRequest {
    /// Conditions that must all hold.
    #[serde(default)]
    pub checks: Vec<Checking>,
    /// Reads, which are executed before the mutations.
    #[serde(default)]
    pub reads: Vec<Reading>,
    /// Mutations, which are applied in order.
    #[serde(default)]
    pub mutations: Vec<Change>,
    /// Reports the effect of each mutation in `results`. This reads their keys, so it needs the read grant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub returning: bool,
    /// The idempotency key. Requests with the same key commit at most once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idempotency_id: Option<String>,
}

/// The result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TransactionAnswer {
    /// The commit version, or the read version if the transaction wrote nothing.
    pub version: Version,
    /// The position in commit order; absent if the transaction wrote nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub versionstamp: Option<Versionstamp>,
    /// The results of the reads, in request order.
    pub reads: Vec<ReadResult>,
    /// The effects of the mutations, in request order, with `returning`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub results: Vec<MutationResult>,
}

/// `POST /v1/transactions/begin`: an interactive transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Begun {
    /// The transaction's id, for `/v1/transactions/{id}/…` at any gateway.
    pub transaction: String,
    /// Milliseconds left in which to commit.
    pub expires_in_ms: u64,
}

/// `POST /v1/transactions/{id}/operations`: reads and mutations in an interactive transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Steps {
    /// Reads, which are executed before the mutations and see the transaction's earlier writes.
    #[serde(default)]
    pub reads: Vec<Reading>,
    /// Mutations, which are applied in order.
    #[serde(default)]
    pub mutations: Vec<Change>,
}

/// The results of the operations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StepsAnswer {
    /// The results of the reads, in request order.
    pub reads: Vec<ReadResult>,
}

/// `POST /v1/transactions/{id}/commit`. The body is optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CommitTransaction {
    /// The idempotency key. A commit that is retried with the same key takes effect once and returns the same response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idempotency_id: Option<String>,
}

/// `GET /v1/status`: a summary of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterStatus {
    /// `ready`, `degraded` (commits are accepted with reduced redundancy or capacity), `recovering` or `unavailable`.
    pub health: String,
    /// The latest epoch.
    pub epoch: Epoch,
    /// The recovery phase of the latest epoch.
    pub phase: String,
    /// Whether commits are accepted. A standby accepts only those that copy its primary.
    pub ready: bool,
    /// Present if the cluster is a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<crate::standby::StandbyStatus>,
    /// Present if the cluster follows an etcd, or still looks for changes in one that it has taken over from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<crate::follow::FollowStatus>,
    /// Each finding as one sentence.
    pub problems: Vec<String>,
    /// The cluster's problems, root cause first.
    #[serde(default)]
    pub findings: Vec<crate::diagnosis::Finding>,
    /// Advice that does not indicate a fault, such as a format level that can be raised.
    #[serde(default)]
    pub notices: Vec<crate::diagnosis::Finding>,
    /// The releases of Plinth that run on each node that reports.
    #[serde(default)]
    pub releases: Vec<crate::diagnosis::NodeReleases>,
    /// The resources and the logs of each node that reports.
    #[serde(default)]
    pub nodes: Vec<crate::resources::NodeFigures>,
    /// The live data, history and garbage of each storage.
    #[serde(default)]
    pub space: crate::space::ClusterSpace,
    /// The status of a coordinator.
    pub coordinator: Option<crate::coordinator::Status>,
    /// The status of the director.
    pub director: Option<crate::director::Status>,
}
