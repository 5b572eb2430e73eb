//! Finds the row that a key had at one version in the chunks of the archive. One value serves one read.

use std::collections::VecDeque;

use plinth_api::storage::RowChange;
use plinth_store::{Direction, Reader, StoreError};
use plinth_types::{Key, Row, Tag, Version};

use super::segment::{SegmentKeys, damaged, open_chunk};
use crate::tables::{self, META};

/// Neighbouring keys are often changed together, so they lead through the same chunks. A read keeps this many.
const KEPT_CHUNKS: usize = 32;
const KEPT_BYTES: usize = 1 << 20;
/// A scan counts as reading this many bytes beside its rows.
pub(super) const SCAN_COST: usize = 8 << 10;

struct Chunk {
    key: Key,
    bytes: usize,
    changes: Vec<RowChange>,
    /// No earlier chunk of the same tag has this version or a later one.
    first_from: Version,
}

impl Chunk {
    /// Returns true if this is the first chunk with a version, and has a change of `key` at it.
    fn begins(&self, key: &Key, version: Version) -> bool {
        let onward = &self.changes[self.changes.partition_point(|it| it.version < version)..];
        let mut own = onward.iter().take_while(|it| it.version == version);
        self.first_from <= version && own.any(|it| it.key == *key && it.to.is_none())
    }

    /// Returns the row before a key's first change after `version`.
    fn row_before(&self, key: &Key, version: Version) -> Result<Option<Row>, StoreError> {
        let is_next = |it: &&RowChange| it.version > version && it.key == *key && it.to.is_none();
        let change = self.changes.iter().find(is_next);
        Ok(change.ok_or_else(|| damaged("a chunk lacks an indexed change"))?.previous.clone())
    }
}

pub(super) struct ReplacedRows<'a> {
    store: &'a dyn Reader,
    /// The segments with later changes, each with the tag that wrote it. Those of one tag ascend.
    segments: &'a [(Tag, Version)],
    version: Version,
    /// The newest first.
    chunks: VecDeque<Chunk>,
    /// The bytes read so far.
    work: usize,
}

impl<'a> ReplacedRows<'a> {
    pub(super) fn new(
        store: &'a dyn Reader,
        segments: &'a [(Tag, Version)],
        version: Version,
    ) -> ReplacedRows<'a> {
        ReplacedRows { store, segments, version, chunks: VecDeque::new(), work: 0 }
    }

    pub(super) fn work(&self) -> usize {
        self.work
    }

    /// Returns the row before a key's first later change in the chunk that the index names.
    pub(super) fn indexed(&mut self, key: &Key, chunk: Key) -> Result<Option<Row>, StoreError> {
        let version = self.version;
        if let Some(kept) = self.chunks.iter().find(|it| it.key == chunk) {
            return kept.row_before(key, version);
        }
        let bytes = self.store.get(META, chunk.as_bytes())?;
        let bytes = bytes.ok_or_else(|| damaged("a chunk is missing"))?;
        self.load(chunk, &bytes)?.row_before(key, version)
    }

    /// Follows a row back through the changes without an index entry, to the key's row at the read's version.
    pub(super) fn rewind(
        &mut self,
        key: &Key,
        mut row: Option<Row>,
    ) -> Result<Option<Row>, StoreError> {
        let version = self.version;
        while let Some(Row { changed: Some(changed), created, .. }) = row
            && changed > version
        {
            // If the key had an earlier life at the version, the index would have led to its deletion.
            if created > Some(version) {
                return Ok(None);
            }
            // An imported row has the versions of another cluster, and no change here. The import came after the read's
            // version, because it moves this cluster's versions beyond those.
            let Some(chunk) = self.find(key, changed)? else { return Ok(None) };
            row = chunk.row_before(key, version)?;
            if row.as_ref().is_some_and(|row| row.changed >= Some(changed)) {
                return Err(damaged("a replaced row is not older than its change"));
            }
        }
        Ok(row)
    }

    /// Returns the first chunk with a version, if it has a change of `key` at that version.
    fn find(&mut self, key: &Key, version: Version) -> Result<Option<&Chunk>, StoreError> {
        if let Some(index) = self.chunks.iter().position(|it| it.begins(key, version)) {
            return Ok(self.chunks.get(index));
        }
        // The parents of a merge wrote at the same time, so each writer has one segment that can span the version.
        let mut writers = Vec::new();
        for &(writer, segment) in self.segments.iter().rev() {
            if segment > version || writers.contains(&writer) {
                continue;
            }
            writers.push(writer);
            let onward = SegmentKeys::new(writer, segment).chunks_after(version.minus(1));
            self.work += SCAN_COST;
            let first = tables::scan(self.store, META, &onward, Direction::Forward, 1)?.rows.pop();
            let Some((name, bytes)) = first else { continue };
            let chunk = self.load(Key(name), &bytes)?;
            chunk.first_from = chunk.first_from.min(version);
            if chunk.begins(key, version) {
                return Ok(self.chunks.front());
            }
        }
        Ok(None)
    }

    fn load(&mut self, key: Key, bytes: &[u8]) -> Result<&mut Chunk, StoreError> {
        self.work += bytes.len();
        let changes = open_chunk(bytes)?;
        let first_from = changes.first().map_or(Version::ZERO, |first| first.version.plus(1));
        self.chunks.retain(|it| it.key != key);
        self.chunks.truncate(KEPT_CHUNKS - 1);
        while self.chunks.iter().map(|it| it.bytes).sum::<usize>() > KEPT_BYTES {
            self.chunks.pop_back();
        }
        self.chunks.push_front(Chunk { key, bytes: bytes.len(), changes, first_from });
        Ok(&mut self.chunks[0])
    }
}
