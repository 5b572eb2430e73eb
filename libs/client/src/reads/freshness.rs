//! Reads outside a transaction, and the choice of a version that is fresh enough for each.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::maybe_done;
use plinth_types::{Key, Value, Version};

use crate::attempts::{Attempt, Attempts, Deadline, retry_read};
use crate::database::Database;
use crate::error::ClientError;
use crate::reads::keys::At;
use crate::reads::options::{Projection, RowRead};
use crate::replicas::PEER;
use crate::topology::Topology;

/// How old a version may be that a snapshot is read at.
const SNAPSHOT_AGE: Duration = Duration::from_secs(1);

/// What was read, and when in the order of commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The version it was read at.
    pub version: Version,
    /// The value; none where the key has none.
    pub value: Option<Value>,
}

impl From<RowRead> for Read {
    fn from(RowRead { version, row }: RowRead) -> Read {
        Read { version, value: row.map(|row| row.value) }
    }
}

/// A key's value, and when it was last changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedRead {
    /// The value, and the version it was read at.
    pub read: Read,
    /// The version of the key's last change. None where the key has no value, and where it was last changed before the
    /// cluster had format level 7.
    pub mod_version: Option<Version>,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// As [`Database::get`] reads.
    Strict,
    /// As [`Database::get_snapshot`] reads.
    Snapshot,
    /// As [`Database::get_stale`] reads.
    Stale,
}

impl Database {
    /// The key's value, strictly serializable: no commit acknowledged before the call is missed.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] at the deadline, [`ClientError::Refused`] where the cluster
    /// will never serve it.
    pub async fn get(&self, key: &Key, within: Duration) -> Result<Read, ClientError> {
        self.read_strict(key, Projection::VALUE, Deadline::after(within)).await.map(Read::from)
    }

