//! An entry's mutations as a storage applies them: those of its tag, as far as they are about its keys, and what
//! they mean for the rows that it keeps beside users' keys.

use std::borrow::Cow;

use plinth_store::{Direction, StoreError};
use plinth_types::{
    AtomicOp, BACKUP_KEYS, Key, KeyRange, LEASE_KEYS_END, LEASED_KEYS, Mutation, VERSIONS_SINCE,
    Version,
};

use crate::format::tables::Base;

/// Which keys an entry changes here.
pub(crate) struct Scope<'a> {
    /// The tag's keys: a table is shared with other tags.
    pub(crate) ranges: &'a [KeyRange],
    /// From here on the entry is in a copy's pages already, and must not be done twice.
    pub(crate) settled: Option<&'a Key>,
}

impl Scope<'_> {
    /// Returns the keys that the entry has yet to change.
    pub(crate) fn unsettled(&self) -> KeyRange {
        KeyRange { from: Key::default(), to: self.settled.cloned() }
    }

    /// Returns true if a clear of this range leaves the tag without lease rows.
    fn loses_all_lease_rows(&self, cleared: &KeyRange) -> bool {
        let Some(rows) = KeyRange::user_keys().rows(Key::lease_row) else { return false };
        let mut own = self.ranges.iter().filter_map(|range| range.intersection(&rows));
        self.settled.is_none() && own.all(|range| cleared.covers(&range))
    }
}

/// The rows that a storage keeps beside users' keys, all by itself: every replica finds the same in the same commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeptRows {
    /// True if lease rows may be stored, so that a write or removal of a key must clear the key's row. From format level
    /// 25 on, only rows of earlier levels and of restored backups are.
    pub(crate) leases: bool,
    /// The version that last cleared all lease rows.
    leases_cleared: Option<Version>,
    /// True once a backup has written its progress row. From that commit on, the history also records leases and
    /// idempotency records, on every replica alike.
    pub(crate) backups: bool,
    /// After which version keys have the version of their last change.
    pub(crate) versions_since: Option<Version>,
}

impl KeptRows {
    /// Reads the state from the disk. `is_partial` is true for one of several shards of users' keys.
    pub(crate) fn read(base: &dyn Base, is_partial: bool) -> Result<KeptRows, StoreError> {
        let leases = KeyRange::new(Key::from_static(LEASED_KEYS), Key::from_static(LEASE_KEYS_END));
        let leases = !base.scan(&leases, Direction::Forward, 1)?.rows.is_empty();
        if is_partial {
            // Only the last shard has the rows below. Keys had versions before the first split, and a backup may be running.
            let versions_since = Some(Version::ZERO);
            return Ok(KeptRows { leases, leases_cleared: None, backups: true, versions_since });
        }
        let since = base.get(VERSIONS_SINCE)?;
        Ok(KeptRows {
            leases,
            leases_cleared: None,
            backups: !base.scan(&KeyRange::backup_keys(), Direction::Forward, 1)?.rows.is_empty(),
            versions_since: since.and_then(|since| Version::from_value(&since.value)),
        })
    }

    /// Everything after this version is forgotten.
    pub(crate) fn drop_above(&mut self, version: Version) {
        self.versions_since.take_if(|since| *since > version);
        self.leases |= self.leases_cleared.take_if(|cleared| *cleared > version).is_some();
    }
}

/// The mutations of a version to apply, in order.
pub(crate) fn applied<'a>(
    version: Version,
    mutations: &'a [Mutation],
    scope: &Scope<'_>,
    rows: &mut KeptRows,
) -> Cow<'a, [Mutation]> {
    // These mutations imply no others, and leave `rows` as it is.
    let is_plain = |mutation: &Mutation| match mutation {
        Mutation::Set { key, .. } | Mutation::Restore { key, .. } if key.is_system() => {
            (rows.leases || !key.0.starts_with(LEASED_KEYS))
                && (rows.backups || !key.0.starts_with(BACKUP_KEYS))
                && key.as_bytes() != VERSIONS_SINCE
        }
        Mutation::Set { key, .. }
        | Mutation::SetLeased { key, .. }
        | Mutation::Clear { key }
        | Mutation::ClearLeased { key, .. } => !rows.leases || key.is_system(),
        Mutation::Restore { key, .. } | Mutation::RestoreRow { key, .. } => !key.is_system(),
        Mutation::Atomic { .. } => true,
        Mutation::ClearRange(_) => false,
    };
    if scope.settled.is_none() && mutations.iter().all(is_plain) {
        return Cow::Borrowed(mutations);
    }
    let mut applied = Vec::with_capacity(mutations.len());
    for (index, mut mutation) in mutations.iter().cloned().enumerate() {
        if let Mutation::Set { key, .. }
        | Mutation::Restore { key, .. }
        | Mutation::RestoreRow { key, .. } = &mutation
        {
            rows.leases |= key.as_bytes().starts_with(LEASED_KEYS);
            rows.backups |= key.as_bytes().starts_with(BACKUP_KEYS);
        }
        if let Mutation::ClearRange(cleared) = &mutation
            && rows.leases
            && scope.loses_all_lease_rows(cleared)
        {
            rows.leases = false;
            rows.leases_cleared = Some(version);
        }
        if let Mutation::Set { key, value } = &mut mutation
            && key.as_bytes() == VERSIONS_SINCE
        {
            // Every system transaction says so. Only the first one counts.
            if rows.versions_since.is_some() {
                continue;
            }
            rows.versions_since = Some(version);
            *value = version.to_value();
        }
        let released = if rows.leases { released(&mutation) } else { None };
        let released = released.filter(|it| !is_overwritten(it, &mutations[index + 1..]));
        for mutation in [mutation].into_iter().chain(released) {
            push_within(scope, mutation, &mut applied);
        }
    }
    Cow::Owned(applied)
}

