//! Decides how the users and roles of an imported etcd join the cluster's. No I/O.
//!
//! | etcd's authentication | the cluster | result |
//! |---|---|---|
//! | on | has no secret, or lets `anonymous` use keys | refused, because the keys would be open |
//! | off | checks users | left out, because passwords that etcd ignored must not begin to work |
//! | any | any other | installed |
//!
//! The import of a prefix adds only that tenant's users and roles. It changes no existing one, and never moves the switch.

mod differences;

use std::collections::BTreeMap;
use std::fmt::Display;

use plinth_access::gatekeeper::Gatekeeper;
use plinth_api::ErrorCode;
use plinth_api::import::{AccountsOutcome, ImportedAccounts};
use plinth_client::Topology;
use plinth_service::Failure;
use plinth_system_config::{ANONYMOUS, Account, AccountChange, ROOT_ROLE, Role, User};
use plinth_types::{Key, UserName};

pub use self::differences::ClusterAccounts;

/// The most names in one warning.
const LISTED_NAMES: usize = 10;

/// Returns the role that stands for a user's own grants in a snapshot, because etcd gives grants only to roles.
pub fn own_role(user: &UserName) -> String {
    format!("plinth:{user}")
}

/// The change that installs etcd's users and roles, unless they are left out.
#[derive(Debug)]
pub struct Installation {
    /// `None` if the users and roles are left out.
    pub change: Option<AccountChange>,
    warnings: Vec<String>,
}

impl Installation {
    /// Fails with `unsatisfiable` if the import must not begin.
    pub fn plan(
        imported: &ImportedAccounts,
        prefix: Option<&Key>,
        topology: &Topology,
        gatekeeper: &Gatekeeper,
    ) -> Result<Installation, Failure> {
        let recorded = &topology.live.recorded;
        let cluster = ClusterAccess {
            users: &recorded.config.users,
            roles: &recorded.config.roles,
            checks_users: recorded.config.checks_users(),
            can_protect: gatekeeper.check_can_protect(),
        };
        let refused = |reason: String| {
            let detail = format!(
                "cannot import etcd's users: {reason}; to import only the keys, add --no-users"
            );
            Failure::new(ErrorCode::Unsatisfiable, detail)
        };

        let installation = match prefix {
            Some(prefix) => cluster.add_tenant(imported, prefix),
            None => cluster.merge(imported),
        };
        let installation = installation.map_err(refused)?;
        if let Some(change) = &installation.change {
            recorded.with_accounts(change).map_err(|error| refused(error.to_string()))?;
        }
        Ok(installation)
    }

    /// Returns the report for the importer.
    pub fn outcome(self) -> AccountsOutcome {
        AccountsOutcome { installed: self.change.is_some(), warnings: self.warnings }
    }

    fn left_out(reason: impl Display) -> Installation {
        let warning = format!(
            "etcd's users and roles are left out, and its passwords will not work: {reason}"
        );
        Installation { change: None, warnings: vec![warning] }
    }
}

/// The parts of the configuration that decide who has access.
struct ClusterAccess<'a> {
    users: &'a BTreeMap<UserName, User>,
    roles: &'a BTreeMap<String, Role>,
    checks_users: bool,
    /// See [`Gatekeeper::check_can_protect`].
    can_protect: Result<(), &'static str>,
}

