//! Finds the keys that a change of users or roles vacates, and the users who succeed to vacated keys.
//!
//! Both follow from the rights before and after the change. It thus does not matter through which API, or in which order, a
//! tenant's keys, role and user are deleted and created.

use std::collections::BTreeSet;

use plinth_types::{Key, KeyRange, RangeSet, UserName};

use crate::{Permission, Rights, SystemConfig};

/// The approximate size limit for the vacated ranges, and for the revoked ones. Each change of the configuration writes them.
const MAX_BYTES: usize = 32 << 10;
/// The JSON of a range beside its two keys.
const RANGE_OVERHEAD: usize = 20;

impl<S> SystemConfig<S> {
    /// Records the keys that users could write in `before`, and no longer can.
    ///
    /// Returns the *successors*: the users who could not read some vacated key in `before`, and now can, unless they only
    /// get their own keys back. The caller must give each an entry in
    /// [`Tenancy::history_starts`](crate::Tenancy::history_starts) before it records the configuration.
    #[must_use]
    pub fn settle_tenancy(&mut self, before: &SystemConfig<S>) -> Vec<UserName> {
        let mut newly_vacated = RangeSet::default();
        let mut changes = Vec::new();
        for name in self.changed_users(before) {
            let old = before.rights_of(&name);
            let new = self.rights_of(&name);
            for range in difference(old.keys(Permission::Write), &new.keys(Permission::Write)) {
                newly_vacated.insert(&range);
            }
            changes.push((name, old, new));
        }
        self.forget_revoked(before, &newly_vacated);

        let mut gains = Vec::new();
        for (name, old, new) in changes {
            let (mut known, visible) = (visible_keys(&old), visible_keys(&new));
            for range in self.tenancy.revoked.remove(&name).unwrap_or_default() {
                known.insert(&range);
            }
            if !new.is_root {
                gains.push((name.clone(), difference(visible.clone(), &known)));
            }
            self.tenancy.revoked.insert(name, difference(known, &visible));
        }
        self.prune_revoked(before);

        let mut vacated = newly_vacated;
        for range in &self.tenancy.vacated {
            vacated.insert(range);
        }
        self.tenancy.vacated = bounded(&vacated);
        self.tenancy.history_starts.retain(|name, _| self.users.contains_key(name));

        // A standby serves no history, and its promotion begins a new one.
        if self.backups.standby().is_some() {
            return Vec::new();
        }
        let is_vacated = |range: &KeyRange| vacated.within(range).next().is_some();
        let successors = gains.into_iter().filter(|(_, gained)| gained.iter().any(is_vacated));
        successors.map(|(name, _)| name).collect()
    }

    /// Removes the keys that another user has just vacated from each user's revoked keys.
    fn forget_revoked(&mut self, before: &SystemConfig<S>, newly_vacated: &RangeSet) {
        if newly_vacated.is_empty() {
            return;
        }
        for (name, ranges) in &mut self.tenancy.revoked {
            let own = before.rights_of(name).keys(Permission::Write);
            let of_others: RangeSet = difference(newly_vacated.clone(), &own).iter().collect();
            *ranges = ranges.iter().flat_map(|range| of_others.gaps(range)).collect();
        }
    }

    /// Drops the revoked keys of removed users, and all of them if they take too many bytes. That only hides more history.
    fn prune_revoked(&mut self, before: &SystemConfig<S>) {
        // A standby may see a user's removal and the addition of its namesake as one change.
        self.tenancy.revoked.retain(|name, ranges| {
            let users = before.users.get(name).zip(self.users.get(name));
            !ranges.is_empty() && users.is_some_and(|(old, new)| old.salt == new.salt)
        });

        let bytes: usize = self.tenancy.revoked.values().flatten().map(stored_bytes).sum();
        if bytes > MAX_BYTES {
            self.tenancy.revoked.clear();
        }
    }

    /// Returns the users whose rights may differ from those in `before`. Merging the roles of all users could take long.
    fn changed_users(&self, before: &SystemConfig<S>) -> BTreeSet<UserName> {
        let roles = before.roles.keys().chain(self.roles.keys());
        let changed_roles: BTreeSet<String> = roles
            .filter(|role| before.roles.get(*role) != self.roles.get(*role))
            .cloned()
            .collect();

        let mut changed = BTreeSet::new();
        for (name, user) in before.users.iter().chain(&self.users) {
            if before.users.get(name) != self.users.get(name)
                || !user.roles.is_disjoint(&changed_roles)
            {
                changed.insert(name.clone());
            }
        }
        changed
    }

    /// A missing user has no rights.
    fn rights_of(&self, name: &UserName) -> Rights {
        match self.users.get(name) {
            Some(user) => Rights::of(user, &self.roles),
            None => Rights::default(),
        }
    }
}

/// Returns the keys whose values a user may see.
fn visible_keys(rights: &Rights) -> RangeSet {
    let mut keys = rights.keys(Permission::Read);
    for range in rights.keys(Permission::Watch) {
        keys.insert(&range);
    }
    keys
}

/// Returns the parts of `keys` that are not in `others`.
fn difference(keys: RangeSet, others: &RangeSet) -> Vec<KeyRange> {
    keys.into_iter().flat_map(|range| others.gaps(&range)).collect()
}

/// Returns ranges that cover `vacated`, and closes the narrowest gaps between them if they would take too many bytes.
///
/// No range can be forgotten instead, because its keys may be deleted, and so enter the history, at any later time.
fn bounded(vacated: &RangeSet) -> Vec<KeyRange> {
    let all = KeyRange::user_keys();
    let mut gaps = vacated.gaps(&all);
    gaps.sort_by_cached_key(|gap| {
        let (from, to) = bounds(gap);
        from.iter().zip(to).take_while(|(one, other)| one == other).count()
    });

    let mut kept = RangeSet::default();
    let mut bytes = 0;
    for gap in &gaps {
        bytes += stored_bytes(gap);
        if bytes > MAX_BYTES {
            break;
        }
        kept.insert(gap);
    }
    kept.gaps(&all)
}

fn stored_bytes(range: &KeyRange) -> usize {
    let (from, to) = bounds(range);
    from.len() + to.len() + RANGE_OVERHEAD
}

fn bounds(range: &KeyRange) -> (&[u8], &[u8]) {
    (range.from.as_bytes(), range.to.as_ref().map(Key::as_bytes).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(text: &str) -> KeyRange {
        KeyRange::of_prefix(&text.into())
    }

    #[test]
    fn few_ranges_are_kept_exactly() {
        for ranges in [vec![], vec![prefix("")], vec![prefix("a/"), prefix("b/")]] {
            assert_eq!(bounded(&ranges.iter().collect()), ranges);
        }
    }

    #[test]
    fn many_ranges_are_merged_with_their_nearest_neighbours() {
        let mut ranges = vec![prefix("a/"), prefix("z/")];
        ranges.extend((0..5_000).map(|number| prefix(&format!("tenants/{number:04}/"))));

        let stored = bounded(&ranges.iter().collect());
        assert!(stored.len() < 1_000, "{}", stored.len());
        let covered: RangeSet = stored.iter().collect();
        assert!(ranges.iter().all(|range| covered.covers(range)));
        assert!(!covered.contains(&"jobs/1".into()) && !covered.contains(&"users/1".into()));
        assert_eq!(bounded(&covered), stored);
    }
}
