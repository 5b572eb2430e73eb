//! *Loads*: the rows that a restore has written in key order into a range without keys.
//!
//! Their chains lie in one sorted vector, so a row needs no lookup, allocation or entry in a map. Readers see ordinary chains.
//! A load never changes: before one of its keys is written again, it is dissolved into ordinary chains.

use std::collections::BTreeMap;
use std::ops::Bound;

use plinth_types::{Key, KeyRange, Row, Version};

use super::item::{Content, Item};

/// The rows that one transaction has loaded.
#[derive(Clone, Debug)]
pub(super) struct Load {
    /// Never empty. Each chain has the key's absence, and then its row.
    chains: Vec<(Key, [Item; 2])>,
    /// The bytes of the keys and values.
    data_bytes: usize,
}

impl Load {
    pub(super) fn new(version: Version, rows: Vec<(Key, Row)>) -> Load {
        assert!(!rows.is_empty(), "a load has no rows");
        let data_bytes = rows.iter().map(|(key, row)| key.0.len() + row.value.0.len()).sum();
        let item = |version, row| Item::new(version, Content::Row(row));
        let chain = |(key, row)| (key, [item(Version::ZERO, None), item(version, Some(row))]);
        Load { chains: rows.into_iter().map(chain).collect(), data_bytes }
    }

    pub(super) fn version(&self) -> Version {
        self.chains[0].1[1].version
    }

    pub(super) fn first_key(&self) -> &Key {
        &self.chains[0].0
    }

    fn last_key(&self) -> &Key {
        &self.chains[self.chains.len() - 1].0
    }

    pub(super) fn data_bytes(&self) -> usize {
        self.data_bytes
    }

    pub(super) fn memory(&self) -> usize {
        self.data_bytes + size_of_val(self.chains.as_slice())
    }

    pub(super) fn rows(&self) -> impl ExactSizeIterator<Item = (&Key, Option<&Row>)> {
        self.chains.iter().map(|(key, [_, loaded])| (key, loaded.row()))
    }

    pub(super) fn into_items(self) -> impl Iterator<Item = (Key, Item)> {
        self.chains.into_iter().map(|(key, [_, loaded])| (key, loaded))
    }

    fn position(&self, key: &Key) -> usize {
        self.chains.partition_point(|(it, _)| it < key)
    }
}

/// The loads by their first keys. No two overlap, but keys with ordinary chains may lie between those of a load.
#[derive(Clone, Debug, Default)]
pub(super) struct Loads(BTreeMap<Key, Load>);

impl Loads {
    pub(super) fn insert(&mut self, load: Load) {
        self.0.insert(load.first_key().clone(), load);
    }

    pub(super) fn remove(&mut self, first_key: &Key) -> Option<Load> {
        self.0.remove(first_key)
    }

    /// Returns the load whose first and last keys enclose a key.
    pub(super) fn around(&self, key: &Key) -> Option<&Load> {
        let (_, load) = self.0.range::<Key, _>(..=key).next_back()?;
        (key <= load.last_key()).then_some(load)
    }

    pub(super) fn chain(&self, key: &Key) -> Option<&[Item]> {
        let load = self.around(key)?;
        let (found, chain) = &load.chains[load.position(key)];
        (found == key).then_some(chain)
    }

    /// Returns the chains of a range that were loaded after `since`, in ascending order.
    pub(super) fn within(
        &self,
        range: &KeyRange,
        since: Version,
    ) -> impl DoubleEndedIterator<Item = (&Key, &[Item])> {
        let from = self.around(&range.from).map_or(&range.from, Load::first_key);
        let to = range.to.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let loads = self.0.range::<Key, _>((Bound::Included(from), to)).map(|(_, load)| load);

        let chains = loads.filter(move |load| load.version() > since).flat_map(move |load| {
            let end = range.to.as_ref().map_or(load.chains.len(), |to| load.position(to));
            &load.chains[load.position(&range.from)..end]
        });
        chains.map(|(key, chain)| (key, chain.as_slice()))
    }
}
