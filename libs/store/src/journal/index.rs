//! Where each row of a store is in its journal. The rows' values stay on the disk.

use std::cmp::Reverse;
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

impl Row {
    /// The bytes that the row takes in its segment, approximately.
    pub(super) fn size(self) -> u64 {
        u64::from(self.length) + ROW_OVERHEAD
    }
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
            let bytes = row.size();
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

    /// The keys of a segment's rows, from its last row to its first. Visits every row of the index.
    pub(super) fn keys_in(&self, segment: u32) -> Vec<(Table, Bytes)> {
        let mut found = Vec::new();
        for (table, rows) in &self.tables {
            let rows = rows.iter().filter(|(_, row)| row.position.segment == segment);
            found.extend(rows.map(|(key, row)| (row.position.offset, *table, key.clone())));
        }
        found.sort_unstable_by_key(|(offset, ..)| Reverse(*offset));
        found.into_iter().map(|(_, table, key)| (table, key)).collect()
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
