//! The sender of a request for data, and its permissions.

use plinth_api::ErrorCode;
use plinth_api::gateway::Action;
use plinth_service::{Caller, Failure, KnownUser};
use plinth_system_config::{Permission, User};
use plinth_types::{Key, KeyRange, UserName};

/// The sender of a request for data.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    caller: Caller,
    limits: Limits,
    /// Whether the user's storage quota is used up.
    is_full: bool,
}

/// What the requester may do with users' keys.
#[derive(Clone, Debug)]
enum Limits {
    /// Everything.
    None,
    /// Nobody can say yet: this gateway has not heard who the users are.
    Unknown,
    /// What this user may.
    User(KnownUser),
}

impl Requester {
    /// A requester that may do everything with users' keys: the administrator, a service that has checked what it passes on,
    /// and everybody where there are no users.
    pub(crate) const fn unlimited(caller: Caller) -> Requester {
        Requester { caller, limits: Limits::None, is_full: false }
    }

    /// A caller without a token, at a gateway that does not know its permissions yet.
    pub(crate) const fn unknown(caller: Caller) -> Requester {
        Requester { caller, limits: Limits::Unknown, is_full: false }
    }

    /// A user, who may administer the cluster.
    pub(crate) fn limited(user: KnownUser) -> Requester {
        let administers = user.user.administers();
        let caller = if administers { Caller::Administrator } else { Caller::User };
        Requester { caller, limits: Limits::User(user), is_full: false }
    }

    /// Sets whether the storage quota is used up.
    pub(crate) fn with_storage(self, is_full: bool) -> Requester {
        Requester { is_full, ..self }
    }

    /// The user, if the requester is one.
    pub(crate) fn user(&self) -> Option<&KnownUser> {
        match &self.limits {
            Limits::User(known) => Some(known),
            Limits::None | Limits::Unknown => None,
        }
    }

    /// The user, with this request not counted yet.
    pub(crate) fn into_user(self) -> Option<KnownUser> {
        match self.limits {
            Limits::User(known) => Some(known),
            Limits::None | Limits::Unknown => None,
        }
    }

    /// Whether the requester's permissions are still unknown.
    pub(crate) const fn is_unknown(&self) -> bool {
        matches!(self.limits, Limits::Unknown)
    }

    /// Whether the requester sent no credentials.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.caller == Caller::Anonymous
    }

    /// Whether the requester may read the system's keys. What a service passes on is a user's.
    pub(crate) fn reads_system_keys(&self) -> bool {
        self.caller == Caller::Administrator
    }

    /// Refuses what the requester may not do with users' keys.
    fn may(&self, permission: Permission, range: &KeyRange) -> Result<(), Failure> {
        self.check(permission, &range.from, |user| user.may(permission, range))
    }

    /// The same where a request names no keys.
    pub(crate) fn may_somewhere(&self, permission: Permission) -> Result<(), Failure> {
        self.check(permission, &Key::default(), |user| user.may_somewhere(permission))
    }

    fn check(
        &self,
        permission: Permission,
        key: &Key,
        may: impl Fn(&User) -> bool,
    ) -> Result<(), Failure> {
        match &self.limits {
            Limits::None => Ok(()),
            Limits::Unknown => Err(unknown()),
            Limits::User(known) if known.user.administers() || may(&known.user) => Ok(()),
            Limits::User(known) => Err(refused(&known.name, permission, key)),
        }
    }

    /// Refuses reads that the requester may not make.
    pub(crate) fn may_read(&self, range: &KeyRange) -> Result<(), Failure> {
        self.may_see(Permission::Read, range)
    }

    /// Refuses watches that the requester may not begin.
    pub(crate) fn may_watch(&self, range: &KeyRange) -> Result<(), Failure> {
        self.may_see(Permission::Watch, range)
    }

    /// Users see users' keys only.
    fn may_see(&self, permission: Permission, range: &KeyRange) -> Result<(), Failure> {
        if KeyRange::user_keys().covers(range) {
            return self.may(permission, range);
        }
        if self.reads_system_keys() {
            let caller = self.caller;
            tracing::info!(target: "plinth_audit", ?caller, from = %range.from, "system keys read");
            return Ok(());
        }
        Err(system_key())
    }

    /// Refuses to remove or write keys without permission.
    pub(crate) fn may_write(&self, range: &KeyRange) -> Result<(), Failure> {
        match self.limits {
            // The transaction refuses the system's keys.
            Limits::None => Ok(()),
            Limits::Unknown | Limits::User(_) if KeyRange::user_keys().covers(range) => {
                self.may(Permission::Write, range)
            }
            Limits::Unknown | Limits::User(_) => Err(system_key()),
        }
    }

    /// Refuses changes that the requester may not make.
    pub(crate) fn may_change(&self, actions: &[Action]) -> Result<(), Failure> {
        if matches!(self.limits, Limits::None) {
            return Ok(());
        }
        actions.iter().try_for_each(|action| self.may_write(&changed(action)))?;
        self.may_store(actions)
    }

    /// Refuses to store anything once the storage quota is used up. Removing keys is still allowed.
    pub(crate) fn may_store(&self, actions: &[Action]) -> Result<(), Failure> {
        let removes = |action: &Action| matches!(action, Action::Clear(_) | Action::ClearRange(_));
        let Limits::User(known) = &self.limits else { return Ok(()) };
        if !self.is_full || actions.iter().all(removes) {
            return Ok(());
        }
        let (name, limit) = (&known.name, known.user.storage_bytes.unwrap_or_default());
        let detail = format!(
            "{name} has stored the {limit} bytes that it may: remove something first, or ask the administrator for more"
        );
        Err(Failure::new(ErrorCode::LimitExceeded, detail).with("limit", limit))
    }
}

