//! An authenticated caller, and the rules for what it may do. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use plinth_api::ErrorCode;
use plinth_api::leases::LeaseId;
use plinth_service::{Failure, KnownUser};
use plinth_system_config::{AccountChange, Permission, Rights, User};
use plinth_types::{KeyRange, UserName};

use super::errors::{follows_etcd, system_key, unfinished_import};
use super::owner::Owner;
use super::quota::Quota;
use super::tenant::Tenant;

/// An authenticated caller.
#[derive(Clone, Debug)]
pub struct Principal {
    role: Role,
    quota: Option<Arc<Quota>>,
    fence: Fence,
    /// The common name of the caller's certificate, which identifies it unless it has a token that counts.
    certificate_name: Option<Box<str>>,
    /// The user behind a token that does not count, because the cluster does not check users. A call that is still open
    /// when authentication is switched on continues as this user.
    unchecked_user: Option<Box<KnownUser>>,
    /// The party to which the caller's use of the gateway is charged.
    tenant: Tenant,
}

/// The keys that nobody may use at present.
#[derive(Clone, Debug)]
pub(super) enum Fence {
    None,
    /// The target of a restore in progress.
    Restoring(Box<KeyRange>),
    /// All users' keys and all leases, because an import of etcd has not finished.
    Importing,
    /// The same, because the import follows a running etcd.
    Following,
    /// All keys, because the gateway does not know yet whether a restore is in progress.
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) enum Role {
    /// A caller without a token, in a cluster that is known not to check users.
    Open,
    /// A service, which has authorized whatever it forwards.
    Service,
    Administrator,
    User(KnownUser),
}

impl Principal {
    pub(super) const fn new(role: Role, quota: Option<Arc<Quota>>) -> Principal {
        Principal {
            role,
            quota,
            fence: Fence::None,
            certificate_name: None,
            unchecked_user: None,
            tenant: Tenant::NONE,
        }
    }

    pub(super) fn behind(self, fence: Fence) -> Principal {
        Principal { fence, ..self }
    }

    /// Records the common name of the certificate that authenticated the caller.
    pub fn with_certificate(self, name: &str) -> Principal {
        Principal { certificate_name: Some(name.into()), ..self }
    }

    /// Records the user behind a token that does not count while users are not checked.
    pub fn with_unchecked_user(self, user: Option<KnownUser>) -> Principal {
        Principal { unchecked_user: user.map(Box::new), ..self }
    }

    /// Charges the caller's use of the gateway to `tenant`.
    pub fn with_tenant(self, tenant: Tenant) -> Principal {
        Principal { tenant, ..self }
    }

    /// Returns the party to which the caller's use of the gateway is charged.
    pub fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    /// Returns the user as whom the caller has identified itself, even if that does not count at present.
    pub fn identified_user(&self) -> Option<&KnownUser> {
        match &self.role {
            Role::User(known) => Some(known),
            _ => self.unchecked_user.as_deref(),
        }
    }

    pub(super) fn certificate_name(&self) -> Option<&str> {
        self.certificate_name.as_deref()
    }

    pub(super) const fn role(&self) -> &Role {
        &self.role
    }

    /// Returns the user whose grants apply, or `None` if the caller may use all user keys.
    fn restricted(&self) -> Option<&KnownUser> {
        match &self.role {
            Role::User(known) if !known.rights.is_root => Some(known),
            _ => None,
        }
    }

    /// Returns true if neither grants nor a fence keep the caller from any user's key.
    pub fn is_unrestricted(&self) -> bool {
        self.restricted().is_none() && matches!(self.fence, Fence::None)
    }

    /// Returns true if this principal may certainly use all keys that `earlier` could.
    pub(super) fn keeps_rights_of(&self, earlier: &Principal) -> bool {
        self.restricted()
            .is_none_or(|now| earlier.restricted().is_some_and(|it| it.rights == now.rights))
    }

