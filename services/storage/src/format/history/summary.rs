//! A bounded summary of the changes that have left the archive: which ranges of keys were written or deleted, and when
//! at the latest. It may name keys that did not change, but never omits one that did.
//!
//! The summary has a few *layers*, each for one period. Older layers span longer periods. With a single layer, ranges that
//! were merged during one burst would stay merged for good, and every later change in them would taint their other keys.

use bytes::Bytes;
use plinth_api::storage::RowChange;
use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Reader};
use plinth_types::{KeyRange, RangeVersions, Tag, VERSIONS_PER_SECOND, Version};
use serde::{Deserialize, Serialize};

use crate::format::tables::{self, META};

const PREFIX: &[u8] = b"summary/";
const FORMAT: u8 = 1;
const LAYERS: usize = 4;
/// The maximum number of written ranges in a layer. It is a quarter of that for deletions, because the rows show which
/// keys were written.
const WRITTEN_RANGES: usize = 256;
/// The maximum number of ranges with unknown changes.
const UNKNOWN_RANGES: usize = 256;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Layer {
    written: RangeVersions,
    deleted: RangeVersions,
}

impl Layer {
    fn newest(&self) -> Version {
        self.written.newest().max(self.deleted.newest())
    }

    /// Adds the ranges of another layer that overlap `keys`.
    fn extend(&mut self, other: &Layer, keys: &[KeyRange]) {
        for (own, other) in
            [(&mut self.written, &other.written), (&mut self.deleted, &other.deleted)]
        {
            for (from, to, version) in keys.iter().flat_map(|range| other.overlapping(range)) {
                own.add(from, Some(to), version);
            }
        }
        self.written.shrink_to(WRITTEN_RANGES);
    }
}

/// The summary of one tag, or of one segment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// Every change up to this version is included.
    through: Version,
    /// Oldest first.
    layers: Vec<Layer>,
    /// Ranges in which any key may have changed: they were cleared as a whole, or their changes could not be read. These are
    /// kept out of the layers, where a wide range would take the version of each later deletion inside it.
    unknown: RangeVersions,
}

impl Summary {
    /// Creates a summary without changes. The caller adds those up to `through`.
    pub(super) fn new(through: Version) -> Summary {
        Summary { through, ..Summary::default() }
    }

    /// Reads a tag's summary, which must reach the archive's `floor`. If it does not, every key counts as changed at the
    /// floor. That happens if the row is damaged, or if history has expired on a full disk or under an earlier release.
    pub(super) fn read(store: &dyn Reader, tag: Tag, floor: Version) -> Summary {
        let stored = store.get(META, &row_key(tag)).ok().flatten();
        let summary = stored.and_then(|bytes| Summary::decode(&bytes).ok());
        summary
            .filter(|it| it.through >= floor)
            .unwrap_or_else(|| Summary::of_unknown_changes(floor))
    }

    /// Returns a summary in which every key may have changed at `through`.
    pub(super) fn of_unknown_changes(through: Version) -> Summary {
        let (mut summary, all) = (Summary::new(through), KeyRange::all());
        summary.unknown.add_exactly(&all.from, Some(&tables::end_of(&all)), through);
        summary
    }

