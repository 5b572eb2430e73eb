//! The chains of the keys that changed within the window.
//!
//! A write looks its key up several times, so keys are hashed. The ordered sets that ranges need change only when a key
//! gains or loses its chain or its value.

use std::collections::BTreeSet;

use foldhash::HashMap;
use plinth_store::Direction;
use plinth_types::{Key, KeyRange, Row, Version};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// `None` if the key is absent.
    Row(Option<Row>),
    /// The disk has it. Only the first item of a chain can be left there.
    OnDisk,
}

impl Content {
    pub(super) fn row(&self) -> Option<&Row> {
        match self {
            Content::Row(row) => row.as_ref(),
            Content::OnDisk => None,
        }
    }

    /// Returns the memory that an item with this content takes.
    pub(super) fn bytes(&self) -> usize {
        self.row().map_or(0, |row| row.value.0.len()) + size_of::<Item>()
    }
}

/// A key's content from a version on.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) version: Version,
    pub(super) content: Content,
}

impl Item {
    pub(super) fn row(&self) -> Option<&Row> {
        self.content.row()
    }
}

/// Returns a key's row or absence at a version, or `None` if only the disk has it.
pub(super) fn at(chain: &[Item], version: Version) -> Option<Option<&Row>> {
    let item = chain[..chain.partition_point(|item| item.version <= version)].last();
    match item.map(|item| &item.content) {
        Some(Content::OnDisk) => None,
        content => Some(content.and_then(Content::row)),
    }
}

/// Merges two sequences that are sorted in the same direction. Of two items with one key, the one from `upper` is kept.
pub(super) fn merge<T>(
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

/// The chains by key. In each, versions ascend, and the first item is older than every readable version.
#[derive(Clone, Debug, Default)]
pub(super) struct Chains {
    /// Never iterated: its order differs from run to run.
    by_key: HashMap<Key, Vec<Item>>,
    /// Keys whose newest item is a value: all that a clear has to look at.
    present: BTreeSet<Key>,
    /// The other keys.
    absent: BTreeSet<Key>,
}

/// A map with room for fewer keys is not worth shrinking.
const SMALL: usize = 1 << 12;

fn is_present(chain: &[Item]) -> bool {
    chain.last().and_then(Item::row).is_some()
}

impl Chains {
    pub(super) fn get(&self, key: &Key) -> Option<&[Item]> {
        self.by_key.get(key).map(Vec::as_slice)
    }

    /// Gives a chain to a key that has none.
    pub(super) fn begin(&mut self, key: &Key, first: Content) {
        self.ordered(first.row().is_some()).insert(key.clone());
        // The first change follows at once.
        let mut chain = Vec::with_capacity(2);
        chain.push(Item { version: Version::ZERO, content: first });
        self.by_key.insert(key.clone(), chain);
    }

    /// Changes a key's chain, if it has one. A chain that is left empty is removed.
    pub(super) fn update<T>(
        &mut self,
        key: &Key,
        change: impl FnOnce(&mut Vec<Item>) -> T,
    ) -> Option<T> {
        let chain = self.by_key.get_mut(key)?;
        let was_present = is_present(chain);
        let result = change(chain);
        if chain.is_empty() {
            self.by_key.remove(key);
            self.ordered(was_present).remove(key);
            if self.by_key.capacity() > SMALL.max(8 * self.by_key.len()) {
                self.by_key.shrink_to(2 * self.by_key.len());
            }
        } else if is_present(chain) != was_present {
            self.ordered(was_present).remove(key);
            self.ordered(!was_present).insert(key.clone());
        }
        Some(result)
    }

    /// The keys of a range whose newest item is a value, in order.
    pub(super) fn present(&self, range: &KeyRange) -> impl Iterator<Item = &Key> {
        self.present.range::<Key, _>(range.bounds())
    }

    /// Returns the chains of a range in order.
    pub(super) fn within(
        &self,
        range: &KeyRange,
        direction: Direction,
    ) -> impl Iterator<Item = (&Key, &[Item])> {
        let [present, absent] = [&self.present, &self.absent].map(|keys| {
            let mut keys = keys.range::<Key, _>(range.bounds());
            let is_forward = direction == Direction::Forward;
            std::iter::from_fn(move || if is_forward { keys.next() } else { keys.next_back() })
        });
        let keys = merge(present, absent, direction, |key| *key);
        keys.filter_map(|key| Some((key, self.get(key)?)))
    }

    fn ordered(&mut self, is_present: bool) -> &mut BTreeSet<Key> {
        if is_present { &mut self.present } else { &mut self.absent }
    }
}
