//! Leases that are named by a 64-bit id, as in etcd's API.
//!
//! A lease is stored under its owner and its id. A caller's id names its own lease, or else one
//! without an owner. For a caller whose grants are not restricted, it may also name the lease of any
//! other owner.
//!
//! No two owners may choose the same id: a lock's key is named by its lease, so both would hold the
//! lock.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Duration;

use plinth_access::errors::failed;
use plinth_access::owner::Owner;
use plinth_api::ErrorCode;
use plinth_api::leases::{LeaseId, Ttl};
use plinth_client::{ClientError, Isolation, LatestChange, Lease, Transaction};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, Version};

use super::engine::Scoped;
use super::errors::BodyError;
use super::lease_ids::{etcd_lease_id, stored_lease_id};
use super::lease_requests::{Grant, grant_unless};
use super::leases::{
    authorize_lease_keys, check_renewals, forget_holder, keys_refused, refused_renewals,
    remember_holder, revoke_lease,
};
use super::memory::Reservation;
use super::renewals::{Renewal, renewed_between};
use super::transaction;

/// A caller with more renewals at a time commits them itself, so that it cannot fill the queue of
/// the others.
const SHARED_LEASES: usize = 16;

/// Grants a lease with a `chosen` or a random id, and returns the id with the current revision.
/// Returns `None` if the id is taken.
pub async fn grant(
    scoped: &Scoped<'_>,
    chosen: Option<i64>,
    ttl: Ttl,
    client: SocketAddr,
) -> Result<Option<(i64, Version)>, Failure> {
    let random = || (scoped.context().runtime().random_u64() >> 1).max(1) as i64;
    let id = chosen.unwrap_or_else(random);
    let stored = stored_lease_id(scoped.principal().etcd_lease_owner(), id);

    let granted = grant_unless(scoped, stored, ttl, Some(client), |transaction| async move {
        let is_taken =
            chosen.is_some() && is_lease_id_taken(scoped, &transaction.unchecked, id).await?;
        Ok(is_taken.then_some(()))
    });
    let (Grant::Made(version), revision) = scoped.with_revision(granted).await? else {
        return Ok(None);
    };

    remember_holder(scoped, &guarded_leases(scoped, &BTreeSet::from([id])));
    Ok(Some((id, revision.unwrap_or_else(|| scoped.estimated_revision(version)))))
}

/// Ends a lease and removes its keys. Returns false if there is no such lease.
pub async fn revoke(scoped: &Scoped<'_>, id: i64) -> Result<bool, Failure> {
    scoped.principal().may_somewhere(Permission::Write)?;
    let found = scoped.database().run(scoped.deadline(), async |transaction: Transaction| {
        find_lease(scoped, &transaction, id).await
    });
    let Some((stored, _)) = found.await.map_err(failed)? else { return Ok(false) };

    match revoke_lease(scoped, stored).await {
        Err(failure) if failure.0.code == ErrorCode::NotFound => Ok(false),
        revoked => revoked.map(|()| true),
    }
}

/// The response to the renewal of one lease.
#[derive(Clone, Copy)]
pub struct RenewedLease {
    /// `None` if the lease has ended.
    pub ttl: Option<Ttl>,
    /// The revision for the response's header.
    pub revision: Version,
}

/// The outcome of a batch of renewals. A lease in none of the fields is having its keys removed.
pub struct Renewed {
    /// The response for each lease that has one, by its id in etcd's API.
    pub responses: BTreeMap<i64, RenewedLease>,
    /// The leases that have a key which the caller may not write.
    pub refused: BTreeSet<i64>,
    /// The leases whose keys could not be checked in time. They need [`authorize_renewals`].
    pub undecided: BTreeSet<i64>,
}

