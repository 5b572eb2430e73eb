//! Reads outside a transaction, and the choice of a version that is fresh enough for each.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::maybe_done;
use plinth_types::{Key, Value, Version};

use crate::attempts::{Attempt, Attempts, Deadline, PEER};
use crate::env::Env;
use crate::error::ClientError;
use crate::reads::keys::{At, KeyReader};
use crate::reads::options::RowRead;
use crate::topology::Topology;
use crate::versions::{ReadVersions, SNAPSHOT_AGE};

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
    /// As [`Database::get`](crate::Database::get) reads.
    Strict,
    /// As [`Database::get_snapshot`](crate::Database::get_snapshot) reads.
    Snapshot,
    /// As [`Database::get_stale`](crate::Database::get_stale) reads.
    Stale,
}

/// Reads a key at a version of its own choice.
pub(crate) struct FreshReader {
    env: Env,
    versions: ReadVersions,
    keys: KeyReader,
}

impl FreshReader {
    pub(super) fn new(env: &Env, versions: &ReadVersions, keys: &KeyReader) -> FreshReader {
        FreshReader { env: env.clone(), versions: versions.clone(), keys: keys.clone() }
    }

    /// Reads at the latest version.
    pub(crate) async fn strict(
        &self,
        key: &Key,
        value_limit: u32,
        deadline: Deadline,
    ) -> Result<RowRead, ClientError> {
        let mut attempts = Attempts::new(&self.env.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await?;
            match self.try_strict(&topology, key, value_limit, left, deadline).await {
                Ok(Attempt::Done(read)) => return Ok(read),
                Ok(Attempt::Again(why)) => attempts.failed(why),
                Err(ClientError::TooOld) => attempts.failed(ClientError::TooOld.to_string()),
                Err(error) => return Err(error),
            }
        }
    }

    /// While nothing is committed, the key is read at the expected version while the version is asked for. That read
    /// counts only if the answer is that very version.
    async fn try_strict(
        &self,
        topology: &Arc<Topology>,
        key: &Key,
        value_limit: u32,
        left: Duration,
        deadline: Deadline,
    ) -> Result<Attempt<RowRead>, ClientError> {
        let read_at = |version, left| {
            maybe_done(self.keys.try_row(topology, key, value_limit, At::Version(version), left))
        };
        let expected = self.versions.expected(topology.epoch());
        let mut read = pin!(read_at(expected.unwrap_or_default(), left));
        let mut asked = pin!(self.versions.try_latest(topology, left));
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

    /// Reads at a cached version if that is recent enough, and otherwise at the latest.
    pub(crate) async fn snapshot(
        &self,
        key: &Key,
        value_limit: u32,
        within: Duration,
    ) -> Result<RowRead, ClientError> {
        let deadline = Deadline::after(within);
        let known = self.env.topology().and_then(|topology| {
            let version = self.versions.no_staler_than(topology.epoch(), SNAPSHOT_AGE)?;
            Some((topology, version))
        });
        if let Some((topology, version)) = known
            && let Ok(Attempt::Done(read)) = self
                .keys
                .try_row(&topology, key, value_limit, At::Version(version), PEER.min(within))
                .await
        {
            return Ok(read);
        }
        self.strict(key, value_limit, deadline).await
    }

    /// Reads at the newest version that one storage knows to be committed.
    pub(crate) async fn stale(
        &self,
        key: &Key,
        value_limit: u32,
        within: Duration,
    ) -> Result<RowRead, ClientError> {
        let mut attempts = Attempts::new(&self.env.followed, Deadline::after(within));
        loop {
            let (topology, left) = attempts.next_in_any_state().await?;
            match self.keys.try_row(&topology, key, value_limit, At::Newest, left).await {
                Ok(Attempt::Done(read)) => return Ok(read),
                Ok(Attempt::Again(why)) => attempts.failed(why),
                Err(ClientError::TooOld) => attempts.failed(ClientError::TooOld.to_string()),
                Err(error) => return Err(error),
            }
        }
    }
}
