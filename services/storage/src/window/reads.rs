//! What keys have at a version of the window.

use std::collections::BTreeMap;

use plinth_api::storage::{KeyValue, RangeAnswer};
use plinth_store::{Direction, Rows, StoreError};
use plinth_types::{Key, KeyRange, Value, Version};

use super::{Base, Change, Content, SCAN, Window};

/// How much of a range to read.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    /// At most so many keys.
    pub keys: usize,
    /// About so many bytes, but at least one key.
    pub bytes: usize,
    /// From which end.
    pub direction: Direction,
}

impl Window {
    /// What a key with this chain has at a version; none where the disk must be asked.
    pub(super) fn at(chain: &[Change], version: Version) -> Option<Option<&Value>> {
        let after = chain.partition_point(|change| change.version <= version);
        match after.checked_sub(1).and_then(|last| chain.get(last)) {
            Some(Change { content: Content::OnDisk, .. }) => None,
            change => Some(change.and_then(Change::value)),
        }
    }

    /// The version of a key's last change up to a version, as its chain has it; none where the disk must be asked.
    fn changed_at(&self, chain: &[Change], version: Version) -> Option<Option<Version>> {
        let after = chain.partition_point(|change| change.version <= version);
        let change = after.checked_sub(1).and_then(|last| chain.get(last));
        match change {
            Some(Change { content: Content::OnDisk, .. }) => None,
            change => {
                let changed = change.filter(|change| change.value().is_some());
                Some(changed.and_then(|change| self.kept_version(change.version)))
            }
        }
    }

    /// A version of a key's change, if versions are kept of that time.
    #[must_use]
    pub fn kept_version(&self, changed: Version) -> Option<Version> {
        self.versions_since.filter(|since| *since < changed).map(|_| changed)
    }

    /// The value of a key at a version of the window.
    ///
    /// # Errors
    /// The disk's.
    pub fn get(
        &self,
        base: &dyn Base,
        key: &Key,
        version: Version,
    ) -> Result<Option<Value>, StoreError> {
        if let Some(of) = key.of_version_row() {
            let chain = self.chains.get(&of);
            if let Some(changed) = chain.and_then(|chain| self.changed_at(chain, version)) {
                return Ok(changed.map(Version::to_value));
            }
        }
        match self.chains.get(key).and_then(|chain| Window::at(chain, version)) {
            Some(value) => Ok(value.cloned()),
            None => Ok(self.cleared.over(base, version).get(key.as_bytes())?.map(Value)),
        }
    }

    /// The keys with values of a range at a version of the window, from one end on.
    ///
    /// # Errors
    /// The disk's.
    pub fn range(
        &self,
        base: &dyn Base,
        range: &KeyRange,
        version: Version,
        cut: Cut,
    ) -> Result<RangeAnswer, StoreError> {
        let Cut { keys: limit, bytes: limit_bytes, direction } = cut;
        let base = self.cleared.over(base, version);
        let mut page = RangeAnswer { items: Vec::new(), more: false };
        let mut bytes = 0;
        let mut rest = range.clone();
        while !rest.is_empty() {
            let chunk = limit.saturating_sub(page.items.len()).saturating_add(1).min(SCAN);
            let rows = base.scan(&rest, direction, chunk)?;
            let (part, next) = split(&rest, &rows, direction, chunk);
            for (key, value) in self.overlay(rows, &part, version, direction) {
                let size = key.0.len() + value.0.len();
                if page.items.len() >= limit
                    || (bytes + size > limit_bytes && !page.items.is_empty())
                {
                    page.more = true;
                    return Ok(page);
                }
                bytes += size;
                page.items.push(KeyValue { key, value });
            }
            match next {
                Some(next) => rest = next,
                None => break,
            }
        }
        Ok(page)
    }

    /// The rows of the disk in `part`, with what chains say instead.
    fn overlay(
        &self,
        rows: Rows,
        part: &KeyRange,
        version: Version,
        direction: Direction,
    ) -> Vec<(Key, Value)> {
        let mut merged: BTreeMap<Key, Value> =
            rows.into_iter().map(|(key, value)| (Key(key), Value(value))).collect();
        if !part.is_empty() {
            for (key, chain) in self.chains.within(part) {
                match Window::at(chain, version) {
                    Some(Some(value)) => drop(merged.insert(key.clone(), value.clone())),
                    Some(None) => drop(merged.remove(key)),
                    None => {}
                }
            }
        }
        if let Some(of) = part.of_version_rows().filter(|of| !of.is_empty()) {
            for (key, chain) in self.chains.within(&of) {
                match self.changed_at(chain, version) {
                    Some(Some(changed)) => {
                        drop(merged.insert(key.version_row(), changed.to_value()));
                    }
                    Some(None) => drop(merged.remove(&key.version_row())),
                    None => {}
                }
            }
        }
        match direction {
            Direction::Forward => merged.into_iter().collect(),
            Direction::Reverse => merged.into_iter().rev().collect(),
        }
    }
}

/// The part of a range that the rows of one scan cover, and the part that is left.
pub(crate) fn split(
    range: &KeyRange,
    rows: &Rows,
    direction: Direction,
    asked: usize,
) -> (KeyRange, Option<KeyRange>) {
    let last = rows.last().filter(|_| rows.len() >= asked).map(|(key, _)| Key(key.clone()));
    match (last, direction) {
        (None, _) => (range.clone(), None),
        (Some(last), Direction::Forward) => {
            let middle = last.successor();
            let part = KeyRange { from: range.from.clone(), to: Some(middle.clone()) };
            (part, Some(KeyRange { from: middle, to: range.to.clone() }))
        }
        (Some(last), Direction::Reverse) => {
            let part = KeyRange { from: last.clone(), to: range.to.clone() };
            (part, Some(KeyRange { from: range.from.clone(), to: Some(last) }))
        }
    }
}