impl ClusterAccess<'_> {
    fn merge(&self, imported: &ImportedAccounts) -> Result<Installation, String> {
        if imported.enabled {
            self.can_protect?;
        }

        if imported.enabled && self.serves_anonymous() {
            return Err(
                "etcd requires credentials, but the user anonymous has grants here; revoke them"
                    .to_owned(),
            );
        }
        if !imported.enabled && self.checks_users {
            return Ok(Installation::left_out(
                "authentication is off in etcd, but on in this cluster",
            ));
        }

        let mut users = imported.users.clone();
        for (name, account) in &mut users {
            if let Some(user) = self.users.get(name) {
                adapt_to_namesake(name, account, user)?;
            }
        }

        let warnings = self.warnings(imported, &users);
        let change = AccountChange::Install {
            users,
            roles: imported.roles.clone(),
            enable: imported.enabled,
        };
        Ok(Installation { change: Some(change), warnings })
    }

    fn add_tenant(
        &self,
        imported: &ImportedAccounts,
        prefix: &Key,
    ) -> Result<Installation, String> {
        if !imported.enabled && self.checks_users {
            return Ok(Installation::left_out(
                "authentication is off in etcd, but on in this cluster",
            ));
        }
        if imported.enabled && (!self.checks_users || self.serves_anonymous()) {
            return Err(
                "etcd requires credentials, but this cluster serves callers without any; close it first".to_owned(),
            );
        }

        let mut tenant = imported.clone();
        tenant.retain_tenant(prefix);

        // An equal namesake is no collision. An earlier attempt of the same import leaves such ones.
        let users = tenant.users.iter().filter(|(name, account)| {
            self.users.get(*name).is_some_and(|user| {
                user.roles != account.roles || user.password != account.password
            })
        });
        let roles = tenant
            .roles
            .iter()
            .filter(|(name, role)| self.roles.get(*name).is_some_and(|old| old != *role));
        let collisions = [
            listed("the cluster has other users with these names", users.map(|(name, _)| name)),
            listed(
                "the cluster has other roles with these names",
                roles.map(|(name, _)| name.escape_debug()),
            ),
        ];
        let collisions: Vec<String> = collisions.into_iter().flatten().collect();
        if !collisions.is_empty() {
            return Err(collisions.join("; "));
        }

        tenant.users.retain(|name, _| !self.users.contains_key(name));
        let change =
            AccountChange::Install { users: tenant.users, roles: tenant.roles, enable: false };
        Ok(Installation { change: Some(change), warnings: Vec::new() })
    }

    fn serves_anonymous(&self) -> bool {
        self.users.iter().any(|(name, user)| name.as_str() == ANONYMOUS && !user.grants.is_empty())
    }

    /// `accounts` are the imported users as they will be installed.
    fn warnings(
        &self,
        imported: &ImportedAccounts,
        accounts: &BTreeMap<UserName, Account>,
    ) -> Vec<String> {
        // Anyone can add a user to an open cluster, so the operator must see who keeps access.
        let others = self
            .users
            .keys()
            .filter(|name| name.as_str() != ANONYMOUS && !accounts.contains_key(*name));

        // An earlier attempt of the same import leaves users that have nothing else.
        let merged = accounts.iter().filter(|(name, account)| {
            self.users.get(*name).is_some_and(|user| {
                let is_same = user.roles == account.roles && user.password == account.password;
                !is_same || !user.tokens.is_empty() || !user.grants.is_empty()
            })
        });
        let replaced = imported
            .roles
            .iter()
            .filter(|(name, role)| self.roles.get(*name).is_some_and(|old| old != *role));
        let without_secret = accounts.iter().filter(|(name, account)| {
            let has_token = self.users.get(*name).is_some_and(|user| !user.tokens.is_empty());
            account.password.is_none() && !account.no_password && !has_token
        });

        let warnings = [
            listed("these users of the cluster are not etcd's, and keep their access", others),
            listed(
                "these existing users get etcd's roles and passwords, and keep their tokens and grants",
                merged.map(|(name, _)| name),
            ),
            listed(
                "these existing roles are replaced",
                replaced.map(|(name, _)| name.escape_debug()),
            ),
            listed(
                "these users have no password, and need a certificate, `etcdctl user passwd` or `plinth users token`",
                without_secret.map(|(name, _)| name),
            ),
        ];
        warnings.into_iter().flatten().collect()
    }
}

fn adapt_to_namesake(name: &UserName, account: &mut Account, user: &User) -> Result<(), String> {
    if user.administers() && account.password.is_some() && !account.roles.contains(ROOT_ROLE) {
        return Err(format!(
            "the password of etcd's restricted user {name} would administer this cluster, where an administrator has that name; give the administrator another name"
        ));
    }

    // A copy of the user's grants in a role would outlast their revocation.
    if !user.grants.is_empty() {
        account.roles.remove(&own_role(name));
    }

    // A snapshot of Plinth may withhold a password. The namesake's then remains, unless it would gain a role.
    let gains_nothing = user.is_root() || account.roles.is_subset(&user.roles);
    if account.password.is_none() && !account.no_password && gains_nothing {
        account.password.clone_from(&user.password);
    }
    Ok(())
}

/// Returns a warning with the first few names, unless there are none.
fn listed(text: &str, mut names: impl Iterator<Item = impl Display>) -> Option<String> {
    let mut shown: Vec<String> =
        names.by_ref().take(LISTED_NAMES).map(|it| it.to_string()).collect();
    let rest = names.count();
    if rest > 0 {
        shown.push(format!("and {rest} more"));
    }
    (!shown.is_empty()).then(|| format!("{text}: {}", shown.join(", ")))
}

#[cfg(test)]
mod tests {
    use plinth_system_config::{Grant, PasswordHash, Permission, RangeAccess, RangeGrant};

    use super::*;

    static NO_ROLES: BTreeMap<String, Role> = BTreeMap::new();

    fn hash() -> Option<PasswordHash> {
        format!("$2a$10${}", "a".repeat(53)).parse().ok()
    }

    fn etcd(enabled: bool, name: &str, role: &str) -> ImportedAccounts {
        let account =
            Account { roles: [role.to_owned()].into(), password: hash(), no_password: false };
        ImportedAccounts {
            users: [(name.parse().unwrap(), account)].into(),
            roles: BTreeMap::new(),
            enabled,
        }
    }

    fn own_user(name: &str, permission: Permission) -> BTreeMap<UserName, User> {
        let grants = [Grant { permission, prefix: Key::default() }].into();
        [(name.parse().unwrap(), User { grants, ..User::default() })].into()
    }

