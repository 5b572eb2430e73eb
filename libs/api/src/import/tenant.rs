//! Decides which keys, users and roles move with a prefix, in either direction. No I/O.
//!
//! Only the users and roles move that can use no other keys. The password of any other user would give the tenant's new store a secret of
//! the remaining tenants, or give that user access to the keys of the new neighbours.

use std::collections::{BTreeMap, BTreeSet};

use plinth_system_config::{ROOT_ROLE, ROOT_USER, Role};
use plinth_types::{Key, KeyRange, UserName};

use super::ImportedAccounts;

/// Kubernetes' API servers share this key whatever their prefixes are. A grant on it stays behind.
const COMPACTOR_KEY: &str = "compact_rev_key";

/// Checks that a key which begins with a tenant's prefix is not a neighbour's, as `/acme-corp/key` is for `/acme`.
///
/// # Errors
/// A sentence with the remedy, if the prefix ends inside a name and the key continues that name.
pub fn check_tenant_key(prefix: &Key, key: &Key) -> Result<(), String> {
    let next = key.as_bytes().strip_prefix(prefix.as_bytes()).and_then(<[u8]>::first);
    if ends_with_separator(prefix) || matches!(next, None | Some(b'/')) {
        return Ok(());
    }
    Err(format!(
        "the prefix '{prefix}' also covers '{key}', which may be another tenant's; end the prefix with its separator, as in \
         '{prefix}/'"
    ))
}

/// Returns the ranges of the keys that [`check_tenant_key`] refuses.
#[must_use]
pub fn neighbours_keys(prefix: &Key) -> Vec<KeyRange> {
    if ends_with_separator(prefix) {
        return Vec::new();
    }

    // `0` is the byte after the slash.
    let followed_by = |byte| Key::from([prefix.as_bytes(), &[byte]].concat());
    vec![
        KeyRange::new(prefix.successor(), followed_by(b'/')),
        KeyRange { from: followed_by(b'0'), ..KeyRange::of_prefix(prefix) },
    ]
}

fn ends_with_separator(prefix: &Key) -> bool {
    match prefix.as_bytes().last() {
        // The names of folders contain these.
        Some(b'-' | b'_' | b'.') => !prefix.as_bytes().contains(&b'/'),
        Some(byte) => byte.is_ascii() && !byte.is_ascii_alphanumeric(),
        None => true,
    }
}

/// Keeps the roles that have grants, all of which lie within `prefix`.
pub fn retain_tenant_roles(roles: &mut BTreeMap<String, Role>, prefix: &Key) {
    let keys = KeyRange::of_prefix(prefix);
    let shared = KeyRange::of_prefix(&Key::from(COMPACTOR_KEY));

    roles.retain(|name, role| {
        role.grants.retain(|grant| keys.covers(&grant.range()) || !shared.covers(&grant.range()));
        name != ROOT_ROLE
            && role.grants.iter().any(|grant| !grant.range().is_empty())
            && role.grants.iter().all(|grant| keys.covers(&grant.range()))
    });
}

/// Returns true if a user has roles, all of which are among the result of [`retain_tenant_roles`].
#[must_use]
pub fn is_tenant_user(
    name: &UserName,
    held_roles: &BTreeSet<String>,
    tenant_roles: &BTreeMap<String, Role>,
) -> bool {
    name.as_str() != ROOT_USER
        && !held_roles.is_empty()
        && held_roles.iter().all(|role| tenant_roles.contains_key(role))
}

/// Checks that the result of [`retain_tenant_roles`] has no role of a neighbour, which may not have any keys yet.
///
/// # Errors
/// As [`check_tenant_key`], for the first key of a grant.
pub fn check_tenant_roles(prefix: &Key, roles: &BTreeMap<String, Role>) -> Result<(), String> {
    let mut grants = roles.values().flat_map(|role| &role.grants);
    grants.try_for_each(|grant| check_tenant_key(prefix, &grant.range().from))
}

