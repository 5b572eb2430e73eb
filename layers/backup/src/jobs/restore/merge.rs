//! Computes a backup's state in key order, by an external merge sort.
//!
//! The log is cut into parts that fit in memory, and a [`Layer`] reduces each part to its sorted net effect. [`Merged`]
//! then reads the snapshot and all layers side by side, and the newest one that mentions a key decides it:
//!
//! ```text
//! snapshot   a=1  b=1  c=1  d=1
//! layer 1         b=2  [c, e) cleared
//! layer 2    a cleared      d=3
//! merged          b=2       d=3
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use plinth_types::{Key, KeyRange, LeaseId, Value};

use crate::Error;
use crate::format::{Action, Entry};

/// Entries in key order. A cleared range precedes a value with the same key, and hides only the keys of older layers.
pub(super) type Entries<'a> = BoxStream<'a, Result<Entry, Error>>;

/// The net effect of consecutive changes on one range.
pub(super) struct Layer {
    range: KeyRange,
    /// The last action on each key, which is never a [`Action::ClearUntil`].
    values: BTreeMap<Key, Action>,
    /// The start and end of cleared ranges, which may overlap.
    cleared: BTreeMap<Key, Key>,
}

impl Layer {
    pub(super) const fn new(range: KeyRange) -> Layer {
        Layer { range, values: BTreeMap::new(), cleared: BTreeMap::new() }
    }

    /// Applies the next change. Returns false if it lies outside the layer's range.
    pub(super) fn apply(&mut self, Entry { key, action, .. }: &Entry) -> bool {
        match action {
            Action::ClearUntil(end) => {
                let part = KeyRange::new(key.clone(), end.clone()).intersection(&self.range);
                let Some(KeyRange { from, to: Some(to) }) = part else { return false };
                let hidden: Vec<Key> =
                    self.values.range::<Key, _>(&from..&to).map(|(key, _)| key.clone()).collect();
                hidden.iter().for_each(|key| drop(self.values.remove(key)));
                let end = self.cleared.entry(from).or_default();
                *end = to.max(end.clone());
            }
            _ if !self.range.contains(key.as_bytes()) => return false,
            Action::Set(_) | Action::SetRow(..) | Action::Clear => {
                drop(self.values.insert(key.clone(), action.clone()))
            }
        }
        true
    }

    /// Empties the layer, and returns its effect in the order of [`Entries`].
    pub(super) fn take(&mut self) -> impl Iterator<Item = Entry> + use<> {
        let mut cleared = std::mem::take(&mut self.cleared).into_iter().peekable();
        let mut values = std::mem::take(&mut self.values).into_iter().peekable();
        std::iter::from_fn(move || {
            let is_next = |(from, _): &(Key, Key)| values.peek().is_none_or(|(key, _)| from <= key);
            let (key, action) = match cleared.next_if(is_next) {
                Some((from, to)) => (from, Action::ClearUntil(to)),
                None => values.next()?,
            };
            Some(Entry { key, version: None, action })
        })
    }
}

/// The keys and values that several layers leave, in key order.
pub(super) struct Merged<'a> {
    /// Oldest first. Each has the action of its next entry.
    layers: Vec<(Entries<'a>, Action)>,
    /// The next key of each layer. The least key comes first, and among equal ones that of the newest layer.
    heads: BinaryHeap<(Reverse<Key>, usize)>,
    /// For each layer, the end of the cleared ranges that have begun.
    cleared: BTreeMap<usize, Key>,
    decided: Option<Key>,
    from: Key,
}

impl<'a> Merged<'a> {
    /// Merges `layers`, which are ordered from oldest to newest, and skips the keys before `from`.
    pub(super) async fn new(layers: Vec<Entries<'a>>, from: Key) -> Result<Merged<'a>, Error> {
        let layers = layers.into_iter().map(|entries| (entries, Action::Clear)).collect();
        let (heads, cleared) = Default::default();
        let mut merged = Merged { layers, heads, cleared, decided: None, from };
        for layer in 0..merged.layers.len() {
            merged.advance(layer).await?;
        }
        Ok(merged)
    }

    /// Moves a layer to its next entry, and returns the action of the previous one.
    async fn advance(&mut self, layer: usize) -> Result<Action, Error> {
        let (entries, current) = &mut self.layers[layer];
        let next = entries.try_next().await?.map_or(Action::Clear, |entry| {
            self.heads.push((Reverse(entry.key), layer));
            entry.action
        });
        Ok(std::mem::replace(current, next))
    }

    pub(super) async fn next(&mut self) -> Result<Option<(Key, Value)>, Error> {
        Ok(self.next_with_lease().await?.map(|(key, value, _)| (key, value)))
    }

    /// As [`Merged::next`], with the lease in the key's header.
    pub(super) async fn next_with_lease(
        &mut self,
    ) -> Result<Option<(Key, Value, Option<LeaseId>)>, Error> {
        while let Some((Reverse(key), layer)) = self.heads.pop() {
            let value = match self.advance(layer).await? {
                Action::ClearUntil(to) => {
                    let end = self.cleared.entry(layer).or_default();
                    *end = to.max(end.clone());
                    continue;
                }
                Action::Set(value) => Some((value, None)),
                Action::SetRow(value, fields) => Some((value, fields.lease.map(LeaseId))),
                Action::Clear => None,
            };
            debug_assert!(self.decided.as_ref() <= Some(&key), "a layer is out of order at {key}");
            if self.decided.replace(key.clone()).as_ref() == Some(&key) {
                continue;
            }
            while self.cleared.last_key_value().is_some_and(|(_, end)| *end <= key) {
                self.cleared.pop_last();
            }
            let is_hidden =
                self.cleared.last_key_value().is_some_and(|(newest, _)| *newest > layer);
            if let Some((value, lease)) = value.filter(|_| !is_hidden && key >= self.from) {
                return Ok(Some((key, value, lease)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _, stream};

    use super::*;

    #[test]
    fn merged_layers_equal_the_changes_applied_in_order() {
        let key = |number: u64| Key::from(vec![number as u8]);
        let range = KeyRange::new(key(2), key(14));
        for seed in 0..2_000_u64 {
            let mut state = seed;
            let mut below = |bound: u64| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (state >> 33) % bound
            };
            let (mut layer, mut layers) = (Layer::new(range.clone()), Vec::new());
            let mut expected = BTreeMap::new();
            for step in 0..40_u8 {
                let first = below(16);
                let action = match below(6) {
                    0 => Action::ClearUntil(key(first + 1 + below(8))),
                    1 => Action::Clear,
                    _ => Action::Set(vec![step].into()),
                };
                match &action {
                    Action::Set(value) | Action::SetRow(value, _) => {
                        drop(expected.insert(key(first), value.clone()))
                    }
                    Action::Clear => drop(expected.remove(&key(first))),
                    Action::ClearUntil(end) => {
                        expected.retain(|it, _| *it < key(first) || it >= end)
                    }
                }
                layer.apply(&Entry { key: key(first), version: None, action });
                if below(8) == 0 || step == 39 {
                    layers.push(stream::iter(layer.take().map(Ok)).boxed());
                }
            }
            let from = key(below(6));
            expected.retain(|key, _| range.contains(key.as_bytes()) && *key >= from);
            let mut merged = Merged::new(layers, from).now_or_never().unwrap().unwrap();
            let rows = std::iter::from_fn(|| merged.next().now_or_never().unwrap().unwrap());
            assert_eq!(Vec::from_iter(rows), Vec::from_iter(expected), "seed {seed}");
        }
    }
}
