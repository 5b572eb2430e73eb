//! Translates the cluster's users and roles into the records of a snapshot. No I/O.
//!
//! | in Plinth | in the snapshot |
//! |---|---|
//! | a user's read and write grants | a role of its own |
//! | the grant `administer` | the role `root` |
//! | a token | nothing, except that the saver's own becomes its password, with a mark for imports |
//! | `anonymous`, an expired user, a watch grant, a limit | nothing |
//! | checks of users | authentication, with the user `root` |

use std::collections::BTreeMap;

use plinth_api::import::{is_tenant_user, retain_tenant_roles};
use plinth_etcd::UserAddOptions;
use plinth_etcd_snapshot::{Accounts, RoleRecord, UserRecord};
use plinth_import::accounts::own_role;
use plinth_system_config::{
    PasswordHash, Permission, ROOT_ROLE, ROOT_USER, RangeAccess, RangeGrant, Role, User, etcd_name,
};
use plinth_types::{Key, KeyRange, UserName};

use crate::auth::permission;

/// The caller who saves a snapshot.
pub(super) struct Saver {
    /// The caller's user, which need not exist. The administrator is `root`.
    pub(super) name: Option<UserName>,
    /// The token that the caller has sent, hashed as a password. The cluster's own hashes of tokens are useless to etcd.
    pub(super) token_hash: Option<PasswordHash>,
    /// True if the caller administers the cluster.
    pub(super) administers: bool,
}

/// Returns the users and roles that can use only keys with `prefix`. The users' own grants have become roles.
pub(super) fn of_tenant(
    users: &BTreeMap<UserName, User>,
    roles: &BTreeMap<String, Role>,
    prefix: &Key,
) -> (BTreeMap<UserName, User>, BTreeMap<String, Role>) {
    let mut users = users.clone();
    let mut roles = roles.clone();
    users.retain(|name, user| etcd_name(name).is_some() && !user.administers());
    for (name, user) in &mut users {
        move_grants_to_role(name, user, &mut roles);
    }

    retain_tenant_roles(&mut roles, prefix);
    users.retain(|name, user| is_tenant_user(name, &user.roles, &roles));
    (users, roles)
}

pub(super) fn translate(
    users: &BTreeMap<UserName, User>,
    roles: &BTreeMap<String, Role>,
    is_protected: bool,
    saver: &Saver,
    now_ms: u64,
) -> Accounts {
    let (mut users, mut roles) = (users.clone(), roles.clone());
    users.retain(|name, user| {
        etcd_name(name).is_some() && user.expires_unix_ms.is_none_or(|expires| now_ms < expires)
    });

    for (name, user) in &mut users {
        if user.administers() {
            user.roles.insert(ROOT_ROLE.to_owned());
            // The role root may save a snapshot, but must not get a hash with which to attack an administrator.
            if !saver.administers {
                user.password = None;
            }
        } else {
            move_grants_to_role(name, user, &mut roles);
        }
    }
    if is_protected {
        add_managers(&mut users, saver);
    }

    Accounts {
        is_enabled: is_protected,
        users: users
            .into_iter()
            .filter_map(|(name, user)| user_record(&name, user, saver))
            .collect(),
        roles: roles.into_iter().map(|(name, role)| role_record(name, &role)).collect(),
    }
}

fn move_grants_to_role(name: &UserName, user: &mut User, roles: &mut BTreeMap<String, Role>) {
    let mut by_prefix = BTreeMap::new();
    for grant in std::mem::take(&mut user.grants) {
        let access = match grant.permission {
            Permission::Read => RangeAccess::Read,
            Permission::Write => RangeAccess::Write,
            // etcd allows watching only together with reading.
            Permission::Watch | Permission::Administer => continue,
        };
        by_prefix
            .entry(grant.prefix)
            .and_modify(|it| *it = RangeAccess::ReadWrite)
            .or_insert(access);
    }
    if by_prefix.is_empty() {
        return;
    }

    // An earlier move may have left a role of this name, which other users may have too.
    let mut role = own_role(name);
    while roles.contains_key(&role) {
        role.push('+');
    }
    let grants =
        by_prefix.into_iter().map(|(prefix, access)| range_grant(prefix, access)).collect();
    roles.insert(role.clone(), Role { grants });
    user.roles.insert(role);
}