pub(crate) fn unknown() -> Failure {
    Failure::new(ErrorCode::NotReady, "this gateway does not know the cluster's users yet")
}

fn system_key() -> Failure {
    Failure::new(
        ErrorCode::SystemKey,
        "keys from \\xff on belong to the system: use another key; the administrator's token reads them",
    )
}

fn refused(name: &UserName, permission: Permission, key: &Key) -> Failure {
    let permission = permission.as_str();
    let detail = format!("{name} has no grant to {permission} {key}: the administrator gives one");
    Failure::new(ErrorCode::Forbidden, detail).with("permission", permission)
}

/// The keys that an action may change.
fn changed(action: &Action) -> KeyRange {
    match action {
        Action::Set(key, _)
        | Action::SetLeased(key, _, _)
        | Action::Clear(key)
        | Action::Atomic(key, _, _)
        | Action::StampedValue(key, _, _) => KeyRange::single(key),
        // The stamp may be any bytes, and only what stands before it is known.
        Action::StampedKey(key, offset, _) => {
            let before = key.as_bytes().get(..*offset).unwrap_or(key.as_bytes());
            KeyRange::of_prefix(&Key::from(before))
        }
        Action::ClearRange(range) => range.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use plinth_system_config::Grant;

    use super::*;

    fn writer(prefix: &str) -> Requester {
        let grant = Grant { permission: Permission::Write, prefix: prefix.into() };
        let user = Arc::new(User { grants: [grant].into(), ..User::default() });
        Requester::limited(KnownUser { name: "a".parse().unwrap(), user })
    }

    #[test]
    fn a_stamp_leads_no_key_out_of_its_prefix() {
        let stamped = |key: &str, offset| Action::StampedKey(key.into(), offset, "v".into());
        let writer = writer("jobs/");
        assert!(writer.may_change(&[stamped("jobs/xxxxxxxxxx", 5)]).is_ok());
        for offset in [0, 4] {
            let refused = writer.may_change(&[stamped("jobs/xxxxxxxxxx", offset)]).unwrap_err();
            assert_eq!(refused.0.code, ErrorCode::Forbidden, "{offset}");
        }
    }

    #[test]
    fn a_user_at_the_storage_quota_can_only_remove() {
        let set = Action::Set("jobs/1".into(), "v".into());
        let writer = writer("jobs/");
        assert!(writer.may_change(std::slice::from_ref(&set)).is_ok());
        let full = writer.with_storage(true);
        assert!(full.may_change(&[Action::Clear("jobs/1".into())]).is_ok());
        let refused = full.may_change(&[Action::Clear("jobs/1".into()), set]).unwrap_err();
        assert_eq!(refused.0.code, ErrorCode::LimitExceeded);
    }

    #[test]
    fn every_action_of_a_request_is_looked_at() {
        let (inside, outside) = (Action::Clear("jobs/1".into()), Action::Clear("x".into()));
        let range = Action::ClearRange(KeyRange::new("jobs/".into(), "jobs1".into()));
        let writer = writer("jobs/");
        assert!(writer.may_change(std::slice::from_ref(&inside)).is_ok());
        assert!(writer.may_change(&[inside, outside.clone()]).is_err());
        assert!(writer.may_change(&[range]).is_err(), "it ends behind the prefix");
        assert!(writer.may_read(&KeyRange::single(&"jobs/1".into())).is_err());
        assert!(Requester::unlimited(Caller::Anonymous).may_change(&[outside]).is_ok());
    }
}
