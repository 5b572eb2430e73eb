//! Reads single keys at a version, divided by shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use plinth_api::Target;
use plinth_api::storage::READ_BATCH_KEYS;
use plinth_types::{Key, Row, Tag, Value, Version};

use crate::attempts::{Attempt, Attempts, Deadline, PEER};
use crate::env::Env;
use crate::error::ClientError;
use crate::reads::options::RowRead;
use crate::replicas::key_batches::{KeyRead, RowsAt};
use crate::replicas::{Preference, ReadSize, Replicas, recent_attempt};
use crate::topology::Topology;

/// Requests that one read of many keys has in flight.
const CONCURRENT_REQUESTS: usize = 64;

/// The version that keys are read at.
#[derive(Clone, Copy, Debug)]
pub(super) enum At {
    Version(Version),
    /// The newest version that the storage knows to be committed.
    Newest,
}

/// Reads keys at a given version. Cheap to clone.
#[derive(Clone)]
pub(crate) struct KeyReader {
    env: Env,
    replicas: Arc<Replicas>,
}

impl KeyReader {
    pub(super) fn new(env: &Env, replicas: &Arc<Replicas>) -> KeyReader {
        KeyReader { env: env.clone(), replicas: Arc::clone(replicas) }
    }

    /// Returns a key's value at a version.
    pub(crate) async fn value(
        &self,
        version: Version,
        key: &Key,
        deadline: Deadline,
    ) -> Result<Option<Value>, ClientError> {
        Ok(self.row(version, key, u32::MAX, deadline).await?.map(|row| row.value))
    }

    /// Returns the values of keys at a version, in order.
    pub(crate) async fn values(
        &self,
        version: Version,
        keys: &[Key],
        deadline: Deadline,
    ) -> Result<Vec<Option<Value>>, ClientError> {
        let rows = self.rows(version, keys, u32::MAX, deadline).await?;
        Ok(rows.into_iter().map(|row| row.map(|row| row.value)).collect())
    }

    /// Returns a key's row at a version.
    pub(crate) async fn row(
        &self,
        version: Version,
        key: &Key,
        value_limit: u32,
        deadline: Deadline,
    ) -> Result<Option<Row>, ClientError> {
        let mut attempts = Attempts::new(&self.env.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await?;
            match self.try_row(&topology, key, value_limit, At::Version(version), left).await? {
                Attempt::Done(read) => return Ok(read.row),
                Attempt::Again(why) => attempts.failed(why),
            }
        }
    }

    /// Reads the rows of keys, in order. The storages of all shards are asked concurrently.
    pub(crate) fn rows<'a>(
        &'a self,
        version: Version,
        keys: &'a [Key],
        value_limit: u32,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<Vec<Option<Row>>, ClientError>> {
        let read = async move {
            if let [key] = keys {
                return Ok(vec![self.row(version, key, value_limit, deadline).await?]);
            }
            let mut rows = vec![None; keys.len()];
            let mut missing: Vec<(usize, Key)> = keys.iter().cloned().enumerate().collect();
            let mut attempts = Attempts::new(&self.env.followed, deadline);
            while !missing.is_empty() {
                let (topology, left) = attempts.next().await?;
                let topology = &*topology;
                let groups = by_shard(topology, std::mem::take(&mut missing), version)?;
                let ask = async |group: Vec<(usize, Key)>| {
                    let keys = group.iter().map(|(_, key)| key.clone()).collect();
                    (
                        group,
                        self.try_rows(topology, keys, value_limit, At::Version(version), left)
                            .await,
                    )
                };
                let requests: Vec<_> = groups.into_iter().map(|group| ask(group).boxed()).collect();
                let mut responses = stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS);
                let mut failure = None;
                while let Some((group, result)) = responses.next().await {
                    let mut group = group.into_iter();
                    match result? {
                        Attempt::Done((_, found)) => {
                            for (row, (index, _)) in found.into_iter().zip(&mut group) {
                                rows[index] = row;
                            }
                        }
                        Attempt::Again(why) => failure = Some(why),
                    }
                    // A response is bounded by bytes, so it may have had only the first keys.
                    missing.extend(group);
                }
                match failure {
                    Some(why) => attempts.failed(why),
                    None => attempts.progressed(),
                }
            }
            Ok(rows)
        };
        read.boxed()
    }

    /// Makes one attempt to read a key.
    pub(super) async fn try_row(
        &self,
        topology: &Topology,
        key: &Key,
        value_limit: u32,
        at: At,
        left: Duration,
    ) -> Result<Attempt<RowRead>, ClientError> {
        Ok(match self.try_rows(topology, vec![key.clone()], value_limit, at, left).await? {
            Attempt::Done((version, mut rows)) => {
                Attempt::Done(RowRead { version, row: rows.pop().flatten() })
            }
            Attempt::Again(why) => Attempt::Again(why),
        })
    }

    /// Makes one attempt to read keys of one shard that fit in a request. Returns the rows of one or more of the first.
    async fn try_rows(
        &self,
        topology: &Topology,
        keys: Vec<Key>,
        value_limit: u32,
        at: At,
        left: Duration,
    ) -> Result<Attempt<RowsAt>, ClientError> {
        let (version, newest) = match at {
            At::Version(version) => (version, false),
            At::Newest => (Version::ZERO, true),
        };
        let Some(first) = keys.first() else { return Ok(Attempt::Done((version, Vec::new()))) };
        let tag = tag_of(topology, first, version)?;
        let (preference, size) = match first.as_bytes().last() {
            // Nothing else fits into such a request, and one reader may have many: they go to all fast replicas at a time.
            Some(byte) if keys.len() >= READ_BATCH_KEYS => {
                (Preference::Spread(usize::from(*byte)), ReadSize::Large)
            }
            _ => (Preference::Fastest, ReadSize::Small),
        };

        let read = KeyRead { epoch: topology.epoch(), tag, version, newest, keys, value_limit };
        let ask = |storage: Target| self.replicas.batches().get(storage, &read, left.min(PEER));
        let result = self.replicas.race(topology, tag, preference, size, ask).await;
        recent_attempt(topology, tag, result)
    }
}

fn tag_of(topology: &Topology, key: &Key, version: Version) -> Result<Tag, ClientError> {
    topology
        .tag_of(key.as_bytes())
        .ok_or_else(|| ClientError::NoStorage { key: key.clone(), version })
}

/// Divides numbered keys into groups of at most [`READ_BATCH_KEYS`] keys of one shard.
fn by_shard(
    topology: &Topology,
    keys: Vec<(usize, Key)>,
    version: Version,
) -> Result<Vec<Vec<(usize, Key)>>, ClientError> {
    let mut shards: BTreeMap<Tag, Vec<(usize, Key)>> = BTreeMap::new();
    for (index, key) in keys {
        shards.entry(tag_of(topology, &key, version)?).or_default().push((index, key));
    }
    Ok(shards.values().flat_map(|keys| keys.chunks(READ_BATCH_KEYS)).map(<[_]>::to_vec).collect())
}
