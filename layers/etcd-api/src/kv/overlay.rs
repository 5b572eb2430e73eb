//! Shows a Txn's earlier writes to its later reads. No I/O.

use std::collections::BTreeMap;

use plinth_api::leases::LeaseId;
use plinth_data::RowPage;
use plinth_types::{Key, KeyRange, KeyRow, RangeSet, Row, Value, Version};

/// The writes of a Txn so far. Validation ensures that no key is both put and deleted.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    /// The version of the commit. It matters only to puts.
    version: Version,
    /// A put without a value keeps the stored one.
    puts: BTreeMap<Key, (Option<Value>, Option<LeaseId>)>,
    deletes: RangeSet,
}

impl Overlay {
    pub(super) fn at(version: Version) -> Overlay {
        Overlay { version, ..Overlay::default() }
    }

    pub(super) fn put(&mut self, key: Key, value: Option<Value>, lease: Option<LeaseId>) {
        self.puts.insert(key, (value, lease));
    }

    pub(super) fn delete(&mut self, range: &KeyRange) {
        self.deletes.insert(range);
    }

    pub(super) fn touches(&self, range: &KeyRange) -> bool {
        !range.is_empty()
            && (self.puts.range::<Key, _>(range.bounds()).next().is_some()
                || self.deletes.within(range).next().is_some())
    }

    /// Applies the writes to a page that was read from one end of `range`.
    pub(super) fn apply_to_page(
        &self,
        range: KeyRange,
        page: RowPage,
        is_reverse: bool,
    ) -> RowPage {
        let part = read_part(range, page.rest.as_ref(), is_reverse);
        RowPage { rows: self.apply(&part, page.rows, is_reverse), rest: page.rest }
    }

    /// Returns the rows of `range` after the writes, given all of its `stored` rows from before them.
    fn apply(&self, range: &KeyRange, stored: Vec<KeyRow>, is_reverse: bool) -> Vec<KeyRow> {
        if !self.touches(range) {
            return stored;
        }
        let kept = stored.into_iter().filter(|it| !self.deletes.contains(&it.key));
        let mut rows: BTreeMap<Key, Row> = kept.map(|it| (it.key, it.row)).collect();
        for (key, (value, lease)) in self.puts.range::<Key, _>(range.bounds()) {
            let previous = rows.get(key);
            let mut row =
                Row::replacing(previous, value.clone().unwrap_or_default(), self.version, *lease);
            if let (None, Some(previous)) = (value, previous) {
                (row.value, row.omitted_bytes) = (previous.value.clone(), previous.omitted_bytes);
            }
            rows.insert(key.clone(), row);
        }
        let rows = rows.into_iter().map(|(key, row)| KeyRow { key, row });
        if is_reverse { rows.rev().collect() } else { rows.collect() }
    }
}

/// Returns the part of `range` that a page has covered if it leaves `rest`.
fn read_part(range: KeyRange, rest: Option<&KeyRange>, is_reverse: bool) -> KeyRange {
    match rest {
        None => range,
        Some(rest) if is_reverse => KeyRange { from: rest.to.clone().unwrap_or_default(), ..range },
        Some(rest) => KeyRange { to: Some(rest.from.clone()), ..range },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn puts_continue_the_stored_header_and_deletes_hide_rows() {
        let mut overlay = Overlay::at(Version(9));
        overlay.delete(&KeyRange::new("b".into(), "c".into()));
        for key in ["c", "d", "z"] {
            overlay.put(key.into(), Some("new".into()), Some(LeaseId(1)));
        }
        let stored =
            |key: &str| KeyRow { key: key.into(), row: Row::new("old".into(), Some(Version(5))) };
        let range = KeyRange::new("a".into(), "e".into());
        let rows = overlay.apply(&range, ["c", "b", "a"].map(stored).into(), true);
        let fields = |it: &KeyRow| {
            (it.key.0[0], it.row.created.unwrap().0, it.row.changed.unwrap().0, it.row.count)
        };
        assert_eq!(
            Vec::from_iter(rows.iter().map(fields)),
            [(b'd', 9, 9, 1), (b'c', 5, 9, 2), (b'a', 5, 5, 1)]
        );
        assert_eq!((&rows[1].row.value, rows[1].row.lease), (&"new".into(), Some(LeaseId(1))));
        assert!(!overlay.touches(&KeyRange::new("e".into(), "z".into())));
    }
}