    /// Returns the summary of a child with these keys. Each parent's summary must reach `through`.
    pub(crate) fn inherit<'a>(
        parents: impl IntoIterator<Item = &'a Summary>,
        keys: &[KeyRange],
        through: Version,
    ) -> Summary {
        let mut child = Summary::new(through);
        for parent in parents {
            assert!(parent.through >= through, "a parent's summary ends too early");
            child.extend(parent, keys);
        }
        child
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Summary, RecordError> {
        record::open(FORMAT, bytes)
    }

    pub(crate) fn encode(&self) -> Result<Bytes, RecordError> {
        record::seal(FORMAT, self)
    }

    /// Adds the write of a tag's summary.
    ///
    /// # Errors
    /// The record cannot be encoded, which is a bug.
    pub fn put(&self, batch: &mut Batch, tag: Tag) -> Result<(), RecordError> {
        batch.put(META, row_key(tag), self.encode()?);
        Ok(())
    }

    pub(super) fn delete(batch: &mut Batch, tag: Tag) {
        batch.delete(META, row_key(tag));
    }

    /// Adds a change to the newest layer.
    pub(super) fn record(&mut self, RowChange { version, key, row, to, .. }: &RowChange) {
        if self.layers.is_empty() {
            self.layers.push(Layer::default());
        }
        let newest = self.layers.len() - 1;
        match (row, to) {
            (Some(_), _) => self.layers[newest].written.add(key, None, *version),
            (None, None) => self.layers[newest].deleted.add(key, None, *version),
            (None, Some(to)) => self.unknown.add_exactly(key, Some(to), *version),
        }
    }

    /// Omits the deletions of keys and of whole ranges. Only a negative control does this.
    pub(crate) fn forget_deletions(&mut self) {
        self.layers.iter_mut().for_each(|layer| layer.deleted = RangeVersions::default());
        self.unknown = RangeVersions::default();
    }

    /// Adds the changes that another summary has for `keys`.
    pub(super) fn extend(&mut self, other: &Summary, keys: &[KeyRange]) {
        for range in keys.iter().filter(|range| !range.is_empty()) {
            let end = tables::end_of(range);
            for (from, to, version) in other.unknown.overlapping(range) {
                self.unknown.add_exactly(from.max(&range.from), Some(to.min(&end)), version);
            }
        }
        self.unknown.shrink_to(UNKNOWN_RANGES);

        for layer in &other.layers {
            let mut own = Layer::default();
            own.extend(layer, keys);
            self.layers.extend(Some(own).filter(|it| it.newest() > Version::ZERO));
        }
        self.layers.sort_by_key(Layer::newest);
        while self.layers.len() > LAYERS {
            let older = self.closest_layers();
            let newer = self.layers.remove(older + 1);
            self.layers[older].extend(&newer, keys);
        }
    }

    /// Returns the index of the first of two layers whose joint period is the shortest in proportion to its age.
    fn closest_layers(&self) -> usize {
        let ends = self.layers.iter().map(Layer::newest);
        let bounds: Vec<Version> = std::iter::once(Version::ZERO).chain(ends).collect();
        // Even the newest layer is minutes old when its changes expire.
        let now = bounds[self.layers.len()].plus(60 * VERSIONS_PER_SECOND);
        let age = |bound: usize| (now.0 - bounds[bound].0) as f64;
        let span = |older: &usize| age(*older) / age(older + 2);
        (0..self.layers.len() - 1).min_by(|a, b| span(a).total_cmp(&span(b))).unwrap_or(0)
    }

    /// Returns false only if no key of the range was deleted after a version, and [`Summary::writes`] is complete for it.
    pub(super) fn may_have_deletions(&self, range: &KeyRange, after: Version) -> bool {
        self.unknown.is_after(range, after)
            || self.layers.iter().any(|it| it.deleted.is_after(range, after))
    }

    /// Returns false only if no key of the range has changed after a version.
    pub(super) fn may_have_changes(&self, range: &KeyRange, after: Version) -> bool {
        self.may_have_deletions(range, after)
            || self.layers.iter().any(|it| it.written.is_after(range, after))
    }

    /// Returns the last version whose changes are unknown in some range, or 0.
    pub(crate) fn unknown_through(&self) -> Version {
        self.unknown.newest()
    }

    /// Returns true if [`Summary::writes`] or [`Summary::deletions`] may lack a change of the range after a version.
    pub(super) fn is_incomplete(&self, range: &KeyRange, after: Version) -> bool {
        self.unknown.is_after(range, after)
    }

    /// Returns the written ranges that overlap `range`. Each comes with the version of the last write to any of its keys.
    pub(super) fn writes(&self, range: &KeyRange) -> impl Iterator<Item = (KeyRange, Version)> {
        let ranges = self.layers.iter().flat_map(|layer| layer.written.overlapping(range));
        ranges.map(|(from, to, version)| (KeyRange::new(from.clone(), to.clone()), version))
    }

    /// As [`Summary::writes`], for deletions.
    pub(super) fn deletions(&self, range: &KeyRange) -> impl Iterator<Item = (KeyRange, Version)> {
        let ranges = self.layers.iter().flat_map(|layer| layer.deleted.overlapping(range));
        ranges.map(|(from, to, version)| (KeyRange::new(from.clone(), to.clone()), version))
    }
}

fn row_key(tag: Tag) -> Vec<u8> {
    [PREFIX, &tag.0.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400 * VERSIONS_PER_SECOND;

    fn deletions(version: Version, keys: impl Iterator<Item = String>) -> Summary {
        let mut segment = Summary::new(version);
        for key in keys {
            let key = key.as_str().into();
            segment.record(&RowChange {
                version,
                key,
                row: None,
                previous: None,
                is_previous_lost: false,
                to: None,
            });
        }
        segment
    }

    #[test]
    fn a_year_of_deletions_stays_small_and_taints_no_other_prefix() {
        let (mut summary, all) = (Summary::of_unknown_changes(Version(5)), [KeyRange::all()]);
        for day in 1..=365 {
            let name = |number: u64| (day * 100 + number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let keys = (0..100)
                .map(|it| format!("/app/{}/{:x}", ["jobs", "locks"][it as usize % 2], name(it)));
            summary.extend(&deletions(Version(day * DAY), keys), &all);
        }

        let is_tainted = |prefix: &str, after| {
            summary.may_have_deletions(&KeyRange::of_prefix(&prefix.into()), Version(after))
        };
        assert!(!is_tainted("/app/leader", 5) && is_tainted("/app/leader", 4));
        assert!(is_tainted("/app/jobs/", 364 * DAY) && !is_tainted("/app/jobs/", 365 * DAY));
        assert!(summary.encode().unwrap().len() < 300_000);
    }

    #[test]
    fn ranges_that_a_burst_has_merged_do_not_take_the_versions_of_later_changes() {
        let (mut summary, all) = (Summary::default(), [KeyRange::all()]);
        summary.extend(
            &deletions(Version(DAY), (0..10_000).map(|it| format!("tenant{it:04}/a"))),
            &all,
        );
        for day in 2..100 {
            summary.extend(
                &deletions(Version(day * DAY), [format!("tenant1234/{day}")].into_iter()),
                &all,
            );
        }

        let neighbour = KeyRange::of_prefix(&"tenant1235/".into());
        assert!(summary.may_have_deletions(&neighbour, Version(DAY - 1)));
        assert!(!summary.may_have_deletions(&neighbour, Version(95 * DAY)));
    }

    #[test]
    fn the_format_is_pinned() {
        let bytes = deletions(Version(7), ["k".to_owned()].into_iter()).encode().unwrap();
        assert_eq!((bytes[0], &bytes[5..]), (1, &b"\x07\x01\0\0\x01\x01k\x02k\0\x07\x07\0\0"[..]));
    }
}
