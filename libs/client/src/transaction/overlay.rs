//! What a transaction has written, laid over what the storages hold. Pure.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use plinth_types::{AtomicOp, Key, KeyRange, KeyRow, RangeSet, Row, Value};

use crate::error::ClientError;

/// So many conflict ranges at most stand for one range that was read.
pub(crate) const PIECES: usize = 100;

/// What a transaction has done to a key.
#[derive(Clone, Debug)]
enum Written {
    /// It has this value, or none, whatever is there.
    Value(Option<Value>),
    /// Its value is made of what is there. Shared with the reads under way.
    Atomics(Arc<Vec<(AtomicOp, Value)>>),
    /// Its value bears the versionstamp.
    Unreadable,
}

/// What is known of a key before it is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Known {
    /// Its value; nothing is to be read.
    Value(Option<Value>),
    /// These operations are to be applied to what is read; often none.
    Base(Arc<Vec<(AtomicOp, Value)>>),
    /// That can't be told before the commit.
    Unreadable,
}

impl Known {
    /// Returns the key's row as the transaction sees it, given the stored one.
    pub(crate) fn over(self, stored: Option<Row>) -> Result<Option<Row>, ClientError> {
        let value = match self {
            Known::Base(ops) if ops.is_empty() => return Ok(stored),
            Known::Base(ops) => apply(stored.map(|row| row.value), &ops),
            Known::Value(value) => value,
            Known::Unreadable => return Err(ClientError::Unreadable),
        };
        Ok(value.map(|value| Row::new(value, None)))
    }
}

/// A transaction's writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overlay {
    keys: BTreeMap<Key, Written>,
    /// What was cleared. Keys in it may have been written since.
    cleared: RangeSet,
    /// Where keys that bear the versionstamp may come to lie.
    unreadable: RangeSet,
}

impl Overlay {
    pub(crate) fn set(&mut self, key: &Key, value: Option<Value>) {
        self.keys.insert(key.clone(), Written::Value(value));
    }

    pub(crate) fn clear_range(&mut self, range: &KeyRange) {
        if range.is_empty() {
            return;
        }
        let inside: Vec<Key> =
            self.keys.range::<Key, _>(bounds(range)).map(|(key, _)| key.clone()).collect();
        for key in inside {
            self.keys.remove(&key);
        }
        self.cleared.insert(range);
    }

    /// Adds to what the key has had before, in place: a counter may be raised many times.
    pub(crate) fn atomic(&mut self, key: &Key, op: AtomicOp, operand: &Value) {
        if self.unreadable.contains(key) {
            return self.stamped_value(key);
        }
        let written = self.keys.entry(key.clone()).or_insert_with(|| {
            if self.cleared.contains(key) {
                Written::Value(None)
            } else {
                Written::Atomics(Arc::default())
            }
        });
        match written {
            Written::Value(value) => *value = op.apply(value.as_ref(), operand),
            Written::Atomics(ops) => Arc::make_mut(ops).push((op, operand.clone())),
            Written::Unreadable => {}
        }
    }

    /// The key's value bears the versionstamp.
    pub(crate) fn stamped_value(&mut self, key: &Key) {
        self.keys.insert(key.clone(), Written::Unreadable);
    }

    /// A key somewhere in the range, which bears the versionstamp, is set.
    pub(crate) fn stamped_key(&mut self, range: &KeyRange) {
        self.unreadable.insert(range);
    }

    pub(crate) fn look(&self, key: &Key) -> Known {
        if self.unreadable.contains(key) {
            return Known::Unreadable;
        }
        match self.keys.get(key) {
            Some(Written::Value(value)) => Known::Value(value.clone()),
            Some(Written::Atomics(ops)) => Known::Base(Arc::clone(ops)),
            Some(Written::Unreadable) => Known::Unreadable,
            None if self.cleared.contains(key) => Known::Value(None),
            None => Known::Base(Arc::default()),
        }
    }

    /// Returns true if a key of the range has atomic operations that need its stored value.
    pub(crate) fn has_atomics(&self, range: &KeyRange) -> bool {
        !range.is_empty()
            && self
                .keys
                .range::<Key, _>(bounds(range))
                .any(|(_, it)| matches!(it, Written::Atomics(_)))
    }

    /// Returns the rows of a part of the key space in which the storages hold exactly `rows`. Both lists descend if
    /// `reverse`. A row that the transaction has written has no version.
    ///
    /// # Errors
    /// [`ClientError::Unreadable`].
    pub(crate) fn merge(
        &self,
        part: &KeyRange,
        mut rows: Vec<KeyRow>,
        reverse: bool,
    ) -> Result<Vec<KeyRow>, ClientError> {
        if part.is_empty() {
            return Ok(rows);
        }
        if self.unreadable.within(part).next().is_some() {
            return Err(ClientError::Unreadable);
        }
        if !self.cleared.is_empty() {
            rows.retain(|row| !self.cleared.contains(&row.key));
        }
        let mut own = self.keys.range::<Key, _>(bounds(part)).peekable();
        if own.peek().is_none() {
            return Ok(rows);
        }
        let mut merged: BTreeMap<Key, Row> = rows.into_iter().map(|it| (it.key, it.row)).collect();
        for (key, written) in own {
            let stored = merged.remove(key).map(|row| row.value);
            let value = match written {
                Written::Value(value) => value.clone(),
                Written::Atomics(ops) => apply(stored, ops),
                Written::Unreadable => return Err(ClientError::Unreadable),
            };
            merged.extend(value.map(|value| (key.clone(), Row::new(value, None))));
        }
        let rows = merged.into_iter().map(|(key, row)| KeyRow { key, row });
        Ok(if reverse { rows.rev().collect() } else { rows.collect() })
    }

    /// The parts of a range whose content depends on what the storages hold: reading the range
    /// conflicts with writes to them, and to nothing else.
    pub(crate) fn dependent(&self, range: &KeyRange) -> Vec<KeyRange> {
        if range.is_empty() {
            return Vec::new();
        }
        let mut own: Vec<KeyRange> = self
            .keys
            .range::<Key, _>(bounds(range))
            .filter(|(_, written)| matches!(written, Written::Value(_)))
            .map(|(key, _)| KeyRange::single(key))
            .collect();
        own.extend(self.cleared.within(range));
        if own.len() > PIECES {
            return vec![range.clone()];
        }
        own.sort();
        let mut parts = Vec::new();
        let mut rest = range.clone();
        for KeyRange { from, to } in own {
            let before = KeyRange { from: rest.from.clone(), to: Some(from) };
            if !before.is_empty() {
                parts.push(before);
            }
            match to {
                Some(to) => rest.from = rest.from.max(to),
                None => return parts,
            }
        }
        if !rest.is_empty() {
            parts.push(rest);
        }
        parts
    }
}

/// A value after some operations.
pub(crate) fn apply(before: Option<Value>, ops: &[(AtomicOp, Value)]) -> Option<Value> {
    ops.iter().fold(before, |value, (op, operand)| op.apply(value.as_ref(), operand))
}

fn bounds(range: &KeyRange) -> (Bound<&Key>, Bound<&Key>) {
    let to = range.to.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(&range.from), to)
}

#[cfg(test)]
#[path = "overlay_tests.rs"]
mod tests;
