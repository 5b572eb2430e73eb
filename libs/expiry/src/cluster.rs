//! The operations that expiry needs from a cluster.

use std::fmt::Display;
use std::time::Duration;

use plinth_api::commit_proxy::StampPlace;
use plinth_api::storage::{KeyValue, RangeAnswer, RangeRead};
use plinth_runtime::Runtime;
use plinth_system_config::Recorded;
use plinth_types::{Key, KeyRange, KeyRow, Mutation, Row, Value, Version, Versionstamp};
use tokio::time::Instant;

use crate::leases::renewal_index::RenewalIndex;

/// The time limit for one transaction.
const WITHIN: Duration = Duration::from_secs(5);

/// Returns the deadline of a transaction that begins now.
pub(crate) fn deadline() -> Instant {
    Instant::now() + WITHIN
}

/// The first keys of a range, all from one shard.
#[derive(Debug)]
pub struct Chunk {
    /// The keys and values.
    pub items: Vec<KeyValue>,
    /// The part of the range that was not read.
    pub rest: Option<KeyRange>,
}

/// A transaction that may write the system's lease and idempotency rows.
#[derive(Clone, Debug, Default)]
pub struct Commit {
    /// The version that `reads` were read at.
    pub read_version: Option<Version>,
    /// The ranges that it conflicts with.
    pub reads: Vec<KeyRange>,
    /// The ranges that count as written, beside those of its mutations.
    pub writes: Vec<KeyRange>,
    /// Its mutations.
    pub mutations: Vec<Mutation>,
    /// The places of its versionstamp.
    pub stamps: Vec<StampPlace>,
    /// True if committing it twice does no harm. It then needs no marker, which would have to expire in its turn.
    pub is_repeatable: bool,
}

/// A client of a cluster. Each operation retries until its deadline.
pub trait Cluster: Clone + Send + Sync + 'static {
    /// The reason why an operation failed.
    type Error: Display + Send + Sync;

    /// Returns true if a commit failed because a concurrent one wrote what it had read.
    fn is_conflict(error: &Self::Error) -> bool;

    /// Returns the process's clock, randomness and fault points.
    fn runtime(&self) -> &Runtime;

    /// Returns the process's index of batched renewals.
    fn renewal_index(&self) -> &RenewalIndex;

    /// Applies a short function to the newest configuration, if one is known.
    fn with_config<T>(&self, look: impl FnOnce(&Recorded) -> T) -> Option<T>;

    /// Returns false if the layout shows a shard of `range` without a running storage.
    fn is_served(&self, range: &KeyRange) -> bool;

    /// Waits until [`Cluster::is_served`] is true.
    fn until_served(&self, range: &KeyRange) -> impl Future<Output = ()> + Send;

    /// Returns true if a strictly serializable read of the key succeeds in time.
    fn is_readable(&self, key: &Key, within: Duration) -> impl Future<Output = bool> + Send;

    /// Returns the version that one storage of the key has reached, if it responds in time. It may be stale.
    fn applied_version(
        &self,
        key: &Key,
        within: Duration,
    ) -> impl Future<Output = Option<Version>> + Send;

    /// Returns the latest committed version.
    fn read_version(
        &self,
        deadline: Instant,
    ) -> impl Future<Output = Result<Version, Self::Error>> + Send;

    /// Returns the values of keys, in order.
    fn values(
        &self,
        version: Version,
        keys: &[Key],
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<Option<Value>>, Self::Error>> + Send;

    /// Returns the rows of keys, in order, without the values that are longer than `value_limit`.
    fn rows(
        &self,
        version: Version,
        keys: &[Key],
        value_limit: u32,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<Option<Row>>, Self::Error>> + Send;

    /// Returns up to `limit` of the first rows in a range of users' keys, without their values.
    fn headers(
        &self,
        version: Version,
        range: &KeyRange,
        limit: usize,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<KeyRow>, Self::Error>> + Send;

    /// Returns up to `limit` of the first keys of a range.
    fn chunk(
        &self,
        version: Version,
        range: &KeyRange,
        limit: usize,
        deadline: Instant,
    ) -> impl Future<Output = Result<Chunk, Self::Error>> + Send;

    /// Reads several ranges of one shard.
    fn ranges(
        &self,
        version: Version,
        ranges: Vec<RangeRead>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<RangeAnswer>, Self::Error>> + Send;

    /// Commits a transaction.
    fn commit(
        &self,
        commit: Commit,
        deadline: Instant,
    ) -> impl Future<Output = Result<Versionstamp, Self::Error>> + Send;
}
