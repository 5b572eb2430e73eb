//! Translates etcd's users and roles into `plinth users add` commands. No I/O.
//!
//! Operators paste the result into a shell, so all text from etcd is escaped, and no command grants more than etcd did.

use std::collections::{BTreeMap, BTreeSet};

use plinth_etcd::{RoleAccess, RolePermission};
use plinth_etcd_snapshot::{Accounts, RoleRecord, UserRecord};
use plinth_system_config::ANONYMOUS;
use plinth_types::{Key, KeyRange, UserName};

use crate::client::escapes::escape;

/// The most bytes of permissions that are translated. Users share roles, so a small file can stand for very many.
const PERMISSION_BYTES: usize = 4 << 20;
/// What a permission costs beside its keys.
const PERMISSION_OVERHEAD: usize = 64;

/// Returns the lines of a shell script. Comments describe whatever has no equivalent.
pub(super) fn commands(accounts: &Accounts) -> Vec<String> {
    let by_name: BTreeMap<_, _> = accounts.roles.iter().map(|role| (&role.name, role)).collect();
    let (mut lines, mut bytes) = (Vec::new(), 0);
    for (done, user) in accounts.users.iter().enumerate() {
        let roles: Vec<_> =
            user.roles.iter().filter_map(|name| by_name.get(name).copied()).collect();

        for permission in roles.iter().flat_map(|role| &role.permissions) {
            bytes += PERMISSION_OVERHEAD + permission.key.len() + permission.range_end.len();
            if bytes > PERMISSION_BYTES {
                let left = accounts.users.len() - done;
                lines.push(format!("# too many permissions to list; users left out: {left}"));
                return lines;
            }
        }
        lines.extend(user_commands(user, &roles));
    }
    lines
}

fn user_commands(user: &UserRecord, roles: &[&RoleRecord]) -> Vec<String> {
    let name = escape(&user.name);
    // The grants of `anonymous` would apply to callers without a token.
    if name.parse::<UserName>().is_err() || name == ANONYMOUS {
        return vec![format!("# the user {} needs another name in Plinth", quote(&name))];
    }
    let name = quote(&name);
    if user.roles.iter().any(|role| role == b"root") {
        return vec![format!("plinth users add {name} --administer")];
    }

    let (mut flags, mut comments) = (BTreeSet::new(), BTreeSet::new());
    for permission in roles.iter().flat_map(|role| &role.permissions) {
        let grants: &[&str] = match permission.access() {
            RoleAccess::Read => &["--read", "--watch"],
            RoleAccess::Write => &["--write"],
            RoleAccess::ReadWrite => &["--read", "--watch", "--write"],
        };
        let Some(prefix) = prefix_of(permission).map(escape) else {
            let (grants, keys) = (grants.join(" "), describe(permission));
            comments.insert(format!("# {name} also needs {grants} on a prefix that covers {keys}"));
            continue;
        };

        if prefix.contains('\\') {
            flags.insert(" --escaped".to_owned());
        }
        let value = if prefix.is_empty() { prefix } else { format!("={}", quote(&prefix)) };
        flags.extend(grants.iter().map(|grant| format!(" {grant}{value}")));
    }

    let flags: String = flags.into_iter().collect();
    std::iter::once(format!("plinth users add {name}{flags}")).chain(comments).collect()
}

/// Returns the prefix that has exactly the permission's keys.
fn prefix_of(permission: &RolePermission) -> Option<&[u8]> {
    match (&permission.key[..], &permission.range_end[..]) {
        ([] | [0], [0]) => Some(&[]),
        ([] | [0xff, ..], _) => None,
        (key, end) => {
            (KeyRange::of_prefix(&Key::from(key)).to == Some(Key::from(end))).then_some(key)
        }
    }
}

fn describe(permission: &RolePermission) -> String {
    let key = quote(&escape(&permission.key));
    match &permission.range_end[..] {
        [] => format!("the key {key}"),
        [0] => format!("the keys from {key} on"),
        end => format!("the keys from {key} up to {}", quote(&escape(end))),
    }
}

fn quote(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/@:._+-".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_roles_do_not_multiply_the_work() {
        let permissions = vec![RolePermission::default(); 20_000];
        let user = UserRecord { name: "ann".into(), roles: vec!["wide".into()] };
        let roles = vec![RoleRecord { name: "wide".into(), permissions }];

        let lines = commands(&Accounts { users: vec![user; 20_000], roles });
        assert_eq!(lines.last().unwrap(), "# too many permissions to list; users left out: 19997");
    }

    #[test]
    fn commands_are_quoted_and_grant_no_more_than_the_roles() {
        let role =
            |name: &str, access: RoleAccess, key: &'static str, end: &'static str| RoleRecord {
                name: name.into(),
                permissions: vec![RolePermission {
                    access: access.into(),
                    key: key.into(),
                    range_end: end.into(),
                }],
            };
        let user = |name: &str, roles: &str| UserRecord {
            name: name.into(),
            roles: roles.split(' ').map(Vec::from).collect(),
        };
        let accounts = Accounts {
            roles: vec![
                role("all", RoleAccess::Read, "\0", "\0"),
                role("jobs", RoleAccess::Write, "jobs/", "jobs0"),
                role("odd", RoleAccess::Write, "it's\n/", "it's\n0"),
                role("key", RoleAccess::ReadWrite, "k", ""),
                role("range", RoleAccess::Write, "a", "c"),
            ],
            users: vec![
                user("ann", "all jobs"),
                user("a|b", "odd"),
                user("bob", "key range"),
                user("ops", "jobs root"),
                user("anonymous", "root"),
                user("two\nlines", "all"),
            ],
        };

        assert_eq!(
            commands(&accounts),
            [
                "plinth users add ann --read --watch --write=jobs/",
                r"plinth users add 'a|b' --escaped --write='it'\''s\n/'",
                "plinth users add bob",
                "# bob also needs --read --watch --write on a prefix that covers the key k",
                "# bob also needs --write on a prefix that covers the keys from a up to c",
                "plinth users add ops --administer",
                "# the user anonymous needs another name in Plinth",
                r"# the user 'two\nlines' needs another name in Plinth",
            ]
        );
    }
}
