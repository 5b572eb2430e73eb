//! Decides what a restore does to each key of a range. No I/O.

use plinth_api::backup::{KeyCounts, TtlKeys};
use plinth_client::LeaseId;
use plinth_types::{Key, Value};

/// A user's key, in the backup or in the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) key: Key,
    pub(super) value: Value,
    pub(super) lease: Option<LeaseId>,
}

/// The state of one key before and after the restore. The two differ.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Change<'a> {
    pub(super) key: &'a Key,
    pub(super) before: Option<&'a Row>,
    pub(super) after: Option<&'a Row>,
}

/// Compares the backup's rows with the target's, adds to `counts`, and returns the changes in key order. Both lists are
/// sorted, and cover the same range.
pub(super) fn compare<'a>(
    backup: &'a [Row],
    present: &'a [Row],
    ttl_keys: Option<TtlKeys>,
    counts: &mut KeyCounts,
) -> Vec<Change<'a>> {
    let (mut backup, mut present) = (backup.iter().peekable(), present.iter().peekable());
    let mut changes = Vec::new();
    while let Some(key) = backup.peek().into_iter().chain(present.peek()).map(|&it| &it.key).min() {
        let before = present.next_if(|row| row.key == *key);
        let saved = backup.next_if(|row| row.key == *key);
        // By default a key with a TTL is left out, unless that would delete it from the target.
        let takes_ttl = ttl_keys.map_or(before.is_some(), |choice| choice == TtlKeys::Restore);
        let after = saved.filter(|row| row.lease.is_none() || takes_ttl);
        counts.restored += u64::from(after.is_some());
        counts.with_ttl += u64::from(after.is_some_and(|row| row.lease.is_some()));
        counts.replaced += u64::from(before.is_some() && after.is_some());
        counts.deleted += u64::from(before.is_some() && after.is_none());
        counts.left_out += u64::from(saved.is_some() && after.is_none());
        if before != after {
            changes.push(Change { key, before, after });
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(rows: &[(&str, &str, bool)]) -> Vec<Row> {
        let row = |&(key, value, has_ttl): &(&str, &str, bool)| Row {
            key: key.into(),
            value: value.into(),
            lease: has_ttl.then_some(LeaseId(1)),
        };
        rows.iter().map(row).collect()
    }

    #[test]
    fn a_present_key_with_a_ttl_is_deleted_only_on_request() {
        let backup = rows(&[
            ("changed", "old", false),
            ("gone", "old", false),
            ("lock", "old", true),
            ("same", "old", false),
            ("session", "old", true),
        ]);
        let present = rows(&[
            ("changed", "new", false),
            ("later", "new", false),
            ("same", "old", false),
            ("session", "new", true),
        ]);
        for (choice, expected, [restored, with_ttl, replaced, deleted, left_out]) in [
            (None, "+changed +gone -later +session", [4, 1, 3, 1, 1]),
            (Some(TtlKeys::Restore), "+changed +gone -later +lock +session", [5, 2, 3, 1, 0]),
            (Some(TtlKeys::Skip), "+changed +gone -later -session", [3, 0, 2, 2, 2]),
        ] {
            let mut counts = KeyCounts::default();
            let changes = compare(&backup, &present, choice, &mut counts);
            let sign = |change: &Change<'_>| if change.after.is_some() { '+' } else { '-' };
            let changes =
                Vec::from_iter(changes.iter().map(|it| format!("{}{}", sign(it), it.key)));
            assert_eq!(changes.join(" "), expected);
            assert_eq!(counts, KeyCounts { restored, with_ttl, replaced, deleted, left_out });
        }
    }
}
