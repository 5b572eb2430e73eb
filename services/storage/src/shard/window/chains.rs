//! The chains of the keys that changed within the window.
//!
//! A write looks its key up several times, so keys are hashed. [`Runs`] has them in order.

use foldhash::HashMap;
use plinth_store::Direction;
use plinth_types::{Key, KeyRange, Row, Version};

use super::item::{Content, Item};
use super::loads::Loads;
use super::runs::{Runs, Slot};

/// Returns a key's row or absence at a version, or `None` if only the disk has it.
pub(super) fn at(chain: &[Item], version: Version) -> Option<Option<&Row>> {
    let item = chain[..chain.partition_point(|item| item.version <= version)].last();
    match item.map(|item| &item.content) {
        Some(Content::OnDisk) => None,
        content => Some(content.and_then(Content::row)),
    }
}

/// Merges two sequences that are sorted in the same direction. Of two items with one key, the one from `upper` is kept.
pub(crate) fn merge<T>(
    upper: impl Iterator<Item = T>,
    lower: impl Iterator<Item = T>,
    direction: Direction,
    key: impl Fn(&T) -> &Key,
) -> impl Iterator<Item = T> {
    let (mut upper, mut lower) = (upper.peekable(), lower.peekable());
    std::iter::from_fn(move || {
        let Some(next) = upper.peek().map(&key) else { return lower.next() };
        let earlier = lower.next_if(|it| match direction {
            Direction::Forward => key(it) < next,
            Direction::Reverse => key(it) > next,
        });
        if earlier.is_some() {
            return earlier;
        }
        lower.next_if(|it| key(it) == next);
        upper.next()
    })
}

/// Versions ascend, and the first item is older than every readable version.
#[derive(Clone, Debug)]
struct Chain {
    items: Vec<Item>,
    /// The number of items at the front that are evicted and empty. A hot key has thousands of items, and to move them
    /// all at each eviction would cost more than its writes.
    evicted: usize,
    /// `None` until the first change, which follows in the transaction that begins the chain.
    slot: Option<Slot>,
}

impl Chain {
    fn live(&self) -> &[Item] {
        &self.items[self.evicted..]
    }
}

/// The chains by key. Each method that changes one returns the memory of the items that it has dropped.
#[derive(Clone, Debug, Default)]
pub(super) struct Chains {
    /// Never iterated: its order differs from run to run.
    by_key: HashMap<Key, Chain>,
    runs: Runs,
    /// Further chains, which the methods here only read. No key has both kinds.
    pub(super) loads: Loads,
}

/// A chain is compacted once one in this many of its items is evicted.
const EVICTED_SHARE: usize = 4;
/// A map with room for fewer keys is not worth shrinking.
const SMALL: usize = 1 << 12;

/// Returns the memory that the key of a chain takes, with its copy in a run.
pub(super) fn key_bytes(key: &Key) -> usize {
    2 * key.0.len()
}

fn bytes(items: impl Iterator<Item = Item>) -> usize {
    items.map(|item| item.content.bytes()).sum()
}

impl Chains {
    pub(super) fn get(&self, key: &Key) -> Option<&[Item]> {
        self.by_key.get(key).map(Chain::live).or_else(|| self.loads.chain(key))
    }

    /// Gives a chain to a key that has none.
    pub(super) fn begin(&mut self, key: &Key, first: Content) {
        // The first change follows at once.
        let mut items = Vec::with_capacity(2);
        items.push(Item::new(Version::ZERO, first));
        self.by_key.insert(key.clone(), Chain { items, evicted: 0, slot: None });
    }

    /// Appends an item to a key's chain, in place of one with the same version. Returns `None` if there was none.
    pub(super) fn push(&mut self, key: &Key, item: Item) -> Option<usize> {
        let Some(Chain { items, slot, .. }) = self.by_key.get_mut(key) else {
            unreachable!("a changed key has no chain");
        };
        *slot = Some(self.runs.record(key.as_bytes(), *slot, item.row().is_some(), item.version));
        let replaced = items.pop_if(|last| last.version == item.version);
        items.push(item);
        replaced.map(|item| item.content.bytes())
    }

