//! *Remnants*: the changes of quiet tenants that outlast their segments.
//!
//! All keys of a shard share its archive. If a tenant writes 100 MB a second to `loud/`, the limit
//! on bytes expires everybody's changes after ten seconds, and a listing of `quiet/` would fail at
//! its next page. Before a segment expires early, an `Extraction` therefore copies the changes of
//! the ranges that wrote little into a remnant, which expires by age.
//!
//! A remnant states a fact about the past: these are all changes of some ranges between two
//! versions, except where it lists a range as *dropped*. No split, merge or move can make that
//! false, so remnants belong to the storage, and not to a shard. A read below an archive's floor is
//! served if remnants lead from its version to that floor without a gap, and is otherwise refused.
//!
//! | row in the table `meta` | content |
//! |---|---|
//! | `remnant/`, writer and name | the description |
//! | those of a segment | the changes, with an index entry for every replaced row |
//!
//! Both are written and deleted in one batch. The segment's writer is the shard's tag with the
//! highest bit set, so no archive deletes it.
//!
//! Large values are copied into [value files](crate::format::value_files) that only remnants use.
//! Their original files mostly hold the loud tenant's garbage, and in the table `meta` a deleted
//! secret would stay on disk until some compaction.

mod extraction;

use std::collections::BTreeMap;

use plinth_api::storage::HistoryLimits;
use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Direction, Reader, StoreError};
use plinth_types::{Key, KeyRange, RangeVersions, Tag, Version};
use serde::{Deserialize, Serialize};

pub(crate) use self::extraction::{Extraction, tenant_borders};
use super::segment::{REMNANT_BIT, SegmentKeys, SegmentPart};
use crate::format::tables::META;

const PREFIX: &[u8] = b"remnant/";
const PREFIX_END: &[u8] = b"remnant0";
const FORMAT: u8 = 1;
/// Remnants may take this fraction of the history's limit, in addition to it.
const LIMIT_FRACTION: u64 = 4;
/// A description counts as this many bytes, which also bounds the number of remnants.
const DESCRIPTION_BYTES: u64 = 1 << 10;