    /// The key's value at a version that this client knows to be committed and that is at most a
    /// second old: commits of the last second may be missed, but it costs no question for a version.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_snapshot(&self, key: &Key, within: Duration) -> Result<Read, ClientError> {
        self.read_snapshot(key, Projection::VALUE, within).await.map(Read::from)
    }

    /// The key's value as some storage has it: the newest version that the storage knows to be
    /// committed, however old that is. Served without quorum, and while the cluster recovers.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_stale(&self, key: &Key, within: Duration) -> Result<Read, ClientError> {
        self.read_stale(key, Projection::VALUE, within).await.map(Read::from)
    }

    /// The key's value with the version of its last change.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_versioned(
        &self,
        key: &Key,
        freshness: Freshness,
        within: Duration,
    ) -> Result<VersionedRead, ClientError> {
        let read = self.get_row(key, freshness, u32::MAX, within).await?;
        let mod_version = read.row.as_ref().and_then(|row| row.changed);
        Ok(VersionedRead { read: read.into(), mod_version })
    }

    /// Returns a key's row. A value of more than `value_limit` bytes is left out.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_row(
        &self,
        key: &Key,
        freshness: Freshness,
        value_limit: u32,
        within: Duration,
    ) -> Result<RowRead, ClientError> {
        let projection = Projection::row(value_limit);
        match freshness {
            Freshness::Strict => self.read_strict(key, projection, Deadline::after(within)).await,
            Freshness::Snapshot => self.read_snapshot(key, projection, within).await,
            Freshness::Stale => self.read_stale(key, projection, within).await,
        }
    }

    async fn read_strict(
        &self,
        key: &Key,
        projection: Projection,
        deadline: Deadline,
    ) -> Result<RowRead, ClientError> {
        let mut attempts = Attempts::new(&self.shared.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await?;
            match self.try_read_strict(&topology, key, projection, left, deadline).await {
                Ok(Attempt::Done(read)) => return Ok(read),
                Ok(Attempt::Again(why)) => attempts.failed(why),
                Err(ClientError::TooOld) => attempts.failed(ClientError::TooOld.to_string()),
                Err(error) => return Err(error),
            }
        }
    }

    /// While nothing is committed, the key is read at the expected version while the version is asked for. That read
    /// counts only if the answer is that very version.
    async fn try_read_strict(
        &self,
        topology: &Arc<Topology>,
        key: &Key,
        projection: Projection,
        left: Duration,
        deadline: Deadline,
    ) -> Result<Attempt<RowRead>, ClientError> {
        let read_at = |version, left| {
            maybe_done(self.try_key(topology, key, projection, At::Version(version), left))
        };
        let expected = self.shared.read_versions.expected(topology.epoch());
        let mut read = pin!(read_at(expected.unwrap_or_default(), left));
        let mut asked = pin!(self.try_read_version(topology, left));
        let mut is_to_send = expected.is_some();
        let answer = poll_fn(|task| {
            let answer = asked.as_mut().poll(task);
            if answer.is_pending() && std::mem::take(&mut is_to_send) {
                // The value is of no use before the version comes, so it need not wake this task.
                let _ = read.as_mut().now_or_never();
            }
            answer
        });
        match answer.await? {
            Attempt::Done(version) if expected == Some(version) => {}
            Attempt::Done(version) => read.set(read_at(version, deadline.left())),
            Attempt::Again(why) => return Ok(Attempt::Again(why)),
        }
        read.as_mut().await;
        read.take_output().unwrap_or(Err(ClientError::Ended))
    }

    async fn read_snapshot(
        &self,
        key: &Key,
        projection: Projection,
        within: Duration,
    ) -> Result<RowRead, ClientError> {
        let deadline = Deadline::after(within);
        let known = self.topology().and_then(|topology| {
            let version =
                self.shared.read_versions.no_staler_than(topology.epoch(), SNAPSHOT_AGE)?;
            Some((topology, version))
        });
        if let Some((topology, version)) = known
            && let Ok(Attempt::Done(read)) = self
                .try_key(&topology, key, projection, At::Version(version), PEER.min(within))
                .await
        {
            return Ok(read);
        }
        self.read_strict(key, projection, deadline).await
    }

    async fn read_stale(
        &self,
        key: &Key,
        projection: Projection,
        within: Duration,
    ) -> Result<RowRead, ClientError> {
        let mut attempts = Attempts::new(&self.shared.followed, Deadline::after(within));
        loop {
            let (topology, left) = attempts.next_in_any_state().await?;
            match self.try_key(&topology, key, projection, At::Newest, left).await {
                Ok(Attempt::Done(read)) => return Ok(read),
                Ok(Attempt::Again(why)) => attempts.failed(why),
                Err(ClientError::TooOld) => attempts.failed(ClientError::TooOld.to_string()),
                Err(error) => return Err(error),
            }
        }
    }

    /// A version to read at: no commit acknowledged before the call is above it.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn read_version(&self, within: Duration) -> Result<Version, ClientError> {
        self.read_version_by(Deadline::after(within)).await
    }

    pub(crate) async fn read_version_by(&self, deadline: Deadline) -> Result<Version, ClientError> {
        let mut attempts = Attempts::new(&self.shared.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await?;
            match self.try_read_version(&topology, left).await? {
                Attempt::Done(version) => return Ok(version),
                Attempt::Again(why) => attempts.failed(why),
            }
        }
    }

    pub(crate) async fn try_read_version(
        &self,
        topology: &Arc<Topology>,
        left: Duration,
    ) -> Result<Attempt<Version>, ClientError> {
        if self.shared.runtime.fault("client.old_read_version")
            && let Some(version) = self.shared.read_versions.recent(topology.epoch(), SNAPSHOT_AGE)
        {
            return Ok(Attempt::Done(version));
        }
        match self.shared.read_versions.get(topology, left.min(PEER)).await {
            Some(Ok(version)) => Ok(Attempt::Done(version)),
            Some(Err(error)) => retry_read(error),
            None => Ok(Attempt::Again("no commit proxy runs".to_owned())),
        }
    }
}