/// Renews leases for a request that holds no permit. A few share a commit with other callers, for
/// which they wait at most `delay`. Any other commit takes a permit, within the client's `timeout`.
pub async fn renew_all(
    scoped: &Scoped<'_>,
    ids: &BTreeSet<i64>,
    delay: Duration,
    timeout: Option<Duration>,
) -> Result<Renewed, Failure> {
    scoped.principal().may_somewhere(Permission::Write)?;
    let guarded = guarded_leases(scoped, ids);
    let check = check_renewals(scoped, &guarded).await?;
    let refused = BTreeSet::from_iter(check.refused.into_iter().map(etcd_lease_id));
    let undecided = BTreeSet::from_iter(check.undecided.into_iter().map(etcd_lease_id));
    let ids = &(&(ids - &refused) - &undecided);

    let permit = || scoped.admissions().permit(scoped.principal().tenant(), timeout);
    let mut responses = if ids.len() > SHARED_LEASES {
        let _permit = permit().await?;
        renew_open(scoped, ids, None).await?
    } else {
        renew_open(scoped, ids, Some(delay)).await?
    };

    let rest: BTreeSet<i64> =
        ids.iter().copied().filter(|id| !responses.contains_key(id)).collect();
    if !rest.is_empty() {
        let _permit = permit().await?;
        responses.extend(Box::pin(renew_alone(scoped, &rest)).await.map_err(failed)?);
    }

    let has_ended =
        |id: &LeaseId| responses.get(&etcd_lease_id(*id)).is_some_and(|lease| lease.ttl.is_none());
    forget_holder(scoped, &Vec::from_iter(guarded.into_iter().filter(has_ended)));
    Ok(Renewed { responses, refused, undecided })
}

/// Requires that the caller may renew all these leases, however long the check takes.
pub async fn authorize_renewals(scoped: &Scoped<'_>, ids: &BTreeSet<i64>) -> Result<(), Failure> {
    if refused_renewals(scoped, &guarded_leases(scoped, ids)).await?.is_empty() {
        Ok(())
    } else {
        Err(keys_refused(Permission::Write))
    }
}

/// Returns the stored leases whose keys decide whether the caller may renew `ids`.
fn guarded_leases(scoped: &Scoped<'_>, ids: &BTreeSet<i64>) -> Vec<LeaseId> {
    if ids.is_empty() || may_use_all_leases(scoped) {
        return Vec::new();
    }

    // An id may name the caller's own lease, or one without an owner.
    let mut stored = Vec::from_iter(ids.iter().map(|id| stored_lease_id(None, *id)));
    if let Some(owner) = scoped.principal().etcd_lease_owner() {
        stored.extend(ids.iter().map(|id| stored_lease_id(Some(owner), *id)));
    }
    stored
}

/// Renews the caller's open leases, in a commit that is shared with other callers if there is a
/// `delay`. Those without a response need [`renew_alone`].
async fn renew_open(
    scoped: &Scoped<'_>,
    ids: &BTreeSet<i64>,
    delay: Option<Duration>,
) -> Result<BTreeMap<i64, RenewedLease>, Failure> {
    // Imported leases have no owner.
    let owners = [scoped.principal().etcd_lease_owner(), None];
    let owners = if owners[0].is_some() { &owners[..] } else { &owners[1..] };

    let mut responses = BTreeMap::new();
    for owner in owners {
        let rest: Vec<i64> = ids.iter().copied().filter(|id| !responses.contains_key(id)).collect();
        if rest.is_empty() {
            break;
        }
        let stored = rest.iter().map(|id| stored_lease_id(*owner, *id)).collect();
        // After a conflict it is unknown whether the caller has such a lease, so no other owner's
        // may be renewed.
        let Some(renewals) = scoped.renewals().renew(stored, delay, true).await? else { break };
        for (id, renewal) in rest.into_iter().zip(renewals) {
            let Some(Renewal { ttl, version, revision }) = renewal else { continue };
            let revision = revision.unwrap_or_else(|| scoped.estimated_revision(version));
            responses.insert(id, RenewedLease { ttl: Some(ttl), revision });
        }
    }
    Ok(responses)
}

