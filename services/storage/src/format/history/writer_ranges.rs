//! The keys for which an archive uses the segments of each ancestor.
//!
//! An ancestor's segments also hold the changes of sibling shards. If such a sibling moves away, returns as a copy with a
//! history of its own, and is merged, the child has those changes twice. The ancestor's must then be ignored: their large
//! values were deleted when the sibling left.

use std::collections::BTreeMap;

use plinth_types::{KeyRange, RangeSet, Tag};
use serde::{Deserialize, Serialize};

/// The segments of a tag that is not listed count for all keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WriterRanges(BTreeMap<Tag, Vec<KeyRange>>);

impl WriterRanges {
    pub(crate) fn contains(&self, writer: Tag, key: &[u8]) -> bool {
        self.0.get(&writer).is_none_or(|ranges| ranges.iter().any(|range| range.contains(key)))
    }

    /// Returns the parts of some ranges for which a tag's segments count.
    pub(crate) fn restrict(&self, writer: Tag, ranges: &[KeyRange]) -> Vec<KeyRange> {
        let Some(own) = self.0.get(&writer) else { return ranges.to_vec() };
        ranges.iter().flat_map(|range| own.iter().filter_map(|it| it.intersection(range))).collect()
    }

    /// Lets a tag's segments count for further keys.
    pub(crate) fn add(&mut self, writer: Tag, ranges: &[KeyRange]) {
        let own = self.0.entry(writer).or_default();
        let all: RangeSet = own.iter().chain(ranges).collect();
        *own = all.into_iter().collect();
    }
}