    /// Drops a key's items above a version.
    pub(super) fn drop_above(&mut self, key: &Key, version: Version) -> usize {
        let Some(Chain { items, evicted, slot }) = self.by_key.get_mut(key) else { return 0 };
        let kept = items.partition_point(|item| item.version <= version).max(*evicted);
        let freed = bytes(items.drain(kept..));
        if let [_, .., last] = &items[*evicted..] {
            let is_present = last.row().is_some();
            *slot = Some(self.runs.record(key.as_bytes(), *slot, is_present, last.version));
            return freed;
        }
        slot.iter().for_each(|slot| self.runs.remove(key.as_bytes(), *slot));
        freed + self.remove(key)
    }

    /// Drops a key's items that no read at `oldest` or later needs.
    pub(super) fn evict(&mut self, key: &Key, oldest: Version) -> usize {
        let Some(Chain { items, evicted, .. }) = self.by_key.get_mut(key) else { return 0 };
        // The disk has the only row that would be left.
        if items.last().is_none_or(|last| last.version <= oldest) {
            return self.remove(key);
        }

        let mut freed = 0;
        while let [replaced, next, ..] = &mut items[*evicted..]
            && next.version <= oldest
        {
            freed += std::mem::replace(&mut replaced.content, Content::OnDisk).bytes();
            *evicted += 1;
        }
        if *evicted * EVICTED_SHARE >= items.len() {
            items.drain(..std::mem::take(evicted));
        }
        freed
    }

    /// Makes room for further chains.
    pub(super) fn reserve(&mut self, keys: usize) {
        self.by_key.reserve(keys);
    }

    fn remove(&mut self, key: &Key) -> usize {
        let chain = self.by_key.remove(key).into_iter();
        let items = chain.flat_map(|chain| chain.items.into_iter().skip(chain.evicted));
        let freed = bytes(items) + key_bytes(key);
        if self.by_key.capacity() > SMALL.max(8 * self.by_key.len()) {
            self.by_key.shrink_to(2 * self.by_key.len());
        }
        freed
    }

    /// Must follow the eviction of every key that has changed up to `oldest`.
    pub(super) fn end_eviction(&mut self, oldest: Version) {
        self.runs.evict(oldest);
    }

    pub(super) fn close_run(&mut self) {
        self.runs.close();
    }

    /// Returns the keys of a range whose newest item is a value, in order.
    pub(super) fn present(&self, range: &KeyRange) -> impl Iterator<Item = &Key> {
        let listed = self.runs.within(range, Direction::Forward, Version::ZERO, true);
        let chains = listed.filter_map(|listed| self.resolve(listed));
        let loaded = self.loads.within(range, Version::ZERO);
        merge(loaded, chains, Direction::Forward, |(key, _)| key).map(|(key, _)| key)
    }

    /// Returns the chains of a range in order. Those without a change after `since` may be left out.
    pub(super) fn within(
        &self,
        range: &KeyRange,
        direction: Direction,
        since: Version,
    ) -> impl Iterator<Item = (&Key, &[Item])> {
        let listed = self.runs.within(range, direction, since, false);
        let mut loaded = self.loads.within(range, since);
        let loaded = std::iter::from_fn(move || match direction {
            Direction::Forward => loaded.next(),
            Direction::Reverse => loaded.next_back(),
        });
        merge(loaded, listed.filter_map(|listed| self.resolve(listed)), direction, |(key, _)| key)
    }

    /// Returns the chain of a listed key, unless the listing is left over from an evicted one.
    fn resolve(&self, (key, slot): (&[u8], Slot)) -> Option<(&Key, &[Item])> {
        let (key, chain) = self.by_key.get_key_value(key)?;
        (chain.slot == Some(slot)).then_some((key, chain.live()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicting_from_a_hot_key_rarely_moves_its_items_and_frees_each_once() {
        let (mut chains, key) = (Chains::default(), Key::from("hot"));
        let content = || Content::Row(Some(Row::new("value".into(), None)));
        chains.begin(&key, content());
        for version in (1..=1_000).map(Version) {
            chains.push(&key, Item::new(version, content()));
        }

        let mut compactions = 0;
        for oldest in (1..=600).map(Version) {
            assert_eq!(chains.evict(&key, oldest), content().bytes());
            assert_eq!(chains.get(&key).unwrap()[0].version, oldest);
            compactions += usize::from(chains.by_key[&key].evicted == 0);
        }
        assert_eq!(compactions, 3);

        let rest = 401 * content().bytes() + key_bytes(&key);
        assert_eq!(chains.drop_above(&key, Version(600)), rest);
        assert!(chains.get(&key).is_none());
    }
}
