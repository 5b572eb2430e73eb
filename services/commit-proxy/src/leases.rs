//! Puts a key's lease into the mutation that sets the key.
//!
//! A client attaches a key to a lease by setting the key and then its lease row, `\xff/leases/of/KEY`. The lease in the
//! key's own row must agree with that, so the proxy derives the one from the other.
//!
//! The lease row goes no further than the proxy. The transaction keeps the row's write conflict
//! range, by which the removal of a lease notices that a key has moved to another.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{Key, LeaseId, Mutation};

/// Turns each `Set` of one transaction into a `SetLeased` if the key's lease row is set before the key is set again.
pub(crate) fn name_leases(mutations: &mut [Mutation]) {
    // Going backwards, a lease row is seen before the write that it belongs to.
    let mut leases: BTreeMap<Key, LeaseId> = BTreeMap::new();
    for mutation in mutations.iter_mut().rev() {
        let Mutation::Set { key, value } = mutation else { continue };
        if let Some((key, lease)) = key.of_lease_row().zip(LeaseId::from_value(value)) {
            // Of two lease rows in a row, the later one stays.
            leases.entry(key).or_insert(lease);
        } else if let Some((key, lease)) = leases.remove_entry(key) {
            *mutation = Mutation::SetLeased { key, value: std::mem::take(value), lease };
        }
    }
}

/// Removes the lease rows whose leases are in their keys' headers. Call this after [`name_leases`].
pub(crate) fn omit_lease_rows(mutations: &mut Vec<Mutation>) {
    let mut written = BTreeSet::new();
    let mut restored = BTreeSet::new();
    mutations.retain_mut(|mutation| {
        match mutation {
            Mutation::SetLeased { key, .. } => drop(written.insert(key.clone())),
            Mutation::RestoreRow { key, row } if row.lease.is_some() => {
                restored.insert(key.clone());
            }
            Mutation::Set { key: lease_row, .. } => match lease_row.of_lease_row() {
                // A storage clears an earlier lease row when it writes the key, but not when it restores it.
                Some(key) if restored.contains(&key) => {
                    *mutation = Mutation::Clear { key: lease_row.clone() };
                }
                Some(key) => return !written.contains(&key),
                None => {}
            },
            _ => {}
        }
        true
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(key: &str) -> Mutation {
        Mutation::Set { key: key.into(), value: "v".into() }
    }

    fn attach(key: &str, id: u128) -> Mutation {
        Mutation::Set { key: Key::from(key).lease_row(), value: LeaseId(id).to_value() }
    }

    fn leased(key: &str, id: u128) -> Mutation {
        Mutation::SetLeased { key: key.into(), value: "v".into(), lease: LeaseId(id) }
    }

    #[test]
    fn a_lease_row_belongs_to_the_last_write_of_its_key_before_it() {
        let mut mutations = [set("a"), set("a"), set("b"), attach("a", 1), set("a"), set("c")];
        name_leases(&mut mutations);
        assert_eq!(
            mutations,
            [set("a"), leased("a", 1), set("b"), attach("a", 1), set("a"), set("c")]
        );
    }

    #[test]
    fn each_write_gets_the_lease_that_its_lease_row_ends_with() {
        let mut mutations = [set("a"), attach("a", 1), set("a"), attach("a", 2), attach("a", 3)];
        name_leases(&mut mutations);
        let expected =
            [leased("a", 1), attach("a", 1), leased("a", 3), attach("a", 2), attach("a", 3)];
        assert_eq!(mutations, expected);
    }

    #[test]
    fn a_lease_row_is_omitted_only_if_a_header_has_its_lease() {
        let row = plinth_types::Row::new("v".into(), None);
        let bare = Mutation::restore("d".into(), row.clone());
        let whole =
            Mutation::restore("c".into(), plinth_types::Row { lease: Some(LeaseId(4)), ..row });
        let mut mutations = vec![set("a"), attach("a", 1), attach("a", 2), attach("b", 3)];
        mutations.extend([whole.clone(), attach("c", 4), bare.clone(), attach("d", 5)]);

        name_leases(&mut mutations);
        omit_lease_rows(&mut mutations);
        let clear = Mutation::Clear { key: Key::from("c").lease_row() };
        assert_eq!(mutations, [leased("a", 2), attach("b", 3), whole, clear, bare, attach("d", 5)]);
    }
}
