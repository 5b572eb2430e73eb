//! How much of a tag its members have yet to make durable, in bytes: what the log can't drop for
//! them; and about where it is, so that a pull of a tag with little in it need not read what others
//! have. Counted in chunks, so that it costs little to know.

use std::collections::{BTreeMap, VecDeque};

use plinth_api::log::{Entry, TagMutations};
use plinth_types::{StoreId, Tag, Version};
use serde::{Deserialize, Serialize};

/// What an entry costs beside its mutations, in bytes.
pub(crate) const ENTRY_OVERHEAD: u64 = 64;
/// Bytes that are counted together.
const CHUNK: u64 = 64 << 10;
/// Versions, a second of them, after which a tag's next entry is counted apart: much of other tags may be before it.
const GAP: u64 = 1_000_000;

/// What an entry costs in memory, about, in bytes.
#[must_use]
pub fn entry_bytes(entry: &Entry) -> u64 {
    entry.messages.iter().map(message_bytes).sum::<u64>() + ENTRY_OVERHEAD
}

pub(crate) fn message_bytes(message: &TagMutations) -> u64 {
    message.mutations.iter().map(|mutation| mutation.size() as u64 + 8).sum()
}

/// What a log knows of a tag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagRecord {
    /// Everything up to here has been dropped.
    pub popped: Version,
    /// Those who must have popped before data is dropped, and how far they have.
    pub members: BTreeMap<StoreId, Version>,
    /// Whether the newest generation's assignment names the tag.
    pub assigned: bool,
}

/// The sizes of what was pushed, by tag.
#[derive(Clone, Debug, Default)]
pub struct Sizes(BTreeMap<Tag, VecDeque<Chunk>>);

/// Some entries in a row.
#[derive(Clone, Copy, Debug)]
struct Chunk {
    /// The version of the first one.
    first: Version,
    /// The version of the last one.
    last: Version,
    bytes: u64,
    entries: u64,
    /// The tag's running total of stored bytes before this chunk, and after it.
    stored: (u64, u64),
}

