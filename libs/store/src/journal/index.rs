//! Where each row of a store is in its journal. The rows' values stay on the disk.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use plinth_journal::{File, Position};

use super::codec::Recorded;
use crate::{Direction, Table};

/// Where a row's value is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) position: Position,
    pub(super) length: u32,
    pub(super) checksum: u32,
}

/// A segment of the journal, as far as rows are concerned.
struct Segment {
    file: Arc<dyn File>,
    /// Bytes of rows that count.
    live: u64,
}

/// What a row costs beside its value, about, in bytes.
const ROW_OVERHEAD: u64 = 64;

#[derive(Default)]
pub(super) struct Index {
    tables: BTreeMap<Table, BTreeMap<Bytes, Row>>,
    segments: BTreeMap<u32, Segment>,
}

impl Index {
    pub(super) fn new(tables: &[Table]) -> Index {
        let tables = tables.iter().map(|table| (*table, BTreeMap::new())).collect();
        Index { tables, segments: BTreeMap::new() }
    }

    /// A declared table by its name.
    pub(super) fn table(&self, name: &str) -> Option<Table> {
        self.tables.get_key_value(name).map(|(table, _)| *table)
    }

    pub(super) fn has_table(&self, table: Table) -> bool {
        self.tables.contains_key(table)
    }

    /// Takes up a change of the entry at a position.
    ///
    /// # Errors
    /// The change names an undeclared table. The error is the table's name.
    pub(super) fn apply<'a>(
        &mut self,
        entry: Position,
        change: Recorded<'a>,
    ) -> Result<(), &'a str> {
        match change {
            Recorded::Put { table, key, value, checksum } => {
                let position = Position { offset: entry.offset + value.start, ..entry };
                let row = Row { position, length: value.end - value.start, checksum };
                let rows = self.tables.get_mut(table).ok_or(table)?;
                // A key that stays keeps its memory.
                let before = match rows.get_mut(key) {
                    Some(known) => Some(std::mem::replace(known, row)),
                    None => rows.insert(Bytes::copy_from_slice(key), row),
                };
                self.count(row, true);
                before.into_iter().for_each(|row| self.count(row, false));
            }
            Recorded::Delete { table, key } => {
                let gone = self.tables.get_mut(table).ok_or(table)?.remove(key);
                gone.into_iter().for_each(|row| self.count(row, false));
            }
            Recorded::DeleteRange { table, from, to } => {
                let rows = self.tables.get_mut(table).ok_or(table)?;
                let gone: Vec<Bytes> =
                    range(rows, from, Some(to)).map(|(key, _)| key.clone()).collect();
                let gone: Vec<Row> = gone.iter().filter_map(|key| rows.remove(key)).collect();
                gone.into_iter().for_each(|row| self.count(row, false));
            }
        }
        Ok(())
    }

    fn count(&mut self, row: Row, is_added: bool) {
        if let Some(segment) = self.segments.get_mut(&row.position.segment) {
            let bytes = u64::from(row.length) + ROW_OVERHEAD;
            segment.live =
                if is_added { segment.live + bytes } else { segment.live.saturating_sub(bytes) };
        }
    }

    /// Names a segment before rows of it come.
    pub(super) fn add_segment(&mut self, number: u32, file: &Arc<dyn File>) {
        self.segments.entry(number).or_insert_with(|| Segment { file: Arc::clone(file), live: 0 });
    }

    pub(super) fn remove_segment(&mut self, number: u32) {
        self.segments.remove(&number);
    }

    /// Bytes of a segment's rows that count.
    pub(super) fn live(&self, number: u32) -> u64 {
        self.segments.get(&number).map_or(0, |segment| segment.live)
    }

    /// Bytes of all rows.
    pub(super) fn all_live(&self) -> u64 {
        self.segments.values().map(|segment| segment.live).sum()
    }

    /// A row with the file that it is in, which can be read after its segment was removed.
    pub(super) fn row(&self, table: Table, key: &[u8]) -> Option<(Row, Arc<dyn File>)> {
        self.with_file(*self.tables.get(table)?.get(key)?)
    }

    pub(super) fn rows(
        &self,
        table: Table,
        (from, to): (&[u8], Option<&[u8]>),
        direction: Direction,
        limit: usize,
    ) -> Vec<(Bytes, Row, Arc<dyn File>)> {
        let Some(rows) = self.tables.get(table) else { return Vec::new() };
        let found = range(rows, from, to);
        let whole = |(key, row): (&Bytes, &Row)| {
            self.with_file(*row).map(|(row, file)| (key.clone(), row, file))
        };
        match direction {
            Direction::Forward => found.take(limit).filter_map(whole).collect(),
            Direction::Reverse => found.rev().take(limit).filter_map(whole).collect(),
        }
    }

    fn with_file(&self, row: Row) -> Option<(Row, Arc<dyn File>)> {
        self.segments.get(&row.position.segment).map(|segment| (row, Arc::clone(&segment.file)))
    }

    /// Whether this is where a row's value is.
    pub(super) fn is_live(&self, table: Table, key: &[u8], position: Position) -> bool {
        let row = self.tables.get(table).and_then(|rows| rows.get(key));
        row.is_some_and(|row| row.position == position)
    }
}

/// Rows from a key to another; none where the range is empty, which `BTreeMap::range` would not take.
fn range<'a>(
    rows: &'a BTreeMap<Bytes, Row>,
    from: &[u8],
    to: Option<&[u8]>,
) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a Row)> + use<'a> {
    let is_empty = to.is_some_and(|to| from >= to);
    let to = to.map_or(Bound::Unbounded, Bound::Excluded);
    let found = (!is_empty).then(|| rows.range::<[u8], _>((Bound::Included(from), to)));
    found.into_iter().flatten()
}