    /// Returns the owner of the leases, idempotency keys and transactions that this caller creates.
    pub fn owner(&self) -> Option<Owner<'_>> {
        match &self.role {
            Role::Open | Role::Service => None,
            Role::Administrator => Some(Owner::ADMINISTRATOR),
            Role::User(known) => Some(Owner::of(&known.name, &known.user)),
        }
    }

    /// Returns true for a user of etcd's, whose leases in that API follow etcd's rules: they have no owner, and access to a
    /// lease depends only on its keys.
    pub fn shares_leases(&self) -> bool {
        matches!(&self.role, Role::User(known) if known.user.from_etcd)
    }

    /// Returns the owner of the leases that this caller is granted through etcd's API. A user keeps its leases, and so its
    /// locks, when the cluster stops checking users.
    pub fn etcd_lease_owner(&self) -> Option<Owner<'_>> {
        match self.identified_user() {
            Some(known) if known.user.from_etcd => None,
            Some(known) => Some(Owner::of(&known.name, &known.user)),
            None => self.owner(),
        }
    }

    /// Returns true if the caller is the lease's owner.
    pub fn owns_lease(&self, id: LeaseId) -> bool {
        self.owner().is_some_and(|owner| owner.owns(id))
    }

    /// Returns true if the caller administers the cluster, and may therefore read keys below `\xff`.
    pub fn reads_system_keys(&self) -> bool {
        match &self.role {
            Role::Open | Role::Service => false,
            Role::Administrator => true,
            Role::User(known) => known.user.administers(),
        }
    }

    /// Requires a permission on a whole range. Administrators may also read and watch system keys.
    pub fn may(&self, permission: Permission, range: &KeyRange) -> Result<(), Failure> {
        if !KeyRange::user_keys().covers(range) {
            if permission == Permission::Write || !self.reads_system_keys() {
                return Err(system_key());
            }
            let user = self.owner().map(|owner| owner.name);
            tracing::info!(target: "plinth_audit", caller = %"Administrator", user, from = %range.from, "system keys read");
        }
        match (self.restricted(), &self.fence) {
            (Some(known), _) if !known.rights.covers(permission, range) => {
                Err(refused(&known.name, permission, &describe(range)))
            }
            (_, Fence::Restoring(target)) if target.intersection(range).is_some() => {
                let detail = "some of these keys are being restored from a backup (see `plinth backup status`), or imported";
                Err(Failure::new(ErrorCode::NotReady, detail))
            }
            (_, Fence::Importing | Fence::Following) if !range.from.is_system() => {
                self.check_no_import()
            }
            (_, Fence::Unknown) => Err(Failure::new(
                ErrorCode::NotReady,
                "this gateway has not reached the cluster yet",
            )),
            _ => Ok(()),
        }
    }

    /// Requires a permission on at least one key, as every use of a lease does, except by etcd's users.
    pub fn may_somewhere(&self, permission: Permission) -> Result<(), Failure> {
        match self.restricted() {
            Some(known) if !known.rights.covers_any(permission) && !self.shares_leases() => {
                Err(refused(&known.name, permission, "any key"))
            }
            _ => self.check_no_import(),
        }
    }

    /// Requires the role `root`, or a write grant of the user's own on `guard`. Grants from roles do not count: in etcd, even
    /// a role with all keys does not allow compaction, and an import must not widen it.
    pub fn may_compact(&self, guard: &KeyRange) -> Result<(), Failure> {
        if let Some(KnownUser { name, user, .. }) = self.restricted()
            && !Rights::of(user, &BTreeMap::new()).covers(Permission::Write, guard)
        {
            let key = &guard.from;
            let detail = format!(
                "{name} may not compact; give it the role root, or run `plinth users grant {name} --write={key}`"
            );
            return Err(Failure::new(ErrorCode::Forbidden, detail));
        }
        self.may(Permission::Write, guard)
    }

    /// Fails while an import has not finished.
    pub fn check_no_import(&self) -> Result<(), Failure> {
        match self.fence {
            Fence::Importing => Err(unfinished_import()),
            Fence::Following => Err(follows_etcd()),
            Fence::None | Fence::Restoring(_) | Fence::Unknown => Ok(()),
        }
    }

    /// Returns the caller as it is for the keys of a followed etcd, which the import's fence does not cover.
    pub fn at_etcd(&self) -> Principal {
        self.clone().behind(Fence::None)
    }

    /// Requires a write grant on all keys. Only this check passes the fence of an import.
    pub fn may_import(&self) -> Result<(), Failure> {
        let keys = KeyRange::user_keys();
        match self.fence {
            Fence::Importing | Fence::Following => {
                self.clone().behind(Fence::None).may(Permission::Write, &keys)
            }
            _ => self.may(Permission::Write, &keys),
        }
    }

    /// Requires access to all keys and to everybody's leases. In a cluster with users, only administrators and the root
    /// role have it.
    pub fn may_copy_everything(&self) -> Result<(), Failure> {
        if let Some(known) = self.restricted() {
            let detail = format!("{} is not an administrator", known.name);
            return Err(Failure::new(ErrorCode::Forbidden, detail));
        }
        self.may(Permission::Read, &KeyRange::user_keys())
    }

    /// Requires the role `root`, which etcd's calls for users, roles and maintenance need. Administrators have it too.
    pub fn require_root(&self) -> Result<(), Failure> {
        let Some(known) = self.restricted() else { return Ok(()) };
        Err(Failure::new(
            ErrorCode::Forbidden,
            format!("{} does not have the role root", known.name),
        ))
    }

    /// Every user may see its own roles.
    pub fn may_see_user(&self, name: Option<&UserName>) -> Result<(), Failure> {
        match self.restricted() {
            Some(known) if Some(&known.name) == name => Ok(()),
            _ => self.require_root(),
        }
    }

    /// Every user may see the grants of its own roles.
    pub fn may_see_role(&self, role: &str) -> Result<(), Failure> {
        match self.restricted() {
            Some(known) if known.user.roles.contains(role) => Ok(()),
            _ => self.require_root(),
        }
    }

    /// Requires the right to make a change to `users`. Anyone can take the root role in an open cluster, so that role must
    /// not be enough to take over or lock out a user who administers the cluster.
    pub fn may_change_accounts(
        &self,
        change: &AccountChange,
        users: &BTreeMap<UserName, User>,
    ) -> Result<(), Failure> {
        self.require_root()?;

        let mut named = change.users().into_iter();
        match named.find(|name| users.get(*name).is_some_and(User::administers)) {
            Some(name) if !self.reads_system_keys() => {
                let detail = format!(
                    "{name} administers the cluster, so only an administrator may change it"
                );
                Err(Failure::new(ErrorCode::Forbidden, detail))
            }
            _ => Ok(()),
        }
    }

    /// Requires write grants for all ranges.
    pub fn may_write(&self, mut ranges: impl Iterator<Item = KeyRange>) -> Result<(), Failure> {
        // Avoid building the ranges. The transaction itself refuses writes to system keys.
        if self.is_unrestricted() {
            return Ok(());
        }
        ranges.try_for_each(|range| self.may(Permission::Write, &range))
    }

    /// Returns the storage quota to which the caller's writes must be charged, if it has one.
    pub fn quota(&self) -> Option<&Arc<Quota>> {
        self.quota.as_ref()
    }

    /// Refuses a lease that belongs to the administrator or to another of `users`.
    pub fn may_use_lease<'a>(
        &self,
        id: LeaseId,
        users: impl Iterator<Item = Owner<'a>>,
    ) -> Result<(), Failure> {
        let Some(known) = self.restricted() else { return Ok(()) };
        let mut owners = users.chain([Owner::ADMINISTRATOR]);
        if Owner::of(&known.name, &known.user).owns(id) || !owners.any(|owner| owner.owns(id)) {
            return Ok(());
        }
        Err(Failure::new(ErrorCode::Forbidden, format!("lease {id} belongs to another user")))
    }

    /// Refuses an interactive transaction that an owner with another identity began.
    pub fn may_use_transaction(&self, identity: Option<&str>) -> Result<(), Failure> {
        let is_own = || identity == self.owner().map(Owner::identity).as_deref();
        if self.restricted().is_none() || identity.is_none() || is_own() {
            return Ok(());
        }
        Err(Failure::new(ErrorCode::Forbidden, "the transaction belongs to another user"))
    }

    /// Returns the ranges of user keys for which the caller lacks a permission.
    pub fn ungranted(&self, permission: Permission) -> Vec<KeyRange> {
        let Some(known) = self.restricted() else { return Vec::new() };
        known.rights.keys(permission).gaps(&KeyRange::user_keys())
    }
}