/// Renews leases in one transaction. A lease whose keys are being removed gets no response, because
/// the others could expire while waiting for it.
async fn renew_alone(
    scoped: &Scoped<'_>,
    ids: &BTreeSet<i64>,
) -> Result<BTreeMap<i64, RenewedLease>, ClientError> {
    let (database, within) = (scoped.database(), scoped.deadline());
    let own: BTreeSet<LeaseId> =
        ids.iter().map(|id| stored_lease_id(scoped.principal().etcd_lease_owner(), *id)).collect();

    let first_version = OnceLock::new();
    let renewed = database.run(within, async |transaction: Transaction| {
        let version = transaction.read_version().await?;
        let since: Version = *first_version.get_or_init(|| version);
        let revision = database.last_change(version, within).await?;
        let open = transaction.renew_open_leases(&own).await?;
        let mut ttls =
            Vec::from_iter(open.iter().map(|(id, ttl)| (etcd_lease_id(*id), Some(*ttl))));

        let rest = own.iter().filter(|id| !open.contains_key(id));
        let rest: Vec<i64> = rest.copied().map(etcd_lease_id).collect();
        let renewals = rest.iter().map(|id| renew(scoped, &transaction, *id, since));
        for (id, result) in rest.iter().zip(futures::future::join_all(renewals).await) {
            // Before the commit, a conflict can only mean that the lease's keys are being removed.
            if !matches!(result, Err(ClientError::Conflict)) {
                ttls.push((*id, result?));
            }
        }
        Ok::<_, ClientError>((revision, ttls))
    });

    let (revision, ttls) = renewed.await?;
    Ok(ttls.into_iter().map(|(id, ttl)| (id, RenewedLease { ttl, revision })).collect())
}

/// Renews a lease of any owner. `since` is the read version of the request's first attempt.
async fn renew(
    scoped: &Scoped<'_>,
    transaction: &Transaction,
    id: i64,
    since: Version,
) -> Result<Option<Ttl>, ClientError> {
    if let Some(ttl) =
        transaction.renew_lease(stored_lease_id(scoped.principal().etcd_lease_owner(), id)).await?
    {
        return Ok(Some(ttl));
    }
    let Some(stored) = find_foreign_lease(scoped, transaction, id).await? else { return Ok(None) };

    // An earlier attempt may have lost against another holder's renewal.
    let (ids, latest) = ([stored], transaction.read_version().await?);
    let renewed =
        renewed_between(scoped.database(), &ids, since, latest, scoped.deadline()).await?;
    match renewed.get(&stored) {
        Some(lease) => Ok(Some(lease.ttl)),
        None => transaction.renew_lease(stored).await,
    }
}

/// The state of a lease.
pub struct LeaseReport {
    /// The revision at which the lease was read.
    pub revision: Version,
    /// The lease's TTL and the time that it has left, or `None` if it has ended.
    pub times: Option<(Ttl, Duration)>,
    /// The lease's keys, if they were requested.
    pub keys: Vec<Key>,
}

/// Reads a lease. Only the keys that the caller may read are listed, and etcd's users must be able
/// to read all of them.
pub async fn report(
    scoped: &Scoped<'_>,
    id: i64,
    with_keys: bool,
) -> Result<(LeaseReport, Reservation), Failure> {
    scoped.principal().may_somewhere(Permission::Read)?;
    let (database, within) = (scoped.database(), scoped.deadline());
    let read = database.run(within, async |transaction: Transaction| {
        let version = transaction.read_version().await?;
        let mut memory = scoped.reserve(0).await?;
        let revision = database.last_change(version, within).await?;
        let mut report = LeaseReport { revision, times: None, keys: Vec::new() };
        let Some((stored, lease)) = find_lease(scoped, &transaction, id).await? else {
            return Ok((report, memory));
        };

        let renewed = database.last_renewal(stored, lease, version, within).await?;
        report.times = Some((lease.ttl, database.lease_remaining(renewed, version, within).await?));

        let mut rest = with_keys.then(KeyRange::user_keys);
        let mut bytes = 0;
        while let Some(range) = rest {
            let (mut keys, more) = transaction.keys_of_lease_in(stored, &range).await?;
            rest = keys
                .last()
                .filter(|_| more)
                .map(|last| KeyRange { from: last.successor(), ..range });
            if scoped.principal().shares_leases() {
                keys.iter().try_for_each(|key| scoped.authorize_read(&KeyRange::single(key)))?;
            }
            keys.retain(|key| scoped.authorize_read(&KeyRange::single(key)).is_ok());

            bytes += keys.iter().map(|key| key.0.len() + size_of::<Key>()).sum::<usize>();
            memory.grow_to(bytes).await?;
            report.keys.extend(keys);
        }
        Ok::<_, BodyError>((report, memory))
    });
    Ok(read.await?)
}

