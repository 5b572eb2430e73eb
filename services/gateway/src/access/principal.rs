//! An authenticated caller, and the rules for what it may do. No I/O.

use plinth_api::ErrorCode;
use plinth_api::leases::LeaseId;
use plinth_service::{Failure, KnownUser};
use plinth_system_config::Permission;
use plinth_types::{KeyRange, UserName};

use super::owner::Owner;
use super::quota::Stored;
use crate::errors::{system_key, unfinished_import};

/// An authenticated caller.
#[derive(Clone, Debug)]
pub(crate) struct Principal {
    role: Role,
    /// The user's usage, if it has reached its storage quota.
    exhausted: Option<Stored>,
    fence: Fence,
    /// The common name of the client certificate by which the caller was authenticated.
    certificate_name: Option<Box<str>>,
}

/// The keys that nobody may use at present.
#[derive(Clone, Debug)]
pub(super) enum Fence {
    None,
    /// The target of a restore in progress.
    Restoring(Box<KeyRange>),
    /// All users' keys and all leases, because an import of etcd has not finished.
    Importing,
    /// All keys, because the gateway does not know yet whether a restore is in progress.
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) enum Role {
    /// A caller without a token, in a cluster that is known to have no users.
    Open,
    /// A service, which has authorized whatever it forwards.
    Service,
    Administrator,
    User(KnownUser),
}

impl Principal {
    pub(super) const fn new(role: Role, exhausted: Option<Stored>) -> Principal {
        Principal { role, exhausted, fence: Fence::None, certificate_name: None }
    }

    pub(super) fn behind(self, fence: Fence) -> Principal {
        Principal { fence, ..self }
    }

