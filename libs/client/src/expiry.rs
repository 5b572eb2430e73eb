//! Runs the daemons of `plinth_expiry` on a [`Database`].

use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::storage::{RangeAnswer, RangeRead};
use plinth_expiry::leases::RenewalIndex;
use plinth_expiry::{Chunk, Cluster, outcomes};
use plinth_runtime::{Runtime, Scope};
use plinth_system_config::Recorded;
use plinth_types::{Key, KeyRange, KeyRow, Row, Value, Version, Versionstamp};
use tokio::time::Instant;

use crate::attempts::Deadline;
use crate::commits::Commit;
use crate::database::Database;
use crate::error::ClientError;
use crate::reads::options::RowOptions;
use crate::timeline::{self, Stage};

/// Removes the records of idempotency ids and the markers of commit attempts, one round at a time.
pub type Forgetting = outcomes::Forgetting<Database>;

/// A handle to the tasks that [`expire_leases`] starts. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct LeaseExpiry(plinth_expiry::LeaseExpiry);

impl LeaseExpiry {
    /// Reports that a grant has been committed. If it is the cluster's only lease, its TTL begins to count a little
    /// sooner.
    pub fn granted(&self) {
        self.0.granted();
    }

    /// Delays a request that is about to grant `grants` leases while expiry is behind.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `overloaded` for a large request if expiry is far behind.
    pub async fn admit(&self, grants: usize) -> Result<(), ClientError> {
        let _stage = (grants > 0).then(|| timeline::enter(Stage::Throttled));
        self.0.admit(grants).await.map_err(ClientError::Refused)
    }
}

/// Takes part in expiring leases for as long as the scope lives. Every gateway calls this.
pub fn expire_leases(scope: &Scope, database: Database) -> LeaseExpiry {
    let expiry = database.leases().expiry().clone();
    plinth_expiry::expire_leases(scope, database, &expiry);
    LeaseExpiry(expiry)
}

/// Removes expired records of idempotency ids for as long as the scope lives. Every gateway calls this.
pub fn forget_outcomes(scope: &Scope, database: Database) {
    plinth_expiry::forget_outcomes(scope, database);
}

impl Cluster for Database {
    type Error = ClientError;

    fn is_conflict(error: &ClientError) -> bool {
        matches!(error, ClientError::Conflict)
    }

    fn runtime(&self) -> &Runtime {
        &self.env().runtime
    }

    fn renewal_index(&self) -> &RenewalIndex {
        self.leases().renewal_index()
    }

    fn with_config<T>(&self, look: impl FnOnce(&Recorded) -> T) -> Option<T> {
        self.topology().map(|topology| look(&topology.live.recorded))
    }

    fn is_served(&self, range: &KeyRange) -> bool {
        self.topology().is_none_or(|topology| topology.serves(range))
    }

    async fn until_served(&self, range: &KeyRange) {
        Database::until_served(self, range).await;
    }

    async fn is_readable(&self, key: &Key, within: Duration) -> bool {
        self.get(key, within).boxed().await.is_ok()
    }

    async fn applied_version(&self, key: &Key, within: Duration) -> Option<Version> {
        self.get_stale(key, within).boxed().await.ok().map(|read| read.version)
    }

    async fn read_version(&self, deadline: Instant) -> Result<Version, ClientError> {
        self.versions().latest(Deadline::at(deadline)).await
    }

    async fn values(
        &self,
        version: Version,
        keys: &[Key],
        deadline: Instant,
    ) -> Result<Vec<Option<Value>>, ClientError> {
        self.reads().keys.values(version, keys, Deadline::at(deadline)).await
    }

    async fn rows(
        &self,
        version: Version,
        keys: &[Key],
        value_limit: u32,
        deadline: Instant,
    ) -> Result<Vec<Option<Row>>, ClientError> {
        let deadline = Deadline::at(deadline);
        self.reads().keys.rows(version, keys, value_limit, deadline).await
    }

    async fn headers(
        &self,
        version: Version,
        range: &KeyRange,
        limit: usize,
        deadline: Instant,
    ) -> Result<Vec<KeyRow>, ClientError> {
        let options = RowOptions { limit, value_limit: 0, ..RowOptions::default() };
        let within = deadline.saturating_duration_since(Instant::now());
        Ok(self.range_rows_at(range, version, options, within).boxed().await?.rows)
    }

    async fn chunk(
        &self,
        version: Version,
        range: &KeyRange,
        limit: usize,
        deadline: Instant,
    ) -> Result<Chunk, ClientError> {
        self.reads().system.chunk(version, range, limit, Deadline::at(deadline)).boxed().await
    }

    async fn ranges(
        &self,
        version: Version,
        ranges: Vec<RangeRead>,
        deadline: Instant,
    ) -> Result<Vec<RangeAnswer>, ClientError> {
        self.reads().system.ranges(version, ranges, Deadline::at(deadline)).boxed().await
    }

    async fn commit(
        &self,
        commit: plinth_expiry::Commit,
        deadline: Instant,
    ) -> Result<Versionstamp, ClientError> {
        let plinth_expiry::Commit { read_version, reads, writes, mutations, stamps, is_repeatable } =
            commit;
        let commit = Commit {
            read_version,
            reads,
            writes,
            mutations,
            stamps,
            is_marked: is_repeatable,
            ..Commit::default()
        };
        Ok(self.commits().commit(commit, Deadline::at(deadline)).boxed().await?.versionstamp())
    }
}