    fn cluster(users: &BTreeMap<UserName, User>) -> ClusterAccess<'_> {
        ClusterAccess {
            users,
            roles: &NO_ROLES,
            checks_users: !users.is_empty(),
            can_protect: Ok(()),
        }
    }

    #[test]
    fn an_empty_cluster_takes_the_users_and_the_switch() {
        for enable in [true, false] {
            let imported = etcd(enable, "root", ROOT_ROLE);
            let Installation { change, warnings } =
                cluster(&BTreeMap::new()).merge(&imported).unwrap();

            let ImportedAccounts { users, roles, .. } = imported;
            assert_eq!(change, Some(AccountChange::Install { users, roles, enable }));
            assert!(warnings.is_empty(), "{warnings:?}");
        }
    }

    #[test]
    fn a_protected_etcd_never_becomes_open() {
        let (protected, dormant) = (etcd(true, "root", ROOT_ROLE), etcd(false, "root", ROOT_ROLE));
        let anonymous = own_user(ANONYMOUS, Permission::Read);
        assert!(cluster(&anonymous).merge(&protected).unwrap_err().contains("anonymous"));

        let none = BTreeMap::new();
        let without_secret = ClusterAccess { can_protect: Err("no secret"), ..cluster(&none) };
        assert_eq!(without_secret.merge(&protected).unwrap_err(), "no secret");
        assert!(without_secret.merge(&dormant).unwrap().change.is_some());
    }

    #[test]
    fn passwords_that_etcd_ignored_do_not_open_a_closed_cluster() {
        let users = own_user("ann", Permission::Read);
        let outcome = cluster(&users).merge(&etcd(false, "root", ROOT_ROLE)).unwrap().outcome();
        assert!(!outcome.installed && outcome.warnings[0].contains("left out"), "{outcome:?}");
    }

    #[test]
    fn existing_users_are_reported_and_no_tenant_becomes_an_administrator() {
        let users = own_user("ops", Permission::Administer);
        let merge = |name: &str, role: &str| cluster(&users).merge(&etcd(true, name, role));

        assert!(merge("ops", "tenant").unwrap_err().contains("would administer"));
        assert!(merge("ops", ROOT_ROLE).unwrap().warnings[0].ends_with("tokens and grants: ops"));
        assert!(merge("ann", "tenant").unwrap().warnings[0].ends_with("keep their access: ops"));
    }

    #[test]
    fn a_tenant_replaces_nobody_and_moves_no_switch() {
        let prefix = Key::from("a/");
        let grant =
            RangeGrant { access: RangeAccess::ReadWrite, key: "a/".into(), range_end: "a0".into() };
        let mut imported = etcd(true, "ann", "a");
        imported.roles.insert("a".to_owned(), Role { grants: vec![grant] });
        let ImportedAccounts { users, roles, .. } = imported.clone();
        imported.users.extend(etcd(true, "root", ROOT_ROLE).users);

        let others = own_user("root", Permission::Read);
        let added = cluster(&others).add_tenant(&imported, &prefix).unwrap().change;
        assert_eq!(added, Some(AccountChange::Install { users, roles, enable: false }));

        let namesake = own_user("ann", Permission::Read);
        let refusal = cluster(&namesake).add_tenant(&imported, &prefix).unwrap_err();
        assert!(refusal.ends_with("users with these names: ann"), "{refusal}");

        let roles = BTreeMap::from([("a".to_owned(), Role::default())]);
        let with_role = ClusterAccess { roles: &roles, ..cluster(&others) };
        let refusal = with_role.add_tenant(&imported, &prefix).unwrap_err();
        assert!(refusal.ends_with("roles with these names: a"), "{refusal}");

        let refusal = cluster(&BTreeMap::new()).add_tenant(&imported, &prefix).unwrap_err();
        assert!(refusal.contains("close it first"), "{refusal}");
    }

    #[test]
    fn a_clusters_own_snapshot_does_not_change_a_user_with_grants() {
        let name: UserName = "ann".parse().unwrap();
        let user = User { password: hash(), ..own_user("ann", Permission::Read)[&name].clone() };
        let mut account = Account { roles: [own_role(&name)].into(), ..Account::default() };

        adapt_to_namesake(&name, &mut account, &user).unwrap();
        assert_eq!(account, Account { password: hash(), ..Account::default() });
    }

    #[test]
    fn a_namesakes_password_remains_only_if_it_gains_no_role() {
        let name: UserName = "root".parse().unwrap();
        for (old_role, new_role, remains) in
            [("tenant", ROOT_ROLE, false), ("tenant", "tenant", true), (ROOT_ROLE, "tenant", true)]
        {
            let user =
                User { password: hash(), roles: [old_role.to_owned()].into(), ..User::default() };
            let mut account = Account { roles: [new_role.to_owned()].into(), ..Account::default() };

            adapt_to_namesake(&name, &mut account, &user).unwrap();
            assert_eq!(account.password.is_some(), remains, "{old_role} becomes {new_role}");
        }
    }
}