    pub(super) fn with_certificate(self, name: &str) -> Principal {
        Principal { certificate_name: Some(name.into()), ..self }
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
            Role::User(known) if !known.user.administers() => Some(known),
            _ => None,
        }
    }

    /// Returns the owner of the leases, idempotency keys and transactions that this caller creates.
    pub(crate) fn owner(&self) -> Option<Owner<'_>> {
        match &self.role {
            Role::Open | Role::Service => None,
            Role::Administrator => Some(Owner::ADMINISTRATOR),
            Role::User(known) => Some(Owner::of(&known.name, &known.user)),
        }
    }

    pub(crate) fn reads_system_keys(&self) -> bool {
        match &self.role {
            Role::Open | Role::Service => false,
            Role::Administrator => true,
            Role::User(known) => known.user.administers(),
        }
    }

    /// Requires a permission on a whole range. Administrators may also read and watch system keys.
    pub(crate) fn may(&self, permission: Permission, range: &KeyRange) -> Result<(), Failure> {
        if !KeyRange::user_keys().covers(range) {
            if permission == Permission::Write || !self.reads_system_keys() {
                return Err(system_key());
            }
            let user = self.owner().map(|owner| owner.name);
            tracing::info!(target: "plinth_audit", caller = %"Administrator", user, from = %range.from, "system keys read");
        }
        match (self.restricted(), &self.fence) {
            (Some(known), _) if !known.user.may(permission, range) => {
                Err(refused(&known.name, permission, &describe(range)))
            }
            (_, Fence::Restoring(target)) if target.intersection(range).is_some() => {
                let detail = "some of these keys are being restored from a backup; see `plinth backup status`";
                Err(Failure::new(ErrorCode::NotReady, detail))
            }
            (_, Fence::Importing) if !range.from.is_system() => Err(unfinished_import()),
            (_, Fence::Unknown) => Err(Failure::new(
                ErrorCode::NotReady,
                "this gateway has not reached the cluster yet",
            )),
            _ => Ok(()),
        }
    }

    /// Requires a permission on at least one prefix, as every use of a lease does.
    pub(crate) fn may_somewhere(&self, permission: Permission) -> Result<(), Failure> {
        match self.restricted() {
            Some(known) if !known.user.may_somewhere(permission) => {
                Err(refused(&known.name, permission, "any key"))
            }
            _ => self.check_no_import(),
        }
    }

    /// Fails while an import has not finished.
    pub(crate) fn check_no_import(&self) -> Result<(), Failure> {
        if matches!(self.fence, Fence::Importing) { Err(unfinished_import()) } else { Ok(()) }
    }

    /// Requires a write grant on all keys. Only this check passes the fence of an import.
    pub(crate) fn may_import(&self) -> Result<(), Failure> {
        let keys = KeyRange::user_keys();
        match self.fence {
            Fence::Importing => self.clone().behind(Fence::None).may(Permission::Write, &keys),
            _ => self.may(Permission::Write, &keys),
        }
    }

    /// Requires access to all keys and to everybody's leases. In a cluster with users, only administrators have it.
    pub(crate) fn may_copy_everything(&self) -> Result<(), Failure> {
        if let Some(known) = self.restricted() {
            let detail = format!("{} is not an administrator", known.name);
            return Err(Failure::new(ErrorCode::Forbidden, detail));
        }
        self.may(Permission::Read, &KeyRange::user_keys())
    }

    /// Requires write grants for all ranges.
    pub(crate) fn may_write(
        &self,
        mut ranges: impl Iterator<Item = KeyRange>,
    ) -> Result<(), Failure> {
        // Avoid building the ranges. The transaction itself refuses writes to system keys.
        if self.restricted().is_none() && matches!(self.fence, Fence::None) {
            return Ok(());
        }
        ranges.try_for_each(|range| self.may(Permission::Write, &range))
    }

    /// Requires free space in the storage quota.
    pub(crate) fn may_store(&self) -> Result<(), Failure> {
        let (Role::User(known), Some(stored)) = (&self.role, self.exhausted) else { return Ok(()) };
        let (name, limit) = (&known.name, known.user.storage_bytes.unwrap_or_default());
        let Stored { keys, leases, idempotency_keys } = stored;
        let detail = format!(
            "{name} has reached its storage quota of {limit} bytes, with {keys} in keys, {leases} in leases and \
             {idempotency_keys} in idempotency keys, which expire 24 hours after their write; free some, or ask the \
             administrator for a larger quota"
        );
        Err(Failure::new(ErrorCode::LimitExceeded, detail)
            .with("quota", "storage_bytes")
            .with("limit", limit)
            .with("actual", stored.total()))
    }

    /// Refuses a lease that belongs to the administrator or to another of `users`.
    pub(crate) fn may_use_lease<'a>(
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
    pub(crate) fn may_use_transaction(&self, identity: Option<&str>) -> Result<(), Failure> {
        let is_own = || identity == self.owner().map(Owner::identity).as_deref();
        if self.restricted().is_none() || identity.is_none() || is_own() {
            return Ok(());
        }
        Err(Failure::new(ErrorCode::Forbidden, "the transaction belongs to another user"))
    }

    /// Returns the ranges of user keys that the caller may not write.
    pub(crate) fn unwritable(&self) -> Vec<KeyRange> {
        let Some(known) = self.restricted() else { return Vec::new() };
        let (mut gaps, mut rest) = (Vec::new(), KeyRange::user_keys());
        // The writable ranges are sorted and disjoint.
        for range in known.user.writable() {
            gaps.push(KeyRange::new(rest.from, range.from));
            rest.from = range.to.unwrap_or_default();
        }
        gaps.push(rest);
        gaps.retain(|gap| !gap.is_empty());
        gaps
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
    use std::sync::Arc;

    use plinth_system_config::{Grant, User};

    use super::*;

    fn writer(prefixes: &[&str]) -> Principal {
        let grants = prefixes
            .iter()
            .map(|prefix| Grant { permission: Permission::Write, prefix: (*prefix).into() });
        let user = Arc::new(User { grants: grants.collect(), ..User::default() });
        Principal::new(
            Role::User(KnownUser { name: "a".parse().unwrap(), user, signed_token: None }),
            None,
        )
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
    fn unwritable_ranges_are_the_gaps_between_grants() {
        let gaps = writer(&["d", "b", "bb"]).unwritable();
        let is_in_gap = |key: &str| gaps.iter().any(|gap| gap.contains(key.as_bytes()));
        assert_eq!(
            ["", "b", "bz", "c", "d", "e"].map(is_in_gap),
            [true, false, false, true, false, true]
        );
        assert_eq!(writer(&[""]).unwritable(), []);
        assert_eq!(writer(&[]).unwritable(), [KeyRange::user_keys()]);
    }
}
