//! The rights that each forwarded request needs, and what it does in etcd.
//!
//! etcd sees only the follower's user, which may do anything. So these checks are all that keep a
//! caller to its grants, and they follow etcd's rules.

use bytes::Bytes;
use plinth_access::principal::Principal;
use plinth_api::leases::Ttl;
use plinth_data::lease_ids::etcd_lease_text;
use plinth_etcd::{
    CampaignRequest, CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, KeyValue,
    LeaderKey, LeaderRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, LockRequest, ProclaimRequest, PutRequest,
    PutResponse, RangeRequest, Request, ResignRequest, Response, Status, TxnRequest, TxnResponse,
    UnlockRequest,
};
use plinth_follow::translate::{check_fits, imported_key};
use plinth_follow::{Outcome, Upstream, status_of};
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange};

use crate::call::Call;
use crate::convert::etcd_key_range;
use crate::error::Error;
use crate::kv::txn::with_only;
use crate::kv::validate::{Footprint, check_size, etcd_may_write};
use crate::lock::queue::{Queue, revision_of};

/// The grants that a request requires, and its effects.
pub(super) struct Needs {
    keys: Vec<(Permission, KeyRange)>,
    /// The caller needs the permission on every key of each lease.
    leases: Vec<(Permission, i64)>,
    /// True if the caller must have some grant.
    uses_leases: bool,
    /// The error for a restricted caller, if the request is too malformed to tell its keys.
    malformed: Option<Status>,
    is_compaction: bool,
    pub(super) is_administrative: bool,
    /// The call's outcome, unless its response tells more.
    pub(super) outcome: Outcome,
    /// The key that etcd writes for a lock or an election, or its folder.
    pub(super) contender: Option<Key>,
    /// Why this cluster would refuse the request.
    pub(super) refusal: Option<String>,
}

impl Needs {
    const fn nothing(outcome: Outcome) -> Needs {
        Needs {
            keys: Vec::new(),
            leases: Vec::new(),
            uses_leases: false,
            malformed: None,
            is_compaction: false,
            is_administrative: false,
            outcome,
            contender: None,
            refusal: None,
        }
    }

    pub(super) fn reading(range: KeyRange) -> Needs {
        Needs { keys: vec![(Permission::Read, range)], ..Needs::nothing(Outcome::Repeatable) }
    }

    pub(super) fn of_lease(permission: Permission, id: i64, outcome: Outcome) -> Needs {
        Needs { leases: vec![(permission, id)], uses_leases: true, ..Needs::nothing(outcome) }
    }

    /// Fails unless the caller has the rights. Only a restricted caller's leases need a call to etcd.
    pub(super) async fn check(
        &self,
        principal: &Principal,
        upstream: &Upstream,
    ) -> Result<(), Error> {
        upstream.confirm_users().await?;
        if principal.is_unrestricted() {
            return Ok(());
        }
        if let Some(status) = &self.malformed {
            return Err(status.clone().into());
        }
        // In this cluster a restricted user compacts only its own view. etcd has no such thing.
        if self.is_administrative || self.is_compaction {
            principal.require_root()?;
        }
        if self.uses_leases {
            principal
                .may_somewhere(Permission::Read)
                .or(principal.may_somewhere(Permission::Write))?;
        }
        for (permission, range) in &self.keys {
            check_range(principal, *permission, range)?;
        }

        for &(permission, id) in &self.leases {
            let (method, keys) = ("/etcdserverpb.Lease/LeaseTimeToLive", true);
            let request = LeaseTimeToLiveRequest { id, keys };
            let lease: LeaseTimeToLiveResponse =
                upstream.etcd.call(method, &request).await.map_err(status_of)?;
            for key in &lease.keys {
                check_range(principal, permission, &etcd_key_range(key, &[]))?;
            }
        }
        Ok(())
    }
}

/// A range that selects none of this cluster's keys may still select some of etcd's, which no grant covers.
fn check_range(
    principal: &Principal,
    permission: Permission,
    range: &KeyRange,
) -> Result<(), Error> {
    if range.is_empty() {
        return Err(Status::PERMISSION_DENIED.into());
    }
    Ok(principal.may(permission, range)?)
}

pub(super) fn range(_: &Call, request: &RangeRequest) -> Needs {
    let needs = Needs::reading(etcd_key_range(&request.key, &request.range_end));
    Needs { malformed: request.key.is_empty().then_some(Status::EMPTY_KEY), ..needs }
}

pub(super) fn put(call: &Call, request: &PutRequest) -> Needs {
    txn(call, &with_only(Request::Put(request.clone())))
}

pub(super) fn delete(call: &Call, request: &DeleteRangeRequest) -> Needs {
    txn(call, &with_only(Request::DeleteRange(request.clone())))
}

pub(super) fn txn(call: &Call, request: &TxnRequest) -> Needs {
    let outcome = if etcd_may_write(request) { Outcome::Unrepeatable } else { Outcome::Repeatable };
    let mut needs = Needs::nothing(outcome);
    match Footprint::of(request) {
        Ok(footprint) => {
            needs.leases = footprint.leases.iter().map(|id| (Permission::Write, *id)).collect();
            needs.keys = footprint.accesses;
        }
        Err(status) => needs.malformed = Some(status),
    }

    let too_large = check_size(request, call.server().config().txn_operations).err();
    let status = too_large.or(needs.malformed.clone());
    needs.refusal = status.map(|status| status.message.into_owned()).or_else(|| unfit_put(request));
    needs
}

