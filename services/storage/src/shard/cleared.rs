//! Ranges that were cleared as a whole, until the disk has done so too.
//!
//! A clear can cover any number of keys. Where they are few, each gets a chain in the window that
//! keeps its old value. Where they are many, that would take memory and time without bound, so only
//! the range is noted: from the version of the clear on it hides the disk. What is below is still
//! there for older reads, until the disk is to clear the range; from then on they are too old.
//!
//! Only keys without a chain are looked up here. Once such a key is cleared it stays so, since any
//! later change gives it a chain. So a range counts from its first clear on, and later ones add nothing
//! to it: the ranges are disjoint, and at most about twice as many as there were clears.

use std::collections::BTreeMap;
use std::ops::Bound;

use plinth_store::{Direction, Scanned, StoreError};
use plinth_types::{Key, KeyRange, Row, Version};

use crate::format::tables::Base;

#[derive(Clone, Debug)]
struct Clear {
    to: Option<Key>,
    version: Version,
}

/// Disjoint ranges by their first key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cleared(BTreeMap<Key, Clear>);

impl Cleared {
    /// Notes a clear. Answers the parts of the range that had not been cleared before.
    pub(crate) fn add(&mut self, range: &KeyRange, version: Version) -> Vec<KeyRange> {
        let parts = self.uncleared(range, version);
        for KeyRange { from, to } in parts.clone() {
            self.0.insert(from, Clear { to, version });
        }
        parts
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets one of the parts that [`Cleared::add`] has answered.
    pub(crate) fn remove(&mut self, part: &KeyRange) {
        self.0.remove(&part.from);
    }

    /// The version that cleared a key.
    pub(crate) fn at(&self, key: &[u8]) -> Option<Version> {
        let up_to = (Bound::Unbounded, Bound::Included(key));
        let (_, clear) = self.0.range::<[u8], _>(up_to).next_back()?;
        clear.to.as_ref().is_none_or(|to| key < to.as_bytes()).then_some(clear.version)
    }

    /// The parts of a range that no version up to this one has cleared, in order.
    pub(crate) fn uncleared(&self, range: &KeyRange, version: Version) -> Vec<KeyRange> {
        let mut parts = Vec::new();
        let mut rest = range.clone();
        for (from, clear) in self.touching(range).filter(|(_, clear)| clear.version <= version) {
            if *from > rest.from {
                parts.push(KeyRange::new(rest.from, from.clone()));
            }
            match &clear.to {
                Some(to) => rest.from = to.clone(),
                None => return parts,
            }
        }
        if !rest.is_empty() {
            parts.push(rest);
        }
        parts
    }

    /// The clears that have keys in common with a range.
    fn touching(&self, range: &KeyRange) -> impl Iterator<Item = (&Key, &Clear)> {
        let reaches = |clear: &Clear| clear.to.as_ref().is_none_or(|to| *to > range.from);
        let before =
            self.0.range::<Key, _>(..&range.from).next_back().filter(|(_, clear)| reaches(clear));
        let inside = self.0.range::<Key, _>((Bound::Included(&range.from), Bound::Unbounded));
        let is_inside = |from: &Key| range.to.as_ref().is_none_or(|to| from < to);
        before.into_iter().chain(inside.take_while(move |(from, _)| is_inside(from)))
    }

    /// The disk as a version finds it.
    pub(crate) fn over<'a>(&'a self, base: &'a dyn Base, version: Version) -> Uncleared<'a> {
        Uncleared { base, cleared: self, version }
    }
}

/// What is on disk and not cleared at a version.
pub(crate) struct Uncleared<'a> {
    base: &'a dyn Base,
    cleared: &'a Cleared,
    version: Version,
}

impl Base for Uncleared<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Row>, StoreError> {
        if self.cleared.at(key).is_some_and(|cleared| cleared <= self.version) {
            return Ok(None);
        }
        self.base.get(key)
    }

    fn scan(
        &self,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Scanned<(Key, Row)>, StoreError> {
        if self.cleared.0.is_empty() {
            return self.base.scan(range, direction, limit);
        }
        let mut parts = self.cleared.uncleared(range, self.version);
        if direction == Direction::Reverse {
            parts.reverse();
        }
        // Only one part is read, so that the base's limit of bytes holds for the whole scan.
        let mut parts = parts.into_iter();
        while let Some(part) = parts.next() {
            let Scanned { rows, is_cut } = self.base.scan(&part, direction, limit)?;
            if !rows.is_empty() {
                return Ok(Scanned { rows, is_cut: is_cut || parts.len() > 0 });
            }
        }
        Ok(Scanned::default())
    }
}