fn range_grant(prefix: Key, access: RangeAccess) -> RangeGrant {
    // A zero byte stands for the first key, and for the absence of an end.
    let zero = || Key::from_static(b"\0");
    if prefix.as_bytes().is_empty() {
        return RangeGrant { access, key: zero(), range_end: zero() };
    }
    RangeGrant {
        access,
        range_end: KeyRange::of_prefix(&prefix).to.unwrap_or_else(zero),
        key: prefix,
    }
}

/// Gives the role `root` to the user `root`, as etcd requires, and to the saver, who could otherwise be locked out of the
/// restored etcd. The saver already has that access here.
fn add_managers(users: &mut BTreeMap<UserName, User>, saver: &Saver) {
    for name in ROOT_USER.parse::<UserName>().ok().into_iter().chain(saver.name.clone()) {
        let is_saver = saver.name.as_ref() == Some(&name);
        let user = users.entry(name).or_default();

        // The password of a restricted user must not gain the role.
        if user.roles.insert(ROOT_ROLE.to_owned()) {
            user.password = None;
        }
        if is_saver && user.password.is_none() && saver.token_hash.is_some() {
            (user.password, user.no_password) = (saver.token_hash.clone(), false);
        }
    }
}

fn user_record(name: &UserName, user: User, saver: &Saver) -> Option<UserRecord> {
    Some(UserRecord {
        // The token's hash has a new salt, so no other password equals it.
        password_is_token: user.password.is_some() && user.password == saver.token_hash,
        name: etcd_name(name)?.into_bytes(),
        password: user.password.map(String::from).unwrap_or_default().into_bytes(),
        roles: user.roles.into_iter().map(String::into_bytes).collect(),
        options: Some(UserAddOptions { no_password: user.no_password }),
    })
}

fn role_record(name: String, role: &Role) -> RoleRecord {
    RoleRecord {
        name: name.into_bytes(),
        permissions: role.grants.iter().map(permission).collect(),
    }
}

#[cfg(test)]
mod tests {
    use plinth_etcd::RoleAccess;
    use plinth_system_config::{ANONYMOUS, Grant};

    use super::*;

    const NOW_MS: u64 = 1_000;

    /// Returns a hash that ends with this letter.
    fn hash(letter: &str) -> Option<PasswordHash> {
        format!("$2a$10${}", letter.repeat(53)).parse().ok()
    }

    fn user(password: &str, roles: &[&str], grants: &[(Permission, &str)]) -> User {
        let grants =
            grants.iter().map(|&(permission, prefix)| Grant { permission, prefix: prefix.into() });
        let roles = roles.iter().map(|role| (*role).to_owned()).collect();
        User { password: hash(password), roles, grants: grants.collect(), ..User::default() }
    }

    fn saver(name: &str, token: &str, administers: bool) -> Saver {
        Saver { name: name.parse().ok(), token_hash: hash(token), administers }
    }

    fn save(users: &[(&str, User)], is_protected: bool, saver: &Saver) -> Accounts {
        let users =
            users.iter().map(|(name, user)| (name.parse().unwrap(), user.clone())).collect();
        let roles = BTreeMap::from([("plinth:taken".to_owned(), Role::default())]);
        translate(&users, &roles, is_protected, saver, NOW_MS)
    }

    /// Describes each user by its name, the last letter of its hash, and its roles.
    fn describe(accounts: &Accounts) -> Vec<String> {
        let describe = |user: &UserRecord| {
            let letter = vec![user.password.last().copied().unwrap_or(b'-')];
            let words = [vec![user.name.clone(), letter], user.roles.clone()].concat();
            String::from_utf8(words.join(&b' ')).unwrap()
        };
        accounts.users.iter().map(describe).collect()
    }

    #[test]
    fn etcds_users_are_saved_as_they_are() {
        let users = [
            ("etcd+Kube+20Admin", user("k", &["a", "b"], &[])),
            ("root", user("r", &["root"], &[])),
        ];
        for is_protected in [true, false] {
            let accounts = save(&users, is_protected, &saver("root", "t", true));
            assert_eq!(accounts.is_enabled, is_protected);
            assert_eq!(describe(&accounts), ["Kube Admin k a b", "root r root"]);
        }
    }

