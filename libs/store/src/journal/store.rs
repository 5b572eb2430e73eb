//! A journal as a store of the real disk: the engine, and the thread that writes to it.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_journal::{Files, Options};

use super::JournalEngine;
use crate::{
    Batch, Direction, DirectoryLock, Durability, Engine, GroupCommit, Reader, ScanLimit, Scanned,
    Store, StoreError, Table, undeclared_table,
};

/// An open store. Dropping it writes what was queued and closes it.
pub struct JournalStore {
    // The writer goes first: it ends its thread, which holds the engine too. The lock goes last.
    writer: GroupCommit,
    engine: Arc<JournalEngine>,
    _lock: Box<dyn DirectoryLock>,
}

impl JournalStore {
    /// Opens the store whose files are these, held by a lock. Answers also whether its end was torn. Blocks.
    ///
    /// # Errors
    /// As [`JournalEngine::open`].
    pub fn open(
        directory: &str,
        files: Arc<dyn Files>,
        options: Options,
        tables: &[Table],
        lock: Box<dyn DirectoryLock>,
    ) -> Result<(JournalStore, bool), StoreError> {
        let (engine, is_torn) = JournalEngine::open(directory, files, options, tables)?;
        let engine = Arc::new(engine);
        let writer = GroupCommit::start(Arc::clone(&engine))?;
        Ok((JournalStore { writer, engine, _lock: lock }, is_torn))
    }
}

impl Engine for JournalEngine {
    fn write(&self, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError> {
        JournalEngine::write(self, batches, is_synced)
    }

    fn tidy(&self, is_idle: bool) {
        // What does not succeed now is tried after the next write, and that write meets the disk's refusal too.
        let _ = JournalEngine::tidy(self, is_idle);
    }

    fn directory(&self) -> &str {
        &self.directory
    }
}

impl Reader for JournalStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.engine.get(table, key)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        Ok(limit.take(self.engine.scan(table, (from, to), direction, limit.rows)?))
    }
}

/// A journal keeps no values in memory.
struct NoCache;

impl Reader for NoCache {
    fn get(&self, _: Table, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Err(StoreError::NotCached)
    }

    fn scan_part(
        &self,
        _: Table,
        _: &[u8],
        _: Option<&[u8]>,
        _: Direction,
        _: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        Err(StoreError::NotCached)
    }
}

impl Store for JournalStore {
    fn cache(&self) -> &dyn Reader {
        &NoCache
    }

    fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        if let Some(table) = self.engine.undeclared(&batch) {
            let refusal = undeclared_table(&self.engine.directory, table);
            return futures::future::ready(Err(refusal)).boxed();
        }
        self.writer.write(batch, durability)
    }
}
