//! Remembers who may renew which lease, for the times when a busy storage cannot show the lease's keys.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use parking_lot::Mutex;
use plinth_access::principal::Principal;
use plinth_api::leases::LeaseId;
use plinth_system_config::Permission;
use plinth_types::KeyRange;

/// The number at which [`KnownHolders`] begins again, since the gateway does not learn of most leases' ends.
const CAPACITY: usize = 262_144;

/// A caller who may not write all keys, with its present grants.
pub(super) struct Holder {
    /// The keys that it may not write.
    pub(super) gaps: Vec<KeyRange>,
    /// Changes with the grants, and differs for a namesake, so that no verdict outlives them.
    fingerprint: u64,
}

impl Holder {
    /// Returns `None` if the caller's renewals need no check.
    pub(super) fn of(principal: &Principal) -> Option<Holder> {
        let gaps = principal.ungranted(Permission::Write);
        let known = principal.identified_user().filter(|_| !gaps.is_empty())?;

        let mut hasher = DefaultHasher::new();
        (known.name.as_str(), known.user.salt, &gaps).hash(&mut hasher);
        Some(Holder { gaps, fingerprint: hasher.finish() })
    }
}

/// The holders and leases whose last check at this gateway has allowed a renewal.
#[derive(Default)]
pub(super) struct KnownHolders(Mutex<BTreeSet<(LeaseId, u64)>>);

impl KnownHolders {
    pub(super) fn contains(&self, holder: &Holder, id: LeaseId) -> bool {
        self.0.lock().contains(&(id, holder.fingerprint))
    }

    pub(super) fn insert(&self, holder: &Holder, ids: &[LeaseId]) {
        let mut entries = self.0.lock();
        if entries.len() >= CAPACITY {
            entries.clear();
        }
        entries.extend(ids.iter().map(|id| (*id, holder.fingerprint)));
    }

    pub(super) fn remove(&self, holder: &Holder, ids: &[LeaseId]) {
        let mut entries = self.0.lock();
        for id in ids {
            entries.remove(&(*id, holder.fingerprint));
        }
    }
}