fn describe(range: &KeyRange) -> String {
    let users = KeyRange::user_keys();
    match &range.to {
        _ if *range == KeyRange::single(&range.from) => range.from.to_string(),
        _ if range.covers(&users) => "all keys".to_owned(),
        Some(to) if range.to != users.to => {
            format!("every key from \"{}\" up to \"{to}\"", range.from)
        }
        _ => format!("every key from \"{}\" on", range.from),
    }
}

fn refused(name: &UserName, permission: Permission, keys: &str) -> Failure {
    let permission = permission.as_str();
    let detail =
        format!("{name} has no grant to {permission} {keys}; ask the administrator for one");
    Failure::new(ErrorCode::Forbidden, detail).with("permission", permission)
}

#[cfg(test)]
mod tests {
    use plinth_service::Proof;
    use plinth_system_config::{Grant, ROOT_ROLE, Rights};
    use plinth_types::Key;

    use super::*;

    fn principal(user: User) -> Principal {
        let (rights, user) = (Arc::new(Rights::of(&user, &BTreeMap::new())), Arc::new(user));
        let known = KnownUser { name: "a".parse().unwrap(), user, rights, proof: Proof::Name };
        Principal::new(Role::User(known), None)
    }

    fn writer(prefixes: &[&str]) -> Principal {
        let grants = prefixes
            .iter()
            .map(|prefix| Grant { permission: Permission::Write, prefix: (*prefix).into() });
        principal(User { grants: grants.collect(), ..User::default() })
    }