/// What drops the leases of the keys that a mutation writes or removes. An atomic operation leaves them: a counter
/// lasts as long as it was given.
fn released(mutation: &Mutation) -> Option<Mutation> {
    match mutation {
        Mutation::Set { key, .. } | Mutation::SetLeased { key, .. } | Mutation::Clear { key } => {
            (!key.is_system()).then(|| Mutation::Clear { key: key.lease_row() })
        }
        // Each row is judged by its own content, because a storage that takes a copy has them at different versions.
        Mutation::ClearLeased { key, lease } => (!key.is_system()).then(|| Mutation::Atomic {
            key: key.lease_row(),
            op: AtomicOp::CompareAndClear,
            operand: lease.to_value(),
        }),
        Mutation::ClearRange(range) => range.rows(Key::lease_row).map(Mutation::ClearRange),
        Mutation::Atomic { .. } | Mutation::Restore { .. } | Mutation::RestoreRow { .. } => None,
    }
}

/// Returns true if one of the next two mutations sets the released lease row again. The entry in the lease's key list
/// may come between them.
fn is_overwritten(release: &Mutation, following: &[Mutation]) -> bool {
    let Mutation::Clear { key: released } = release else { return false };
    following.iter().take(2).any(|it| matches!(it, Mutation::Set { key, .. } if key == released))
}

/// Appends a mutation as far as it is in the scope.
fn push_within(scope: &Scope<'_>, mutation: Mutation, applied: &mut Vec<Mutation>) {
    let is_settled = |key: &Key| scope.settled.is_some_and(|settled| key >= settled);
    match mutation {
        Mutation::ClearRange(cleared) => {
            let open = scope.unsettled();
            let ranges = scope.ranges.iter().filter_map(|range| range.intersection(&cleared));
            let ranges = ranges.filter_map(|range| range.intersection(&open));
            applied.extend(ranges.map(Mutation::ClearRange));
        }
        Mutation::Set { ref key, .. }
        | Mutation::SetLeased { ref key, .. }
        | Mutation::Clear { ref key }
        | Mutation::ClearLeased { ref key, .. }
        | Mutation::Atomic { ref key, .. }
        | Mutation::Restore { ref key, .. }
        | Mutation::RestoreRow { ref key, .. }
            if is_settled(key) => {}
        mutation => applied.push(mutation),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(mutations: Vec<Mutation>, rows: &mut KeptRows) -> Vec<Mutation> {
        let ranges = [KeyRange::all()];
        let scope = Scope { ranges: &ranges, settled: None };
        applied(Version(7), &mutations, &scope, rows).into_owned()
    }

    fn set(key: Key) -> Mutation {
        Mutation::Set { key, value: "v".into() }
    }

    #[test]
    fn writing_a_key_detaches_its_lease() {
        let key = Key::from("a");
        let mut rows = KeptRows::default();
        assert_eq!(apply(vec![set(key.clone())], &mut rows), [set(key.clone())]);
        let given = vec![set(key.clone()), set(key.lease_row())];
        assert_eq!(apply(given.clone(), &mut rows), given, "it has the lease after its value");
        assert!(rows.leases);
        let dropped = Mutation::Clear { key: key.lease_row() };
        assert_eq!(apply(vec![set(key.clone())], &mut rows), [set(key), dropped]);
        let all = Mutation::ClearRange(KeyRange::user_keys());
        let dropped = apply(vec![all.clone()], &mut rows);
        let leases = KeyRange::user_keys().rows(Key::lease_row).unwrap();
        assert_eq!(dropped, [all, Mutation::ClearRange(leases)]);
    }

    #[test]
    fn writes_look_for_lease_rows_only_until_all_of_them_are_cleared() {
        let (key, mut rows) = (Key::from("m"), KeptRows::default());
        let clear = |keys: KeyRange| vec![Mutation::ClearRange(keys.rows(Key::lease_row).unwrap())];
        apply(vec![set(key.lease_row())], &mut rows);
        apply(clear(KeyRange::of_prefix(&"a".into())), &mut rows);
        assert_eq!(apply(vec![set(key.clone())], &mut rows).len(), 2);

        apply(clear(KeyRange::user_keys()), &mut rows);
        rows.drop_above(Version(7));
        assert_eq!(apply(vec![set(key.clone())], &mut rows).len(), 1);

        rows.drop_above(Version(6));
        assert_eq!(apply(vec![set(key)], &mut rows).len(), 2, "a recovery has voided the clear");
    }

    #[test]
    fn versions_are_kept_since_they_were_asked_for_first() {
        let asked = || set(Key::from_static(VERSIONS_SINCE));
        let mut rows = KeptRows::default();
        let noted =
            Mutation::Set { key: Key::from_static(VERSIONS_SINCE), value: Version(7).to_value() };
        assert_eq!(apply(vec![asked()], &mut rows), [noted]);
        assert_eq!(rows.versions_since, Some(Version(7)));
        assert_eq!(apply(vec![asked()], &mut rows), []);
        rows.drop_above(Version(7));
        assert!(rows.versions_since.is_some());
        rows.drop_above(Version(6));
        assert_eq!(rows.versions_since, None, "what began them is void");
    }
}
