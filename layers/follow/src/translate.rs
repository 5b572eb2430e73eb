//! Translates etcd's keys, users and roles into those of an import. No I/O.
//!
//! A user or role that Plinth cannot hold is left out with a warning, so nobody gets more access than etcd gave.

use plinth_api::import::{ImportedAccounts, ImportedKey, REVISION_LIMIT};
use plinth_client::check_imported_key;
use plinth_etcd::{KeyValue, RoleAccess, RolePermission};
use plinth_etcd_snapshot::{Accounts, RoleRecord, UserRecord};
use plinth_system_config::{
    Account, PasswordHash, ROOT_ROLE, RangeAccess, RangeGrant, Role, user_of_etcd_name,
};
use plinth_types::{Key, Value, Version};

/// Returns the version that has the number of a revision.
#[must_use]
pub const fn version(revision: i64) -> Version {
    Version(revision.unsigned_abs())
}

/// Returns a key with its value, revisions and lease.
#[must_use]
pub fn imported_key(pair: KeyValue) -> ImportedKey {
    ImportedKey {
        key: Key(pair.key),
        value: Value(pair.value),
        created: version(pair.create_revision),
        changed: version(pair.mod_revision),
        count: pair.version.unsigned_abs(),
        lease: pair.lease,
    }
}

/// Checks that the cluster can hold a key.
///
/// # Errors
/// A sentence that names the key and its fault.
pub fn check_fits(key: &ImportedKey) -> Result<(), String> {
    check_imported_key(key, REVISION_LIMIT)
}

fn escape(name: &[u8]) -> String {
    Key::from(name).to_string()
}

/// Returns the accounts, and a warning for each thing that is left out.
#[must_use]
pub fn imported_accounts(accounts: Accounts) -> (ImportedAccounts, Vec<String>) {
    let mut imported =
        ImportedAccounts { enabled: accounts.is_enabled, ..ImportedAccounts::default() };
    let mut warnings = Vec::new();

    for RoleRecord { name, permissions } in accounts.roles {
        let Ok(text) = std::str::from_utf8(&name) else {
            warnings
                .push(format!("leaving out the role {}, whose name is not UTF-8", escape(&name)));
            continue;
        };
        let mut grants: Vec<RangeGrant> = permissions.into_iter().filter_map(grant).collect();
        grants.sort_by(|left, right| left.key.cmp(&right.key));
        imported.roles.insert(text.to_owned(), Role { grants });
    }

    for UserRecord { name, mut password, roles, options, password_is_token } in accounts.users {
        let shown = escape(&name);
        let Some(user) = std::str::from_utf8(&name).ok().and_then(user_of_etcd_name) else {
            warnings
                .push(format!("leaving out the user {shown}, whose name is too long or not UTF-8"));
            continue;
        };

        // As a password, the token would outlast its rotation. The importing administrator can always log in as root.
        if password_is_token {
            warnings.push(format!(
                "leaving out the password of {shown}, which is the Plinth token that saved a snapshot; a current token \
                 works as the password"
            ));
            password.clear();
        }

        let no_password = options.is_some_and(|it| it.no_password);
        let hash = String::from_utf8_lossy(&password).parse::<PasswordHash>();
        if let Err(error) = &hash
            && !password.is_empty()
        {
            warnings.push(format!(
                "leaving out the password of {shown}, which is not {}",
                error.expected
            ));
        }

        // etcd ignores a role that does not exist.
        let roles = roles.into_iter().filter_map(|role| String::from_utf8(role).ok());
        let roles =
            roles.filter(|role| role == ROOT_ROLE || imported.roles.contains_key(role)).collect();
        imported.users.insert(user, Account { roles, password: hash.ok(), no_password });
    }
    (imported, warnings)
}

/// etcd ignores a permission of an unknown type.
fn grant(permission: RolePermission) -> Option<RangeGrant> {
    let access = match RoleAccess::try_from(permission.access).ok()? {
        RoleAccess::Read => RangeAccess::Read,
        RoleAccess::Write => RangeAccess::Write,
        RoleAccess::ReadWrite => RangeAccess::ReadWrite,
    };
    Some(RangeGrant { access, key: Key(permission.key), range_end: Key(permission.range_end) })
}

#[cfg(test)]
mod tests {
    use plinth_etcd::UserAddOptions;

    use super::*;

    fn hash(cost: u32) -> String {
        format!("$2a${cost}${}", "a".repeat(53))
    }

    fn user(name: &str, password: &str, roles: &[&str]) -> UserRecord {
        let roles = roles.iter().map(|role| role.as_bytes().to_vec()).collect();
        UserRecord { name: name.into(), password: password.into(), roles, ..UserRecord::default() }
    }

    #[test]
    fn hashes_roles_and_the_switch_are_kept() {
        let permission = |access, key: &'static str| RolePermission {
            access,
            key: key.into(),
            range_end: "z".into(),
        };
        let permissions = vec![permission(2, "b"), permission(0, "a"), permission(7, "c")];
        let options = Some(UserAddOptions { no_password: true });
        let (imported, warnings) = imported_accounts(Accounts {
            is_enabled: true,
            users: vec![
                user("anonymous", &hash(10), &["gone", "jobs", "root"]),
                UserRecord { options, ..user("node", "", &[]) },
            ],
            roles: vec![RoleRecord { name: "jobs".into(), permissions }],
        });
        assert!(imported.enabled && warnings.is_empty(), "{warnings:?}");

        let grants = imported.roles["jobs"].grants.iter().map(|it| (it.access, it.key.clone()));
        assert_eq!(
            Vec::from_iter(grants),
            [(RangeAccess::Read, Key::from("a")), (RangeAccess::ReadWrite, Key::from("b"))]
        );

        let names = Vec::from_iter(imported.users.keys().map(|name| name.as_str().to_owned()));
        assert_eq!(names, ["etcd+anonymous", "node"]);
        let roles = ["jobs", "root"].map(str::to_owned).into();
        let with_password = Account { roles, password: hash(10).parse().ok(), no_password: false };
        let without = Account { no_password: true, ..Account::default() };
        assert_eq!(Vec::from_iter(imported.users.into_values()), [with_password, without]);
    }

    #[test]
    fn each_omission_has_a_warning_without_the_hash() {
        let (imported, warnings) = imported_accounts(Accounts {
            is_enabled: true,
            users: vec![user(&"n".repeat(256), "", &[]), user("slow", &hash(31), &[])],
            roles: vec![RoleRecord { name: vec![0xff], permissions: Vec::new() }],
        });

        assert!(imported.enabled && imported.roles.is_empty());
        assert_eq!(Vec::from_iter(imported.users.into_values()), [Account::default()]);
        assert_eq!(warnings.len(), 3);
        assert!(warnings[2].contains("password of slow") && !warnings[2].contains("aaa"));
    }

    #[test]
    fn the_savers_token_does_not_become_a_password() {
        let saver = UserRecord { password_is_token: true, ..user("root", &hash(10), &["root"]) };
        let (imported, warnings) =
            imported_accounts(Accounts { is_enabled: true, users: vec![saver], roles: Vec::new() });

        let expected = Account { roles: [ROOT_ROLE.to_owned()].into(), ..Account::default() };
        assert_eq!(Vec::from_iter(imported.users.into_values()), [expected]);
        assert!(matches!(&warnings[..], [it] if it.contains("password of root")), "{warnings:?}");
    }
}