    fn with_role(role: &str) -> Principal {
        principal(User { roles: [role.to_owned()].into(), from_etcd: true, ..User::default() })
    }

    #[test]
    fn the_root_role_has_all_keys_and_users_but_not_the_cluster() {
        let grants = [Grant { permission: Permission::Administer, prefix: Key::default() }].into();
        let operator = User { grants, ..User::default() };
        let users = BTreeMap::from([("ops".parse().unwrap(), operator.clone())]);
        let set_password =
            |user: &str| AccountChange::SetPassword { user: user.parse().unwrap(), password: None };

        for caller in [with_role(ROOT_ROLE), Principal::new(Role::Open, None)] {
            caller.may(Permission::Write, &KeyRange::user_keys()).unwrap();
            caller.may_copy_everything().unwrap();
            caller.may_change_accounts(&set_password("ann"), &users).unwrap();
            caller.may_change_accounts(&set_password("ops"), &users).unwrap_err();
            caller.may(Permission::Read, &KeyRange::system_shard()).unwrap_err();
        }
        for caller in [principal(operator), Principal::new(Role::Administrator, None)] {
            caller.may_change_accounts(&set_password("ops"), &users).unwrap();
        }
        writer(&[""]).may_change_accounts(&AccountChange::Disable, &users).unwrap_err();
    }

    #[test]
    fn a_user_sees_only_itself_and_its_own_roles() {
        let (tenant, name) = (with_role("tenant"), |it: &str| it.parse::<UserName>().ok());
        let sees_user = ["a", "b", ""].map(|it| tenant.may_see_user(name(it).as_ref()).is_ok());
        assert_eq!(sees_user, [true, false, false]);
        assert_eq!(["tenant", "other"].map(|it| tenant.may_see_role(it).is_ok()), [true, false]);
    }

    #[test]
    fn only_etcds_users_share_their_leases() {
        let (tenant, own) = (with_role("tenant"), writer(&[]));
        assert!(tenant.etcd_lease_owner().is_none() && tenant.owner().is_some());
        tenant.may_somewhere(Permission::Write).unwrap();
        assert!(own.etcd_lease_owner().is_some());
        own.may_somewhere(Permission::Write).unwrap_err();
    }

    #[test]
    fn compaction_needs_the_root_role_or_a_grant_on_its_key() {
        let guard = KeyRange::single(&"guard".into());
        let callers =
            [with_role(ROOT_ROLE), writer(&["guard"]), with_role("tenant"), writer(&["other"])];
        assert_eq!(callers.map(|it| it.may_compact(&guard).is_ok()), [true, true, false, false]);
    }

    #[test]
    fn every_range_of_a_request_is_checked() {
        let may_write =
            |ranges: &[KeyRange]| writer(&["jobs/"]).may_write(ranges.iter().cloned()).is_ok();
        let single = |key: &str| KeyRange::single(&key.into());
        assert!(may_write(&[single("jobs/1")]));
        assert!(!may_write(&[single("jobs/1"), single("x")]));
        assert!(!may_write(&[KeyRange::new("jobs/".into(), "jobs1".into())]));
    }

    #[test]
    fn ungranted_ranges_are_the_gaps_between_grants() {
        let gaps = writer(&["d", "b", "bb"]).ungranted(Permission::Write);
        let is_in_gap = |key: &str| gaps.iter().any(|gap| gap.contains(key.as_bytes()));
        assert_eq!(
            ["", "b", "bz", "c", "d", "e"].map(is_in_gap),
            [true, false, false, true, false, true]
        );
        assert_eq!(writer(&[""]).ungranted(Permission::Write), []);
        assert_eq!(writer(&[]).ungranted(Permission::Write), [KeyRange::user_keys()]);
    }
}
