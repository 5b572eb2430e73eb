//! The chains of the keys that changed within the window.
//!
//! A write looks its key up several times, so keys are hashed. The ordered sets that ranges need change only when a key
//! gains or loses its chain or its value.

use std::collections::{BTreeSet, HashMap};

use plinth_types::{Key, KeyRange};

use super::Change;

/// The first item of a chain holds from before everything in the window.
#[derive(Clone, Debug, Default)]
pub(super) struct Chains {
    /// Never iterated: its order differs from run to run.
    by_key: HashMap<Key, Vec<Change>>,
    /// Keys whose newest item is a value: all that a clear has to look at.
    present: BTreeSet<Key>,
    /// The other keys.
    absent: BTreeSet<Key>,
}

/// A map with room for fewer keys is not worth shrinking.
const SMALL: usize = 1 << 12;

fn is_present(chain: &[Change]) -> bool {
    chain.last().and_then(Change::value).is_some()
}

impl Chains {
    pub(super) fn get(&self, key: &Key) -> Option<&[Change]> {
        self.by_key.get(key).map(Vec::as_slice)
    }

    /// Gives a chain to a key that has none.
    pub(super) fn begin(&mut self, key: &Key, first: Change) {
        self.ordered(first.value().is_some()).insert(key.clone());
        // The first change follows at once.
        let mut chain = Vec::with_capacity(2);
        chain.push(first);
        self.by_key.insert(key.clone(), chain);
    }

    /// Changes a key's chain, if it has one. A chain that is left empty is removed.
    pub(super) fn update<T>(
        &mut self,
        key: &Key,
        change: impl FnOnce(&mut Vec<Change>) -> T,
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

    /// The chains of a range, not in order.
    pub(super) fn within(&self, range: &KeyRange) -> impl Iterator<Item = (&Key, &[Change])> {
        let keys = self.present(range).chain(self.absent.range::<Key, _>(range.bounds()));
        keys.filter_map(|key| Some((key, self.get(key)?)))
    }

    fn ordered(&mut self, is_present: bool) -> &mut BTreeSet<Key> {
        if is_present { &mut self.present } else { &mut self.absent }
    }
}
