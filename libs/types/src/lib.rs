//! The nouns of Plinth, as newtypes. No I/O and no async.
//!
//! Two families must not be confused: what survives a restart ([`ServiceRef`], [`StoreId`],
//! [`ClusterId`]) may be persisted; what dies with a process ([`Pid`], [`Incarnation`]) may not.

mod atomic;
mod attempt;
mod counter;
mod decoding;
mod duration;
mod identity;
mod key_version;
mod keys;
mod lease_id;
mod mutation;
mod numbers;
mod range_versions;
mod ranges;
mod row;
mod unique_map;
mod versionstamp;
mod whole_numbers;

pub use atomic::AtomicOp;
pub use attempt::{CommitAttempt, CommittedAttempts};
pub use counter::NotACounter;
pub use duration::parse_duration;
pub use identity::{
    ClusterId, GroupId, Incarnation, NodeId, ParseError, Pid, ServiceKind, ServiceName, ServiceRef,
    StoreId, UserName, Zone,
};
pub use key_version::VERSIONS_SINCE;
pub use keys::{
    BACKUP_KEYS, COMPACTED_KEY, ETCD_KEYS, HOLD_KEYS, IDEMPOTENCY_KEYS, IDEMPOTENCY_KEYS_END,
    KEY_LIMIT, Key, KeyRange, LARGE_VALUE_LIMIT, LAST_CHANGE_KEY, LEASE_KEYS, LEASE_KEYS_END,
    LEASED_KEYS, SYSTEM_KEYSPACE, SYSTEM_SHARD, SYSTEM_SHARD_END, TRANSACTION_APPENDS,
    TRANSACTION_LIMIT, TRANSACTION_PARTS, VALUE_LIMIT, Value, ValueBytes,
};
pub use lease_id::LeaseId;
pub use mutation::Mutation;
pub use numbers::{
    ConfigVersion, Epoch, MAX_VERSION_STEP, Tag, VERSION_GAP, VERSIONS_PER_SECOND, Version,
    version_step,
};
pub use range_versions::RangeVersions;
pub use ranges::RangeSet;
pub use row::{KeyRow, Row};
pub use unique_map::UniqueMap;
pub use versionstamp::Versionstamp;
pub use whole_numbers::{normalize_whole_numbers, parse_whole_number};