impl Sizes {
    /// The sizes of entries in their order, without what has been dropped of each tag.
    #[must_use]
    pub fn of<'e>(
        entries: impl IntoIterator<Item = &'e Entry>,
        tags: &BTreeMap<Tag, TagRecord>,
    ) -> Sizes {
        let mut sizes = Sizes::default();
        entries.into_iter().for_each(|entry| sizes.add(entry));
        for (tag, record) in tags {
            sizes.drop_through(*tag, record.popped);
        }
        sizes
    }

    /// Counts an entry. Entries come in ascending order.
    pub fn add(&mut self, entry: &Entry) {
        for message in &entry.messages {
            let (chunks, bytes) = (self.0.entry(message.tag).or_default(), message_bytes(message));
            let before = chunks.back().map_or(0, |chunk| chunk.stored.1);
            let stored = (before, before + bytes + ENTRY_OVERHEAD);
            match chunks.back_mut() {
                Some(chunk) if chunk.bytes < CHUNK && entry.version < chunk.last.plus(GAP) => {
                    chunk.last = entry.version;
                    chunk.bytes += bytes;
                    chunk.entries += 1;
                    chunk.stored.1 = stored.1;
                }
                Some(_) | None => {
                    chunks.push_back(Chunk {
                        first: entry.version,
                        last: entry.version,
                        bytes,
                        entries: 1,
                        stored,
                    });
                }
            }
        }
    }

    /// What is up to here of a tag has been dropped.
    pub fn drop_through(&mut self, tag: Tag, popped: Version) {
        if let Some(chunks) = self.0.get_mut(&tag) {
            while chunks.pop_front_if(|chunk| chunk.last <= popped).is_some() {}
        }
    }

    /// Removes a tag that the log no longer holds.
    pub fn forget(&mut self, tag: Tag) {
        self.0.remove(&tag);
    }

    /// Replaces a tag's sizes with those in `other`.
    pub(crate) fn replace(&mut self, tag: Tag, mut other: Sizes) {
        self.0.insert(tag, other.0.remove(&tag).unwrap_or_default());
    }

    /// Everything above this version has been dropped.
    pub fn drop_above(&mut self, version: Version) {
        for chunks in self.0.values_mut() {
            while chunks.pop_back_if(|chunk| chunk.first > version).is_some() {}
            if let Some(chunk) = chunks.back_mut() {
                chunk.last = chunk.last.min(version);
            }
        }
    }

    /// No entry above `after` and below this has anything of a tag; none where no later one has.
    #[must_use]
    pub fn next(&self, tag: Tag, after: Version) -> Option<Version> {
        let chunks = self.0.get(&tag)?;
        let chunk = chunks.get(chunks.partition_point(|chunk| chunk.last <= after))?;
        Some(chunk.first.max(after.plus(1)))
    }

    /// Returns at least the size that the tag's undropped entries would have without other tags. Takes constant time.
    pub(crate) fn stored_bytes(&self, tag: Tag) -> u64 {
        let ends = self.0.get(&tag).and_then(|chunks| chunks.front().zip(chunks.back()));
        ends.map_or(0, |(first, last)| last.stored.1 - first.stored.0)
    }

    /// Bytes of a tag above a version, about.
    #[must_use]
    pub fn above(&self, tag: Tag, version: Version) -> u64 {
        self.chunks_above(tag, version).map(|chunk| chunk.bytes).sum()
    }

    /// Returns the approximate number of entries with a tag's mutations above a version.
    pub(crate) fn entries_above(&self, tag: Tag, version: Version) -> u64 {
        self.chunks_above(tag, version).map(|chunk| chunk.entries).sum()
    }

    fn chunks_above(&self, tag: Tag, version: Version) -> impl Iterator<Item = &Chunk> {
        let chunks = self.0.get(&tag).into_iter().flatten().rev();
        chunks.take_while(move |chunk| chunk.last > version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use plinth_types::{Epoch, Mutation};

    fn entry(version: u64, bytes: usize) -> Entry {
        let set = Mutation::Set { key: "k".into(), value: vec![0; bytes].into() };
        Entry {
            epoch: Epoch(1),
            prev: Version(version - 1),
            version: Version(version),
            known_committed: Version(0),
            messages: vec![TagMutations::new(Tag(1), vec![set])],
            traceparent: None,
            row_fields: false,
        }
    }

    #[test]
    fn a_tag_with_little_in_it_is_found_at_once() {
        let mut sizes = Sizes::default();
        for version in [3, 4, 900, 901] {
            sizes.add(&entry(version, 70_000));
        }
        let next = |sizes: &Sizes, after| sizes.next(Tag(1), Version(after)).map(|next| next.0);
        let found = [0, 3, 4, 900, 901].map(|after| next(&sizes, after));
        assert_eq!(found, [Some(3), Some(4), Some(900), Some(901), None]);
        assert_eq!(sizes.next(Tag(2), Version(0)), None);
        // What is counted together is only known to begin there.
        let mut small = Sizes::default();
        for version in 10..20 {
            small.add(&entry(version, 1));
        }
        assert_eq!(small.entries_above(Tag(1), Version(0)), 10);
        assert_eq!([0, 12, 19].map(|after| next(&small, after)), [Some(10), Some(13), None]);
        small.drop_above(Version(15));
        assert_eq!([14, 15].map(|after| next(&small, after)), [Some(15), None]);
        small.add(&entry(15 + GAP, 1));
        assert_eq!(next(&small, 15), Some(15 + GAP));
    }

    #[test]
    fn a_member_is_behind_by_what_it_has_not_popped() {
        let mut sizes = Sizes::default();
        for version in 1..=10 {
            sizes.add(&entry(version, 100_000));
        }
        let all = sizes.above(Tag(1), Version(0));
        assert!((1_000_000..1_001_000).contains(&all), "{all}");
        assert_eq!(sizes.above(Tag(1), Version(10)), 0);
        assert_eq!(sizes.above(Tag(2), Version(0)), 0);
        let half = sizes.above(Tag(1), Version(5));
        assert!((500_000..501_000).contains(&half), "{half}");
        sizes.drop_through(Tag(1), Version(5));
        assert_eq!(sizes.above(Tag(1), Version(0)), half);
        sizes.drop_above(Version(5));
        assert_eq!(sizes.above(Tag(1), Version(0)), 0);
    }
}