    #[test]
    fn a_protected_cluster_has_a_root_and_admits_its_saver() {
        assert_eq!(describe(&save(&[], true, &saver("root", "t", true))), ["root t root"]);
        assert_eq!(
            describe(&save(&[], true, &saver("backup", "", false))),
            ["backup - root", "root - root"]
        );
        assert!(save(&[], false, &saver("root", "t", true)).users.is_empty());

        let users = [
            ("ops", user("", &[], &[(Permission::Administer, "")])),
            ("root", user("r", &[], &[])),
        ];
        assert_eq!(
            describe(&save(&users, true, &saver("ops", "t", true))),
            ["ops t root", "root - root"]
        );
    }

    #[test]
    fn only_a_password_that_is_a_token_is_marked() {
        let users = [("ann", user("", &[], &[])), ("root", user("r", &["root"], &[]))];
        let marks = |saver: Saver| {
            Vec::from_iter(save(&users, true, &saver).users.iter().map(|it| it.password_is_token))
        };
        assert_eq!(marks(saver("ann", "t", true)), [true, false]);
        assert_eq!(marks(saver("root", "t", true)), [false, false]);
        assert_eq!(marks(saver("root", "", true)), [false, false]);
    }

    #[test]
    fn only_an_administrator_gets_an_administrators_hash() {
        let users = [
            ("ops", user("o", &[], &[(Permission::Administer, "")])),
            ("root", user("r", &["root"], &[])),
        ];
        assert_eq!(
            describe(&save(&users, true, &saver("root", "", false))),
            ["ops - root", "root r root"]
        );
        assert_eq!(
            describe(&save(&users, true, &saver("ops", "", true))),
            ["ops o root", "root r root"]
        );
    }

    #[test]
    fn a_tenants_file_has_no_secret_of_anybody_else() {
        let users = [
            ("acme", user("a", &[], &[(Permission::Write, "/acme/")])),
            ("monitor", user("m", &[], &[(Permission::Read, "")])),
            ("ops", user("o", &[], &[(Permission::Administer, ""), (Permission::Read, "/acme/")])),
            ("other", user("x", &[], &[(Permission::Write, "/other/")])),
            ("root", user("r", &["root"], &[])),
        ];
        let users: BTreeMap<UserName, User> =
            users.into_iter().map(|(name, user)| (name.parse().unwrap(), user)).collect();

        let (users, roles) = of_tenant(&users, &BTreeMap::new(), &Key::from("/acme/"));
        let accounts = translate(&users, &roles, true, &saver("root", "t", true), NOW_MS);
        assert_eq!(describe(&accounts), ["acme a plinth:acme", "root t root"]);
        assert_eq!(accounts.roles.len(), 1);
    }

    #[test]
    fn own_grants_become_a_role_and_nobody_gains_keys() {
        let grants = [
            (Permission::Read, ""),
            (Permission::Read, "a/"),
            (Permission::Write, "a/"),
            (Permission::Write, "b"),
        ];
        let users = [
            (ANONYMOUS, user("", &[], &grants)),
            ("expired", User { expires_unix_ms: Some(NOW_MS), ..user("e", &["root"], &[]) }),
            ("taken", user("", &[], &grants)),
            ("watcher", user("", &[], &[(Permission::Watch, "")])),
        ];
        let accounts = save(&users, false, &saver("", "", false));
        assert_eq!(describe(&accounts), ["taken - plinth:taken+", "watcher -"]);

        let [existing, own] = &accounts.roles[..] else { panic!("{:?}", accounts.roles) };
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let saved = own
            .permissions
            .iter()
            .map(|it| (it.access(), text(&[&it.key[..], &it.range_end[..]].join(&b' '))));
        let expected = [
            (RoleAccess::Read, "\0 \0"),
            (RoleAccess::ReadWrite, "a/ a0"),
            (RoleAccess::Write, "b c"),
        ];
        assert_eq!(Vec::from_iter(saved), expected.map(|(access, keys)| (access, keys.to_owned())));
        assert!(existing.permissions.is_empty());
    }
}
