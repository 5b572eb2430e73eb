//! Hands history from parents to their children, so that watches, old reads and backups continue across a split or merge.
//!
//! Segments stay under the tag that wrote them. Each child refers to all of them and reads only its own keys.

use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Reader, StoreError};
use plinth_types::{KeyRange, Tag, Version};

use super::{
    Archive, EXTENT, Extent, FORMAT, INHERITED, RANGE_FLOORS, Segment, WRITER_RANGES, read_row,
    row_key,
};
use crate::format::history::segment::SegmentKeys;
use crate::format::history::summary::Summary;
use crate::format::history::writer_ranges::WriterRanges;
use crate::format::tables::META;

impl Extent {
    /// Adds the inherited segments that have not expired. If their list is damaged, the history begins after them.
    pub(super) fn read_inherited(
        &mut self,
        store: &dyn Reader,
        tag: Tag,
    ) -> Result<(), StoreError> {
        let key = row_key(INHERITED, tag);
        if store.get(META, &key) == Ok(None) {
            return Ok(());
        }
        match read_row::<Vec<(Tag, Segment)>>(store, &key)? {
            Some(inherited) => self.inherited = inherited,
            None => {
                let own = self.segments.first().map_or(self.through, |it| it.first.minus(1));
                self.floor = self.floor.max(own);
            }
        }
        self.inherited.retain(|(_, segment)| segment.last > self.floor);
        Ok(())
    }
}

impl Archive {
    /// Creates the archive of a child that begins at `through`. Each of the `siblings` counts its share of the bytes.
    pub(crate) fn inherit(
        parents: &[(Tag, &[KeyRange], &Archive)],
        through: Version,
        siblings: usize,
    ) -> Archive {
        let floors = parents.iter().map(|(.., archive)| archive.floor().min(through));
        // The successor of an abandoned shard has no parents, and does not know the keys that existed at `through`.
        let floor = floors.max().unwrap_or(through.plus(1));
        let mut child = Archive::default();
        let (mut inherited, mut child_ranges) = (Vec::new(), WriterRanges::default());
        for (tag, ranges, Archive { durable, range_floors, writer_ranges, .. }) in parents {
            for (writer, _) in durable.inherited.iter().filter(|(_, it)| it.last > floor) {
                child_ranges.add(*writer, &writer_ranges.restrict(*writer, ranges));
            }
            inherited.extend(&durable.inherited);
            inherited.extend(durable.segments.iter().map(|segment| (*tag, *segment)));
            for (from, to, version) in range_floors.overlapping(&KeyRange::all()) {
                child.range_floors.add_exactly(from, Some(to), version);
            }
        }
        inherited.retain(|(_, segment)| segment.last > floor);
        // The parents of a merge may have a common ancestor.
        inherited.sort_by_key(|(tag, segment)| (segment.last, *tag));
        inherited.dedup_by_key(|(tag, segment)| (segment.last, *tag));
        inherited.iter_mut().for_each(|(_, it)| it.bytes = it.bytes.div_ceil(siblings as u64));
        child.durable = Extent { floor, through, inherited, ..Extent::default() };
        child.writer_ranges = child_ranges.into();
        child
    }

    /// Adds the rows that describe a child's new archive.
    pub(crate) fn put_inherited(&self, batch: &mut Batch, tag: Tag) -> Result<(), RecordError> {
        batch.put(META, row_key(EXTENT, tag), record::seal(FORMAT, &self.durable)?);
        batch.put(META, row_key(RANGE_FLOORS, tag), record::seal(FORMAT, &self.range_floors)?);
        batch.put(META, row_key(INHERITED, tag), record::seal(FORMAT, &self.durable.inherited)?);
        batch.put(META, row_key(WRITER_RANGES, tag), record::seal(FORMAT, &*self.writer_ranges)?);
        Ok(())
    }

    /// Returns true if this archive would need a segment of `ancestor` after a restart.
    pub(crate) fn refers_to(&self, ancestor: Tag) -> bool {
        self.durable.inherited.iter().any(|(tag, _)| *tag == ancestor)
    }

    /// Removes the rows that describe a tag's archive.
    pub(crate) fn delete_extent(batch: &mut Batch, tag: Tag) {
        for prefix in [EXTENT, RANGE_FLOORS, INHERITED, WRITER_RANGES] {
            batch.delete(META, row_key(prefix, tag));
        }
    }

    /// Removes the segments that a tag has written, and its summary.
    pub(crate) fn delete_segments(batch: &mut Batch, tag: Tag) {
        let [from, to] = [0, u64::MAX].map(|it| SegmentKeys::new(tag, Version(it)).start());
        batch.delete_range(META, from, to);
        Summary::delete(batch, tag);
    }
}
