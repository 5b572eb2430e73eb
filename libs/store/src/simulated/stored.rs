//! What is below an open store of the simulated disk: tables, which stand for RocksDB, or a journal on pages.

use std::path::Path;

use bytes::Bytes;
use plinth_journal::{Options, PagedFiles, Saved};
use plinth_runtime::Random;

use super::at_most;
use super::content::{Content, Tables};
use crate::{Batch, Direction, JournalEngine, Rows, StoreError, Table};

/// Small, so that segments are begun and removed all the time.
const SEGMENT_SIZE: u32 = 32 << 10;

fn options(id: u64) -> Options {
    Options { segment_size: SEGMENT_SIZE, id, drops_damage: false }
}

/// What a store holds.
pub(super) enum Stored {
    Tables(Content),
    Journal(Journaled),
}

/// What a store had on the disk at one moment.
#[derive(Clone)]
pub(super) enum Backup {
    Tables(Tables),
    Journal(Saved, Vec<Table>),
}

/// The real journal on files that lose pages.
#[derive(Default)]
pub(super) struct Journaled {
    files: PagedFiles,
    tables: Vec<Table>,
    engine: Option<JournalEngine>,
    unsynced: usize,
}

impl Default for Stored {
    fn default() -> Self {
        Stored::Tables(Content::default())
    }
}

impl Stored {
    pub(super) fn journal() -> Stored {
        Stored::Journal(Journaled::default())
    }

    pub(super) fn restore(backup: &Backup) -> Stored {
        match backup {
            Backup::Tables(tables) => Stored::Tables(Content::of(tables.clone())),
            Backup::Journal(saved, tables) => Stored::Journal(Journaled {
                files: PagedFiles::restore(saved),
                tables: tables.clone(),
                ..Journaled::default()
            }),
        }
    }

    pub(super) fn back_up(&self) -> Backup {
        match self {
            Stored::Tables(content) => Backup::Tables(content.synced().clone()),
            Stored::Journal(journal) => {
                Backup::Journal(journal.files.save(), journal.tables.clone())
            }
        }
    }

    /// Opens it; what a process left behind is durable then. Answers whether its end was torn.
    pub(super) fn open(
        &mut self,
        directory: &Path,
        tables: &[Table],
        random: &dyn Random,
    ) -> Result<bool, StoreError> {
        match self {
            Stored::Tables(content) => {
                content.declare(tables).map_err(|table| {
                    super::io(
                        directory,
                        &format!("table {table} exists there and was not declared"),
                    )
                })?;
                content.sync();
                Ok(false)
            }
            Stored::Journal(journal) => {
                let options = options(random.next_u64());
                let (files, path) = (journal.files.clone(), directory.display().to_string());
                let (engine, is_torn) =
                    JournalEngine::open(&path, std::sync::Arc::new(files), options, tables)?;
                (journal.engine, journal.unsynced) = (Some(engine), 0);
                journal.tables = tables.to_vec();
                Ok(is_torn)
            }
        }
    }

    pub(super) fn undeclared(&self, batch: &Batch) -> Option<Table> {
        match self {
            Stored::Tables(content) => content.undeclared(batch),
            Stored::Journal(journal) => journal.engine.as_ref()?.undeclared(batch),
        }
    }

    /// Writes batches. Nothing of them is durable yet.
    pub(super) fn write(&mut self, batches: Vec<Batch>) -> Result<(), StoreError> {
        match self {
            Stored::Tables(content) => batches.into_iter().for_each(|batch| content.write(batch)),
            Stored::Journal(journal) => {
                journal.unsynced += batches.len();
                if let Some(engine) = &journal.engine {
                    engine.write(&batches.iter().collect::<Vec<_>>(), false)?;
                }
            }
        }
        Ok(())
    }

    /// Makes durable what was written. Answers how many batches that were.
    pub(super) fn sync(&mut self) -> Result<usize, StoreError> {
        match self {
            Stored::Tables(content) => Ok(content.sync()),
            Stored::Journal(journal) => {
                if let Some(engine) = &journal.engine {
                    engine.write(&[], true)?;
                }
                Ok(std::mem::take(&mut journal.unsynced))
            }
        }
    }

