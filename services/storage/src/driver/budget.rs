//! Divides the limits of memory and history among a storage's shards.

use plinth_types::Tag;

use super::Driver;
use crate::stream::Stream;

impl Driver {
    fn shards(&self) -> impl Iterator<Item = &Stream> {
        self.streams.values().filter(|it| it.tag() != Tag::SYSTEM && it.generation().is_some())
    }

    /// Returns a tag's part of `limit`: an equal share, or whatever the others leave if that is more. A busy shard can
    /// thus use nearly all of it, and gives it back as the others grow.
    pub(super) fn share(&self, tag: Tag, limit: u64, used: impl Fn(&Stream) -> u64) -> u64 {
        let others = self.shards().filter(|it| it.tag() != tag && tag != Tag::SYSTEM);
        let (count, taken) =
            others.fold((1, 0), |(count, taken), it| (count + 1, taken + used(it)));
        limit.saturating_sub(taken).max(limit / count)
    }

    /// Returns the bytes that a tag's window may hold now.
    pub(super) fn window_limit(&self, tag: Tag) -> usize {
        self.share(tag, self.limits.window_bytes as u64, |it| it.window_bytes() as u64) as usize
    }

    /// Divides the memory for recent changes equally.
    pub(super) fn share_memory(&mut self) {
        let shards = self.shards().count();
        self.streams.values_mut().for_each(|stream| stream.share_memory(shards));
    }
}