/// Returns the fault of the first Put whose key the cluster could not hold.
fn unfit_put(txn: &TxnRequest) -> Option<String> {
    txn.success.iter().chain(&txn.failure).find_map(|operation| match &operation.request {
        Some(Request::Put(put)) => {
            let (key, value, lease) = (put.key.clone(), put.value.clone(), put.lease);
            let pair =
                KeyValue { key, value, lease, create_revision: 1, mod_revision: 1, version: 1 };
            check_fits(&imported_key(pair)).err()
        }
        Some(Request::Txn(nested)) => unfit_put(nested),
        _ => None,
    })
}

pub(super) fn put_outcome(response: &PutResponse) -> Option<Outcome> {
    Some(outcome(true, revision_of(response.header.clone())))
}

pub(super) fn delete_outcome(response: &DeleteRangeResponse) -> Option<Outcome> {
    Some(outcome(response.deleted > 0, revision_of(response.header.clone())))
}

pub(super) fn txn_outcome(response: &TxnResponse) -> Option<Outcome> {
    Some(outcome(has_changed(response), revision_of(response.header.clone())))
}

/// A call that has changed nothing reports an older call's revision, which proves nothing about it.
const fn outcome(has_changed: bool, revision: i64) -> Outcome {
    if has_changed { Outcome::Changed(revision) } else { Outcome::Repeatable }
}

fn has_changed(txn: &TxnResponse) -> bool {
    txn.responses.iter().any(|operation| match &operation.response {
        Some(Response::Put(_)) => true,
        Some(Response::DeleteRange(deletion)) => deletion.deleted > 0,
        Some(Response::Txn(nested)) => has_changed(nested),
        Some(Response::Range(_)) | None => false,
    })
}

pub(super) fn compact(_: &Call, _: &CompactionRequest) -> Needs {
    Needs { is_compaction: true, ..Needs::nothing(Outcome::Repeatable) }
}

pub(super) fn root<T>(_: &Call, _: &T) -> Needs {
    Needs { is_administrative: true, ..Needs::nothing(Outcome::Unrepeatable) }
}

/// A second grant without an id only leaves an unused lease, which expires.
pub(super) fn grant(_: &Call, request: &LeaseGrantRequest) -> Needs {
    let outcome = if request.id == 0 { Outcome::Repeatable } else { Outcome::Unrepeatable };
    let mut needs = Needs { uses_leases: true, ..Needs::nothing(outcome) };
    if request.ttl > Ttl::LONGEST.cast_signed() {
        needs.refusal = Some(Status::LEASE_TTL_TOO_LARGE.message.into_owned());
    }
    needs
}

pub(super) fn revoke(_: &Call, request: &LeaseRevokeRequest) -> Needs {
    Needs::of_lease(Permission::Write, request.id, Outcome::Unrepeatable)
}

pub(super) fn time_to_live(_: &Call, request: &LeaseTimeToLiveRequest) -> Needs {
    let mut needs = Needs::of_lease(Permission::Read, request.id, Outcome::Repeatable);
    if !request.keys {
        needs.leases.clear();
    }
    needs
}

/// etcd checks the keys of every lease, which would take a call for each here.
pub(super) fn leases(_: &Call, _: &LeaseLeasesRequest) -> Needs {
    Needs::reading(KeyRange::user_keys())
}

pub(super) fn lock(call: &Call, request: &LockRequest) -> Needs {
    contend(call, &request.name, request.lease)
}

pub(super) fn campaign(call: &Call, request: &CampaignRequest) -> Needs {
    contend(call, &request.name, request.lease)
}

/// A contender that joins again keeps its place.
fn contend(call: &Call, name: &[u8], lease: i64) -> Needs {
    let queue = Queue::new(call, name).range();
    let mut needs = Needs::reading(queue.clone());
    if lease == 0 {
        needs.contender = Some(queue.from.clone());
        needs.keys.push((Permission::Write, queue));
    } else {
        let key = [name, b"/", etcd_lease_text(lease).as_bytes()].concat();
        needs.keys.push((Permission::Write, etcd_key_range(&key, &[])));
        needs.leases.push((Permission::Write, lease));
        needs.contender = Some(key.into());
    }
    needs
}

pub(super) fn leader(call: &Call, request: &LeaderRequest) -> Needs {
    Needs::reading(Queue::new(call, &request.name).range())
}

pub(super) fn unlock(_: &Call, request: &UnlockRequest) -> Needs {
    of_contender(&request.key)
}

pub(super) fn proclaim(_: &Call, request: &ProclaimRequest) -> Needs {
    let LeaderKey { key, lease, .. } = request.leader.clone().unwrap_or_default();
    let mut needs = of_contender(&key);
    needs.keys.push((Permission::Read, etcd_key_range(&key, &[])));
    needs.leases.push((Permission::Write, lease));
    needs
}

pub(super) fn resign(_: &Call, request: &ResignRequest) -> Needs {
    of_contender(&request.leader.clone().unwrap_or_default().key)
}

/// A contender's own key ends the same if its call runs twice.
fn of_contender(key: &Bytes) -> Needs {
    Needs {
        keys: vec![(Permission::Write, etcd_key_range(key, &[]))],
        contender: Some(Key(key.clone())),
        ..Needs::nothing(Outcome::Repeatable)
    }
}