/// Lists the caller's leases, or all if its grants are not restricted, with the current revision.
/// etcd's users share their leases, and get the list only if they may read the keys of all of them.
pub async fn list(scoped: &Scoped<'_>) -> Result<(Vec<i64>, Version, Reservation), Failure> {
    scoped.principal().may_somewhere(Permission::Read)?;
    let LatestChange { version, last_change } = scoped.latest_change().await?;
    let mut memory = scoped.reserve(0).await?;
    let mut firsts = vec![stored_lease_id(scoped.principal().etcd_lease_owner(), 0)];
    if may_use_all_leases(scoped) {
        firsts.extend(foreign_lease_ids(scoped, 0));
    }

    let mut leases = Vec::new();
    for LeaseId(mut from) in firsts {
        let last = LeaseId(from | u128::from(u64::MAX));
        while from <= last.0 {
            let ids = scoped.database().lease_ids(LeaseId(from)..=last, version, scoped.deadline());
            let ids = ids.await.map_err(failed)?;
            from = ids.last().unwrap_or(&last).0 + 1;
            if scoped.principal().shares_leases() {
                Box::pin(authorize_lease_keys(scoped, Permission::Read, &ids)).await?;
            }
            memory.grow_to((leases.len() + ids.len()) * size_of::<LeaseId>()).await?;
            leases.extend(ids.into_iter().map(etcd_lease_id));
        }
    }
    Ok((leases, last_change, memory))
}

/// Returns the stored id of the lease that `id` names for the caller, who therefore may know of it.
/// The transaction conflicts with the lease's end.
pub async fn resolve(
    scoped: &Scoped<'_>,
    transaction: &transaction::Transaction<'_>,
    id: i64,
) -> Result<Option<LeaseId>, ClientError> {
    Ok(find_lease(scoped, &transaction.unchecked, id).await?.map(|(stored, _)| stored))
}

async fn find_lease(
    scoped: &Scoped<'_>,
    transaction: &Transaction,
    id: i64,
) -> Result<Option<(LeaseId, Lease)>, ClientError> {
    let own = stored_lease_id(scoped.principal().etcd_lease_owner(), id);
    if let Some(lease) = transaction.lease(own).await? {
        return Ok(Some((own, lease)));
    }
    let Some(stored) = find_foreign_lease(scoped, transaction, id).await? else { return Ok(None) };
    Ok(transaction.lease(stored).await?.map(|lease| (stored, lease)))
}

async fn find_foreign_lease(
    scoped: &Scoped<'_>,
    transaction: &Transaction,
    id: i64,
) -> Result<Option<LeaseId>, ClientError> {
    transaction.first_lease(&foreign_lease_ids(scoped, id), Isolation::Snapshot).await
}

/// Returns true if any owner has a lease with this id. The transaction conflicts with every other grant of it.
/// It is retried while such a lease's keys are being removed, because a new lease would save them from removal.
async fn is_lease_id_taken(
    scoped: &Scoped<'_>,
    transaction: &Transaction,
    id: i64,
) -> Result<bool, ClientError> {
    let mut ids = other_owners_ids(scoped, id, true);
    ids.push(stored_lease_id(scoped.principal().etcd_lease_owner(), id));
    Ok(transaction.first_lease(&ids, Isolation::Serializable).await?.is_some())
}

/// Returns the stored ids, other than the caller's own, that `id` may name for the caller.
fn foreign_lease_ids(scoped: &Scoped<'_>, id: i64) -> Vec<LeaseId> {
    other_owners_ids(scoped, id, may_use_all_leases(scoped))
}

/// Returns the stored id of an unowned lease, and with `of_users` those of all owners, except the caller's own.
fn other_owners_ids(scoped: &Scoped<'_>, id: i64, of_users: bool) -> Vec<LeaseId> {
    let (mut owners, topology) = (vec![None], scoped.database().topology());
    if of_users {
        let users =
            topology.iter().flat_map(|now| Owner::of_users(&now.live.recorded.config.users));
        owners.extend(users.chain([Owner::ADMINISTRATOR]).map(Some));
    }
    owners.retain(|owner| *owner != scoped.principal().etcd_lease_owner());
    owners.into_iter().map(|owner| stored_lease_id(owner, id)).collect()
}

/// A caller that may use the administrator's leases may use everybody's.
fn may_use_all_leases(scoped: &Scoped<'_>) -> bool {
    scoped
        .principal()
        .may_use_lease(stored_lease_id(Some(Owner::ADMINISTRATOR), 0), std::iter::empty())
        .is_ok()
}
