//! Writes a large sorted batch as one table file, which RocksDB adds to the lowest level that it fits into.
//!
//! The rows then skip the write-ahead log, the memtable and the compactions of the levels above. The write stays atomic,
//! because one synced record of the manifest adds the file.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::{fs, io};

use plinth_store::{Batch, Change, Table};
use rocksdb::{IngestExternalFileOptions, Options, SstFileWriter};

use crate::engine::Engine;
use crate::log_file::mark_manifest;

/// The table file while it is written.
const FILE: &str = ".plinth-ingestion";

/// Ingests the batches of one table.
pub(crate) struct Ingester {
    table: Table,
    options: Options,
    /// Smaller batches would leave too many files, because no compaction merges those of the last level.
    least_bytes: usize,
    path: PathBuf,
}

impl Ingester {
    /// Frees the space of the file that a crash has left.
    pub(crate) fn open(
        directory: &Path,
        table: Table,
        options: Options,
        least_bytes: usize,
    ) -> Ingester {
        let ingester = Ingester { table, options, least_bytes, path: directory.join(FILE) };
        let _ = ingester.remove_file();
        ingester
    }

    /// Returns true if a batch is large, and has only puts of ascending keys into this table.
    pub(crate) fn accepts(&self, batch: &Batch) -> bool {
        let ascends = |a: &Change, b: &Change| matches!((a, b), (Change::Put(_, a, _), Change::Put(_, b, _)) if a < b);
        // Most batches end with a change of another table.
        batch.0.iter().rev().all(|it| matches!(it, Change::Put(table, ..) if *table == self.table))
            && size(batch) >= self.least_bytes
            && batch.0.is_sorted_by(ascends)
    }

    /// Makes an accepted batch durable. Returns false if it must be written in the ordinary way, which then also reports
    /// any failure of the disk.
    pub(crate) fn write(&self, engine: &Engine, batch: &Batch) -> bool {
        let result = self.ingest(engine, batch);
        if let Err(error) = &result {
            tracing::debug!(%error, "cannot ingest a table file; using the write-ahead log");
            let _ = self.remove_file();
        }
        result.is_ok()
    }

    fn ingest(&self, engine: &Engine, batch: &Batch) -> Result<(), Box<dyn Error>> {
        engine.check_room(size(batch))?;
        // RocksDB moves a file by linking and unlinking it. A leftover may thus be a live file, which must not be truncated.
        self.remove_file()?;

        let mut file = SstFileWriter::create(&self.options);
        file.open(&self.path)?;
        for change in &batch.0 {
            let Change::Put(_, key, value) = change else {
                unreachable!("the batch was not accepted")
            };
            file.put(key, value)?;
        }
        file.finish()?;

        // A file that overlaps a memtable is refused. To wait for the flush could block the recovery from a full disk.
        let mut options = IngestExternalFileOptions::default();
        options.set_allow_blocking_flush(false);
        options.set_move_files(true);
        let family = engine.table(self.table)?;
        engine.db().ingest_external_file_cf_opts(family, &options, vec![&self.path])?;

        // As after a flush, only the manifest knows of these rows. If this fails, the previous mark stays true.
        let _ = mark_manifest(Path::new(&engine.directory));
        engine.jobs.flush_bytes.fetch_add(file.file_size(), Relaxed);
        engine.jobs.ended.fetch_add(1, Relaxed);
        Ok(())
    }

    fn remove_file(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

fn size(batch: &Batch) -> usize {
    batch.0.iter().map(Change::size).sum()
}
