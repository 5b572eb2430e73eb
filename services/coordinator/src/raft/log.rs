//! Raft's log, votes included, in the store. What Raft takes for durable is synced.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{LogIdOptionExt as _, OptionalSend, RaftLogReader};
use plinth_runtime::Runtime;
use plinth_store::{Batch, Direction, Durability, Store};
use tokio::sync::watch;

use super::{
    COMMITTED_KEY, Entry, LOG_TABLE, LogId, META_TABLE, PURGED_KEY, TypeConfig, VOTE_KEY, Vote,
};
use crate::config::MESSAGE_BYTES;
use crate::records::{self, RecordError};

/// The log in a store. A clone reads the same one.
#[derive(Clone)]
pub(crate) struct LogStore {
    store: Arc<dyn Store>,
    /// Whose fault points count; none where the log is only looked at.
    runtime: Option<Runtime>,
    /// Up to where a snapshot is durable; none where nobody takes any.
    saved: Option<watch::Receiver<Option<u64>>>,
}

fn key(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

impl LogStore {
    /// The log in this store.
    #[must_use]
    pub(crate) fn new(store: Arc<dyn Store>) -> LogStore {
        LogStore { store, runtime: None, saved: None }
    }

    /// The same, with this runtime's fault points.
    #[must_use]
    pub(crate) fn with_faults_of(self, runtime: &Runtime) -> LogStore {
        LogStore { runtime: Some(runtime.clone()), ..self }
    }

    /// The same, which removes nothing that no durable snapshot holds, by the index up to which one does.
    #[must_use]
    pub(crate) fn behind(self, saved: watch::Receiver<Option<u64>>) -> LogStore {
        LogStore { saved: Some(saved), ..self }
    }

    /// The entries from `from` (inclusive) to `to` (exclusive; none: the end).
    ///
    /// # Errors
    /// The disk's refusal, or a damaged entry.
    pub(crate) fn entries(&self, from: u64, to: Option<u64>) -> Result<Vec<Entry>, RecordError> {
        if to.is_some_and(|to| to <= from) {
            return Ok(Vec::new());
        }
        let to = to.map(key);
        let to = to.as_ref().map(|to| to.as_slice());
        let rows = self.store.scan(LOG_TABLE, &key(from), to, Direction::Forward, usize::MAX)?;
        rows.iter().map(|(key, bytes)| records::decode(key, bytes)).collect()
    }

    /// Returns the first entries of `from..to` that fit [`MESSAGE_BYTES`], and at least one. An entry may hold a whole
    /// configuration, and a follower that is behind would never catch up if its messages always timed out.
    fn entries_for_message(&self, from: u64, to: u64) -> Result<Vec<Entry>, RecordError> {
        let rows = self.store.scan(
            LOG_TABLE,
            &key(from),
            Some(&key(to)),
            Direction::Forward,
            usize::MAX,
        )?;
        let (mut entries, mut total) = (Vec::new(), 0);
        for (key, bytes) in &rows {
            total += bytes.len();
            if total > MESSAGE_BYTES && !entries.is_empty() {
                break;
            }
            entries.push(records::decode(key, bytes)?);
        }
        Ok(entries)
    }

    /// Whether anything was ever voted or entered.
    ///
    /// # Errors
    /// The disk's refusal, or a damaged record.
    pub(crate) fn is_used(&self) -> Result<bool, RecordError> {
        let vote: Option<Vote> = records::read(&*self.store, META_TABLE, VOTE_KEY)?;
        let purged: Option<LogId> = records::read(&*self.store, META_TABLE, PURGED_KEY)?;
        let first = self.store.scan(LOG_TABLE, &[], None, Direction::Forward, 1)?;
        Ok(vote.is_some() || purged.is_some() || !first.is_empty())
    }

    fn last(&self) -> Result<Option<LogId>, RecordError> {
        let rows = self.store.scan(LOG_TABLE, &[], None, Direction::Reverse, 1)?;
        let Some((key, bytes)) = rows.first() else { return Ok(None) };
        let entry: Entry = records::decode(key, bytes)?;
        Ok(Some(entry.log_id))
    }

    async fn put<T: serde::Serialize>(
        &self,
        key: &'static [u8],
        value: &T,
        durability: Durability,
    ) -> Result<(), RecordError> {
        let mut batch = Batch::new();
        batch.put(META_TABLE, key, records::encode(key, value)?);
        Ok(self.store.write(batch, durability).await?)
    }

    async fn write(&self, batch: Batch, durability: Durability) -> Result<(), RecordError> {
        Ok(self.store.write(batch, durability).await?)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(from) => from.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(to) => to.checked_add(1),
            Bound::Excluded(to) => Some(*to),
            Bound::Unbounded => None,
        };
        self.entries(from, to).map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        records::read(&*self.store, META_TABLE, VOTE_KEY).map_err(io::Error::other)
    }

    async fn limited_get_log_entries(&mut self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        self.entries_for_message(from, to).map_err(io::Error::other)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let purged: Option<LogId> =
            records::read(&*self.store, META_TABLE, PURGED_KEY).map_err(io::Error::other)?;
        let last = self.last().map_err(io::Error::other)?;
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // A deliberate fault: a vote that is given is forgotten on restart.
        if self.runtime.as_ref().is_some_and(|it| it.fault("coordinator.vote_not_persisted")) {
            return Ok(());
        }
        self.put(VOTE_KEY, vote, Durability::Synced).await.map_err(io::Error::other)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // Only spares a restart the wait for a leader; an older one is as true.
        self.put(COMMITTED_KEY, &committed, Durability::Buffered).await.map_err(io::Error::other)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let read: Option<Option<LogId>> =
            records::read(&*self.store, META_TABLE, COMMITTED_KEY).map_err(io::Error::other)?;
        Ok(read.flatten())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut batch = Batch::new();
        for entry in entries {
            let key = key(entry.log_id.index).to_vec();
            let bytes = records::encode(&key, &entry).map_err(io::Error::other)?;
            batch.put(LOG_TABLE, key, bytes);
        }
        self.write(batch, Durability::Synced).await.map_err(io::Error::other)?;
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let mut batch = Batch::new();
        batch.delete_range(LOG_TABLE, key(last.next_index()).to_vec(), &[0xff; 9][..]);
        self.write(batch, Durability::Synced).await.map_err(io::Error::other)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        // Raft also removes what a snapshot replaces that has only just been received, and is being written. A
        // coordinator that ended in between would have neither, and would never start again.
        if let Some(saved) = &mut self.saved
            && saved.wait_for(|saved| *saved >= Some(log_id.index)).await.is_err()
        {
            return Err(io::Error::other("the snapshot that replaces the entries was not written"));
        }
        // Writes keep their order.
        let written = async {
            let mut batch = Batch::new();
            batch.put(META_TABLE, PURGED_KEY, records::encode(PURGED_KEY, &log_id)?);
            let end = key(log_id.index.saturating_add(1)).to_vec();
            batch.delete_range(LOG_TABLE, key(0).to_vec(), end);
            self.write(batch, Durability::Buffered).await
        };
        written.await.map_err(io::Error::other)
    }
}
