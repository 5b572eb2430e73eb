//! The chunks that recent reads at older versions have opened.
//!
//! The keys of one page were changed at scattered times, so they lead to many chunks, and the next page leads to the same ones.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use plinth_types::{Tag, Version};

use super::chunk::Chunk;

/// The tag that wrote a chunk, its last version, and its number.
pub(super) type ChunkId = (Tag, Version, u32);

#[derive(Debug, Default)]
struct Cached {
    /// Each chunk, and a version from which on no earlier chunk of the same tag has a change.
    chunks: BTreeMap<ChunkId, (Arc<Chunk>, Version)>,
    /// The oldest first.
    order: VecDeque<ChunkId>,
    bytes: usize,
}

/// The cache of one archive. Chunks never change, and a new copy of the tag gets a new cache.
#[derive(Debug, Default)]
pub(crate) struct ChunkCache(Mutex<Cached>);

impl ChunkCache {
    /// Frees the memory, which would otherwise hold expired chunks indefinitely.
    pub(super) fn clear(&self) {
        *self.0.lock() = Cached::default();
    }

    pub(super) fn get(&self, id: ChunkId) -> Option<Arc<Chunk>> {
        self.0.lock().chunks.get(&id).map(|(chunk, _)| Arc::clone(chunk))
    }

    /// Returns a tag's first chunk with a change at `version` or later.
    pub(super) fn first_from(&self, writer: Tag, version: Version) -> Option<Arc<Chunk>> {
        let cached = self.0.lock();
        let ((tag, ..), (chunk, from)) = cached.chunks.range((writer, version, 0)..).next()?;
        (*tag == writer && *from <= version).then(|| Arc::clone(chunk))
    }

    /// Adds a chunk, which is known to be the tag's first with a change at `from` or later. Evicts others down to `limit` bytes.
    pub(super) fn insert(
        &self,
        id: ChunkId,
        chunk: Chunk,
        from: Version,
        limit: usize,
    ) -> Arc<Chunk> {
        let Cached { chunks, order, bytes } = &mut *self.0.lock();
        while *bytes > limit
            && let Some((oldest, _)) = order.pop_front().and_then(|id| chunks.remove(&id))
        {
            *bytes -= oldest.memory();
        }

        let from = from.min(chunk.after.unwrap_or(chunk.first()).plus(1));
        let (chunk, known_from) = chunks.entry(id).or_insert_with(|| {
            order.push_back(id);
            *bytes += chunk.memory();
            (Arc::new(chunk), from)
        });
        *known_from = from.min(*known_from);
        Arc::clone(chunk)
    }
}
