//! Finds the row that a key had at one version in the chunks of the archive. One value serves one read.

use std::sync::Arc;

use plinth_store::{Reader, StoreError};
use plinth_types::{Key, Row, Tag, Version};

use super::chunk::Chunk;
use super::chunk_cache::ChunkCache;
use super::segment::{ChunkName, Chunks, SegmentKeys, SegmentPart, damaged, open_chunk};
use super::writer_ranges::WriterRanges;
use crate::format::tables::META;

/// A scan counts as reading this many bytes beside its rows.
pub(super) const SCAN_COST: usize = 8 << 10;
/// The search of a cached chunk counts as reading this many bytes.
const CACHED_COST: usize = 256;

pub(super) struct ReplacedRows<'a> {
    pub(super) store: &'a dyn Reader,
    /// The segments with later changes. Those of one tag ascend.
    pub(super) segments: &'a [SegmentPart],
    pub(super) writer_ranges: &'a WriterRanges,
    pub(super) version: Version,
    pub(super) cache: &'a ChunkCache,
    pub(super) cache_bytes: usize,
    /// The bytes read so far.
    pub(super) work: usize,
}

impl ReplacedRows<'_> {
    /// Returns the row before a key's first later change in the chunk that the index names.
    pub(super) fn indexed(
        &mut self,
        key: &Key,
        segment: SegmentPart,
        name: ChunkName,
    ) -> Result<Option<Row>, StoreError> {
        let id = (segment.writer, name.last, name.number);
        self.work += CACHED_COST;
        let chunk = match self.cache.get(id) {
            Some(chunk) => chunk,
            None => {
                let row = SegmentKeys::new(segment.writer, segment.first).chunk(name);
                let bytes = self.store.get(META, row.as_bytes())?;
                let chunk = open_chunk(&bytes.ok_or_else(|| damaged("a chunk is missing"))?)?;
                self.work += chunk.size();
                self.cache.insert(id, chunk, Version(u64::MAX), self.cache_bytes)
            }
        };

        let change = chunk.changes_after(self.version).find(|it| it.is_of(key));
        Ok(change.ok_or_else(|| damaged("a chunk lacks an indexed change"))?.previous())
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
            let Some(previous) = self.replaced_at(key, changed)? else { return Ok(None) };
            row = previous;
            if row.as_ref().is_some_and(|row| row.changed >= Some(changed)) {
                return Err(damaged("a replaced row is not older than its change"));
            }
        }
        Ok(row)
    }

    /// Returns the row before a key's change at a version, or `None` if the first chunk with that version has no such change.
    fn replaced_at(
        &mut self,
        key: &Key,
        version: Version,
    ) -> Result<Option<Option<Row>>, StoreError> {
        // The parents of a merge wrote at the same time, so each writer has one segment that can span the version.
        let mut tried: Vec<Tag> = Vec::new();
        for &segment in self.segments.iter().rev() {
            let is_candidate = segment.first <= version && !tried.contains(&segment.writer);
            if !is_candidate || !self.writer_ranges.contains(segment.writer, key.as_bytes()) {
                continue;
            }
            if let Some(chunk) = self.first_chunk_from(segment, version)? {
                let mut own =
                    chunk.changes_after(version.minus(1)).take_while(|it| it.version() == version);
                if let Some(change) = own.find(|it| it.is_of(key)) {
                    return Ok(Some(change.previous()));
                }
            }
            tried.push(segment.writer);
        }
        Ok(None)
    }

    fn first_chunk_from(
        &mut self,
        segment: SegmentPart,
        version: Version,
    ) -> Result<Option<Arc<Chunk>>, StoreError> {
        self.work += CACHED_COST;
        if let Some(chunk) = self.cache.first_from(segment.writer, version) {
            return Ok(Some(chunk));
        }

        self.work += SCAN_COST;
        let first = Chunks::new(self.store, segment, version.minus(1), 1).next()?;
        Ok(first.map(|(name, chunk)| {
            self.work += chunk.size();
            self.cache.insert(
                (segment.writer, name.last, name.number),
                chunk,
                version,
                self.cache_bytes,
            )
        }))
    }
}