impl ImportedAccounts {
    /// Keeps the users and roles that move with `prefix`. Returns the other users whose grants reach into it.
    pub fn retain_tenant(&mut self, prefix: &Key) -> Vec<UserName> {
        let keys = KeyRange::of_prefix(prefix);
        let mut reaching = BTreeSet::new();
        for (name, role) in &self.roles {
            let reaches =
                role.grants.iter().any(|grant| keys.intersection(&grant.range()).is_some());
            if reaches && name != ROOT_ROLE {
                reaching.insert(name.clone());
            }
        }

        retain_tenant_roles(&mut self.roles, prefix);
        let mut left_out = Vec::new();
        self.users.retain(|name, account| {
            let moves = is_tenant_user(name, &account.roles, &self.roles);
            if !moves && !account.roles.is_disjoint(&reaching) {
                left_out.push(name.clone());
            }
            moves
        });
        left_out
    }
}

#[cfg(test)]
mod tests {
    use plinth_system_config::{RangeAccess, RangeGrant};

    use super::*;

    fn role(ranges: &[(&str, &str)]) -> Role {
        let grants = ranges.iter().map(|&(key, end)| RangeGrant {
            access: RangeAccess::ReadWrite,
            key: key.into(),
            range_end: end.into(),
        });
        Role { grants: grants.collect() }
    }

    #[test]
    fn a_prefix_that_ends_inside_a_neighbours_name_is_refused() {
        for (prefix, key, is_own) in [
            ("/acme/", "/acme/corp", true),
            ("/acme", "/acme", true),
            ("/acme", "/acme/key", true),
            ("acme:", "acme:pods/a", true),
            ("acme_", "acme_key", true),
            ("/acme", "/acme-corp/key", false),
            ("/acme", "/acme0", false),
            ("/acme-", "/acme-corp/key", false),
            ("tenant1", "tenant12:key", false),
        ] {
            let (prefix, key) = (Key::from(prefix), Key::from(key));
            assert_eq!(check_tenant_key(&prefix, &key).is_ok(), is_own, "{prefix} {key}");
            let is_listed =
                neighbours_keys(&prefix).iter().any(|keys| keys.contains(key.as_bytes()));
            assert_eq!(is_listed, !is_own, "{prefix} {key}");
        }

        let roles = |grant| BTreeMap::from([("role".to_owned(), role(&[grant]))]);
        check_tenant_roles(&"/a".into(), &roles(("/a", "/b"))).unwrap();
        check_tenant_roles(&"/a".into(), &roles(("/ab/", "/ab0"))).unwrap_err();
    }

    #[test]
    fn only_users_and_roles_that_are_confined_to_the_prefix_move() {
        let own = ("/a/", "/a0");
        let roles = [
            ("own", role(&[own])),
            ("kubernetes", role(&[own, (COMPACTOR_KEY, "")])),
            ("wide", role(&[("/a/", "\0")])),
            ("both", role(&[own, ("/b/", "/b0")])),
            ("empty", role(&[])),
            (ROOT_ROLE, role(&[own])),
        ];
        let mut roles = BTreeMap::from(roles.map(|(name, role)| (name.to_owned(), role)));
        retain_tenant_roles(&mut roles, &Key::from("/a/"));
        let expected = ["kubernetes", "own"].map(|name| (name.to_owned(), role(&[own])));
        assert_eq!(roles, BTreeMap::from(expected));

        let moves = |name: &str, held: &[&str]| {
            let held: BTreeSet<String> = held.iter().map(|role| (*role).to_owned()).collect();
            is_tenant_user(&name.parse().unwrap(), &held, &roles)
        };
        assert!(moves("ann", &["own", "kubernetes"]));
        assert!(!moves("ann", &["own", "wide"]));
        assert!(!moves("ann", &["own", ROOT_ROLE]));
        assert!(!moves("ann", &[]));
        assert!(!moves(ROOT_USER, &["own"]));
    }
}