    /// What the store does by itself between writes.
    pub(super) fn tidy(&mut self, is_idle: bool) {
        if let Stored::Journal(Journaled { engine: Some(engine), .. }) = self {
            // A damaged row can make this fail. Reading the row reports the damage.
            let _ = engine.tidy(is_idle);
        }
    }

    /// Its process is gone.
    pub(super) fn close(&mut self) {
        if let Stored::Journal(journal) = self {
            journal.engine = None;
        }
    }

    /// Of what was not synced only a part is left: of tables some first batches, of a journal any sectors.
    pub(super) fn lose_power(&mut self, random: &dyn Random) {
        match self {
            Stored::Tables(content) => {
                let kept = at_most(random, content.unsynced());
                content.lose_power(kept);
            }
            Stored::Journal(journal) => {
                journal.unsynced = 0;
                journal.files.lose_power(&mut || random.next_u64());
            }
        }
    }

    pub(super) fn get(
        &self,
        directory: &Path,
        table: Table,
        key: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        match self {
            Stored::Tables(content) => content.get(directory, table, key),
            Stored::Journal(journal) => journal.engine(directory)?.get(table, key),
        }
    }

    pub(super) fn scan(
        &self,
        directory: &Path,
        table: Table,
        range: (&[u8], Option<&[u8]>),
        direction: Direction,
        limit: usize,
    ) -> Result<Rows, StoreError> {
        match self {
            Stored::Tables(content) => content.scan(directory, table, range, direction, limit),
            Stored::Journal(journal) => {
                journal.engine(directory)?.scan(table, range, direction, limit)
            }
        }
    }

    /// Damages a row, if there is one: it can't be read any more.
    pub(super) fn damage(&mut self, table: Table, key: &[u8]) -> bool {
        match self {
            Stored::Tables(content) => content.damage(table, key),
            Stored::Journal(journal) => journal
                .opened(|engine| engine.place(table, key))
                .is_some_and(|(file, offset)| journal.files.flip(&file, offset as usize, 1)),
        }
    }

    /// Turns a bit of a row's value, as a disk does that does not notice.
    pub(super) fn flip(&mut self, table: Table, key: &[u8], bit: usize) {
        match self {
            Stored::Tables(content) => _ = content.flip(table, key, bit),
            Stored::Journal(journal) => {
                journal.opened(|engine| {
                    let mut value = engine.get(table, key).ok()??.to_vec();
                    let bit = bit.checked_rem(value.len() * 8)?;
                    value[bit / 8] ^= 1 << (bit % 8);
                    let mut batch = Batch::new();
                    batch.put(table, Bytes::copy_from_slice(key), value);
                    engine.write(&[&batch], true).ok()
                });
            }
        }
    }

    /// Some neighbouring rows of a table, `most` at most, from a random one on; none where there are no rows.
    pub(super) fn block(&self, most: usize, random: &dyn Random) -> Option<(Table, Vec<Bytes>)> {
        match self {
            Stored::Tables(content) => {
                let first = at_most(random, content.rows_count().checked_sub(1)?);
                content.block(first, 1 + at_most(random, most - 1))
            }
            Stored::Journal(journal) => journal.opened(|engine| {
                let keys = |table: &Table| {
                    let rows = engine.keys(table);
                    (!rows.is_empty()).then_some((*table, rows))
                };
                let tables: Vec<(Table, Vec<Bytes>)> =
                    journal.tables.iter().filter_map(keys).collect();
                let (table, keys) =
                    tables.get(at_most(random, tables.len().checked_sub(1)?))?.clone();
                let first = at_most(random, keys.len() - 1);
                let count = 1 + at_most(random, most - 1);
                Some((table, keys.into_iter().skip(first).take(count).collect()))
            }),
        }
    }
}

impl Journaled {
    fn engine(&self, directory: &Path) -> Result<&JournalEngine, StoreError> {
        self.engine.as_ref().ok_or_else(|| super::handle_is_gone(directory))
    }

    /// Looks into the store, which nobody may have open.
    fn opened<T>(&self, look: impl FnOnce(&JournalEngine) -> Option<T>) -> Option<T> {
        if let Some(engine) = &self.engine {
            return look(engine);
        }
        let options = options(0);
        let files = std::sync::Arc::new(self.files.clone());
        let (engine, _) = JournalEngine::open("", files, options, &self.tables).ok()?;
        look(&engine)
    }
}