/// Returns the bytes that all remnants may take. The limits are those of the whole storage.
const fn budget(limits: HistoryLimits) -> u64 {
    limits.bytes / LIMIT_FRACTION
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Remnant {
    writer: Tag,
    /// The users' keys that the shard had.
    ranges: Vec<KeyRange>,
    /// The remnant has the changes after this version, up to `through`.
    after: Version,
    through: Version,
    /// The version of the last change that was kept, or `after` without any.
    last: Version,
    /// The last version at which each range has a change or a replaced row that was not kept.
    dropped: RangeVersions,
    /// The bytes of the kept changes, by the first key of each tenant's range.
    usage: BTreeMap<Key, u64>,
    first_ms: u64,
    last_ms: u64,
    /// True once the rows may be deleted at any moment.
    #[serde(skip)]
    has_expired: bool,
}

impl Remnant {
    fn name(&self) -> Version {
        self.after.plus(1)
    }

    fn bytes(&self) -> u64 {
        DESCRIPTION_BYTES + self.usage.values().sum::<u64>()
    }

    /// Returns true if the remnant spans a version, and has all of its later changes of a range.
    fn continues(&self, range: &KeyRange, version: Version) -> bool {
        !self.has_expired
            && (self.after..self.through).contains(&version)
            && self.ranges.iter().any(|own| own.covers(range))
            && !self.dropped.is_after(range, version)
    }

    /// Returns the segment, if it has a change after a version.
    fn part_after(&self, version: Version) -> Option<SegmentPart> {
        let part = SegmentPart { writer: self.writer, first: self.name(), last: self.last };
        (self.last > version.max(self.after)).then_some(part)
    }

    fn row_key(&self) -> Vec<u8> {
        [PREFIX, &self.writer.0.to_be_bytes(), &self.name().0.to_be_bytes()].concat()
    }

    fn put(&self, batch: &mut Batch) -> Result<(), RecordError> {
        batch.put(META, self.row_key(), record::seal(FORMAT, self)?);
        Ok(())
    }

    fn delete(&self, batch: &mut Batch) {
        let [from, to] = [self.name(), self.name().plus(1)]
            .map(|name| SegmentKeys::new(self.writer, name).start());
        batch.delete_range(META, from, to);
        batch.delete(META, self.row_key());
    }
}

/// The remnants on a storage's disk.
#[derive(Clone, Debug, Default)]
pub struct Remnants {
    /// The remnants of one writer ascend, and do not overlap.
    all: Vec<Remnant>,
    /// True if the descriptions are damaged. The rows of all remnants must then be deleted.
    has_garbage: bool,
}

impl Remnants {
    /// Reads the descriptions. If one is damaged, all remnants are given up.
    pub(crate) fn read(store: &dyn Reader) -> Result<Remnants, StoreError> {
        let damaged = Remnants { all: Vec::new(), has_garbage: true };
        let rows = match store.scan(META, PREFIX, Some(PREFIX_END), Direction::Forward, usize::MAX)
        {
            Err(StoreError::Corrupt { .. }) => return Ok(damaged),
            rows => rows?,
        };

        let all: Result<Vec<Remnant>, RecordError> =
            rows.iter().map(|(_, bytes)| record::open(FORMAT, bytes)).collect();
        Ok(all.map_or(damaged, |all| Remnants { all, has_garbage: false }))
    }

    /// Returns true if the disk has no row of any remnant.
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty() && !self.has_garbage
    }

    /// Returns the size before compression, about.
    pub(crate) fn bytes(&self) -> u64 {
        self.all.iter().map(Remnant::bytes).sum()
    }

    /// Returns the segments with all changes of a range after a version and up to `floor`, oldest
    /// first. Returns `None` if some change may be missing.
    pub(crate) fn segments_between(
        &self,
        range: &KeyRange,
        version: Version,
        floor: Version,
    ) -> Option<Vec<SegmentPart>> {
        let mut parts = Vec::new();
        let mut reached = version;
        while reached < floor {
            let remnant = self.all.iter().find(|remnant| remnant.continues(range, reached))?;
            parts.extend(remnant.part_after(reached));
            reached = remnant.through;
        }
        Some(parts)
    }

    /// Returns a later version up to which one remnant has all changes of some ranges, and the
    /// segment with them if there are any.
    pub(crate) fn next_changes(
        &self,
        ranges: &[KeyRange],
        after: Version,
    ) -> Option<(Version, Option<SegmentPart>)> {
        let (first, others) = ranges.split_first()?;
        let remnant = self.all.iter().find(|remnant| {
            remnant.continues(first, after)
                && others.iter().all(|range| remnant.continues(range, after))
        })?;
        Some((remnant.through, remnant.part_after(after)))
    }

    /// Stops serving the remnants that exceed the storage's limits, and returns the write that
    /// deletes them, if there are any. Call [`Remnants::forget_expired`] once it has succeeded.
    pub(crate) fn expire(&mut self, limits: HistoryLimits, now_ms: u64) -> Option<Batch> {
        let mut batch = Batch::new();
        if self.has_garbage {
            let [from, to] = [REMNANT_BIT, u32::MAX]
                .map(|writer| SegmentKeys::new(Tag(writer), Version::ZERO).start());
            batch.delete_range(META, from, to);
            batch.delete_range(META, PREFIX, PREFIX_END);
        }

        // An extraction stays within the budget, but the budget shrinks as the disk fills.
        let mut bytes = self.bytes();
        let mut oldest_first: Vec<&mut Remnant> = self.all.iter_mut().collect();
        oldest_first.sort_by_key(|remnant| remnant.through);
        for remnant in oldest_first {
            remnant.has_expired |=
                now_ms.abs_diff(remnant.last_ms) >= limits.ms || bytes > budget(limits);
            if remnant.has_expired {
                bytes -= remnant.bytes();
                remnant.delete(&mut batch);
            }
        }
        (!batch.0.is_empty()).then_some(batch)
    }

    /// Records that the write from [`Remnants::expire`] has succeeded.
    pub(crate) fn forget_expired(&mut self) {
        self.all.retain(|remnant| !remnant.has_expired);
        self.has_garbage = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(name: &str) -> KeyRange {
        KeyRange::of_prefix(&name.into())
    }

    /// Returns a remnant of 10 KiB, which was written at the time `through`.
    fn remnant(tag: u32, range: KeyRange, after: u64, through: u64) -> Remnant {
        Remnant {
            writer: Tag(tag | REMNANT_BIT),
            ranges: vec![range],
            after: Version(after),
            through: Version(through),
            last: Version(through),
            dropped: RangeVersions::default(),
            usage: [(Key::default(), 9 << 10)].into(),
            first_ms: through,
            last_ms: through,
            has_expired: false,
        }
    }

    /// Returns the names of the segments that lead from a version to a floor.
    fn names(remnants: &Remnants, range: &KeyRange, version: u64, floor: u64) -> Option<Vec<u64>> {
        let parts = remnants.segments_between(range, Version(version), Version(floor))?;
        Some(parts.iter().map(|part| part.first.0).collect())
    }

    #[test]
    fn a_read_crosses_a_split_but_no_gap_and_no_dropped_change() {
        let mut parent = remnant(1, KeyRange::user_keys(), 10, 20);
        parent.dropped.add_exactly(&"a/x".into(), None, Version(15));
        let all = vec![parent, remnant(2, prefix("a/"), 18, 30), remnant(2, prefix("a/"), 35, 40)];
        let remnants = Remnants { all, has_garbage: false };

        assert_eq!(names(&remnants, &prefix("a/y"), 10, 30), Some(vec![11, 19]));
        assert_eq!(names(&remnants, &prefix("a/y"), 9, 30), None);
        assert_eq!(names(&remnants, &prefix("a/y"), 10, 40), None);
        assert_eq!(names(&remnants, &prefix("a/"), 14, 30), None);
        assert_eq!(names(&remnants, &prefix("a/"), 15, 30), Some(vec![11, 19]));
        assert_eq!(names(&remnants, &prefix("b/"), 10, 20), Some(vec![11]));
        assert_eq!(names(&remnants, &prefix("b/"), 10, 30), None);
    }

    #[test]
    fn remnants_expire_by_age_and_yield_to_a_full_disk() {
        let all = [10, 20, 30].map(|after| remnant(1, prefix("a/"), after, after + 10)).into();
        let mut remnants = Remnants { all, has_garbage: false };
        let limits = |bytes| HistoryLimits { ms: 100, bytes };
        assert!(remnants.expire(limits(120 << 10), 119).is_none());

        // Reads are refused before the deletion is written, and a failed deletion is repeated.
        assert!(remnants.expire(limits(120 << 10), 120).is_some());
        assert_eq!(names(&remnants, &prefix("a/"), 10, 40), None);
        assert!(remnants.expire(limits(120 << 10), 119).is_some());
        remnants.forget_expired();
        assert_eq!(names(&remnants, &prefix("a/"), 20, 40), Some(vec![21, 31]));

        for (limit, remaining) in [(40 << 10, 10 << 10), (0, 0)] {
            assert!(remnants.expire(limits(limit), 120).is_some());
            remnants.forget_expired();
            assert_eq!(remnants.bytes(), remaining);
        }
    }
}
