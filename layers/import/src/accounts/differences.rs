//! Finds the differences between etcd's users and roles and the cluster's, for `plinth compare`. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::import::comparison::{AccountsQuery, Difference, DifferenceKind};
use plinth_system_config::{Account, ROOT_ROLE, RangeAccess, Role, User};
use plinth_types::UserName;

/// The parts of the configuration that are compared with etcd's users.
pub struct ClusterAccounts<'a> {
    /// The users, by name.
    pub users: &'a BTreeMap<UserName, User>,
    /// The roles, by name.
    pub roles: &'a BTreeMap<String, Role>,
    /// True if authentication is on.
    pub checks_users: bool,
}

impl ClusterAccounts<'_> {
    /// Returns the differences from etcd. Users of Plinth's own API are none, and neither is protection that etcd lacks.
    pub fn differences(&self, query: &AccountsQuery) -> Vec<Difference> {
        let etcd = &query.accounts;
        let mut found = Vec::new();
        if etcd.enabled {
            let (kind, name) = (DifferenceKind::Setting, || "authentication".to_owned());
            found.extend(Difference::between(kind, name, "enabled", true, self.checks_users));
        }

        let mut names = BTreeSet::from_iter(etcd.users.keys());
        if !query.is_tenant {
            names
                .extend(self.users.iter().filter(|(_, user)| user.from_etcd).map(|(name, _)| name));
        }
        for name in names {
            found.extend(compare_user(name, etcd.users.get(name), self.users.get(name)));
        }

        // The role `root` allows everything, whatever its grants, and need not be defined.
        let mut names = BTreeSet::from_iter(etcd.roles.keys());
        if !query.is_tenant {
            names.extend(self.roles.keys());
        }
        for name in names.into_iter().filter(|name| *name != ROOT_ROLE) {
            found.extend(compare_role(name, etcd.roles.get(name), self.roles.get(name)));
        }
        found
    }
}

fn compare_user(name: &UserName, etcd: Option<&Account>, own: Option<&User>) -> Vec<Difference> {
    let (kind, name) = (DifferenceKind::User, || name.to_string());
    let (Some(etcd), Some(own)) = (etcd, own) else {
        let exists = Difference::between(kind, name, "exists", etcd.is_some(), own.is_some());
        return Vec::from_iter(exists);
    };

    let mut found = Vec::new();
    if etcd.password != own.password {
        let etcd = if etcd.password.is_some() { "set" } else { "none" };
        let own = if own.password.is_some() { "another" } else { "none" };
        found.extend(Difference::between(kind, name, "password", etcd, own));
    }
    for role in etcd.roles.symmetric_difference(&own.roles) {
        let field = format!("has role {}", role.escape_debug());
        let is_in_etcd = etcd.roles.contains(role);
        found.extend(Difference::between(kind, name, &field, is_in_etcd, !is_in_etcd));
    }
    found
}

fn compare_role(name: &str, etcd: Option<&Role>, own: Option<&Role>) -> Vec<Difference> {
    let (kind, name) = (DifferenceKind::Role, || name.escape_debug().to_string());
    let (Some(etcd), Some(own)) = (etcd, own) else {
        let exists = Difference::between(kind, name, "exists", etcd.is_some(), own.is_some());
        return Vec::from_iter(exists);
    };

    let (etcd, own) = (describe_grants(etcd), describe_grants(own));
    let mut found = Vec::new();
    for grant in etcd.symmetric_difference(&own) {
        let is_in_etcd = etcd.contains(grant);
        found.extend(Difference::between(kind, name, grant, is_in_etcd, !is_in_etcd));
    }
    found
}

fn describe_grants(role: &Role) -> BTreeSet<String> {
    let mut grants = BTreeSet::new();
    for grant in &role.grants {
        let access = match grant.access {
            RangeAccess::Read => "read",
            RangeAccess::Write => "write",
            RangeAccess::ReadWrite => "read and write",
        };
        let mut text = format!("may {access} '{}'", grant.key);
        if !grant.range_end.as_bytes().is_empty() {
            text += &format!(" to '{}'", grant.range_end);
        }
        grants.insert(text);
    }
    grants
}

#[cfg(test)]
mod tests {
    use plinth_api::import::ImportedAccounts;

    use super::*;

    #[test]
    fn only_users_from_etcd_count_as_extra_and_no_hash_is_shown() {
        let hash = |letter: &str| format!("$2a$10${}", letter.repeat(53)).parse().ok();
        let users = BTreeMap::from([
            ("ann".parse().unwrap(), User { password: hash("b"), ..User::default() }),
            ("native".parse().unwrap(), User::default()),
            ("removed".parse().unwrap(), User { from_etcd: true, ..User::default() }),
        ]);
        let cluster =
            ClusterAccounts { users: &users, roles: &BTreeMap::new(), checks_users: false };

        let mut accounts = ImportedAccounts { enabled: true, ..ImportedAccounts::default() };
        let ann = Account { password: hash("a"), ..Account::default() };
        accounts.users.insert("ann".parse().unwrap(), ann);
        let found = cluster.differences(&AccountsQuery { accounts, is_tenant: false });
        assert_eq!(
            Vec::from_iter(found.iter().map(Difference::to_string)),
            [
                "setting authentication: enabled: true in etcd, false in the cluster",
                "user ann: password: set in etcd, another in the cluster",
                "user removed: exists: false in etcd, true in the cluster",
            ]
        );
    }
}
