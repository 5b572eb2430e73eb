//! The ownership and revocation of leases.
//!
//! Only its owner and administrators may use a lease. A lease without an owner is available to anyone who knows its
//! id. In both cases the caller's grants decide which of its keys are listed. As in etcd, only a caller who may write all
//! keys of a lease can renew or revoke it, since both decide how long those keys exist.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use plinth_access::errors::failed;
use plinth_access::owner::Owner;
use plinth_api::ErrorCode;
use plinth_api::leases::LeaseId;
use plinth_client::{ClientError, Transaction};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::KeyRange;
use tokio::time::timeout;

use super::engine::Scoped;
use super::lease_holders::Holder;
use super::lease_ids::stored_lease_id;

/// The gaps between a caller's grants that are searched for a lease's keys at a time.
const CONCURRENT_READS: usize = 16;
/// The leases whose keys are checked at a time.
const CONCURRENT_LEASES: usize = 128;
/// How long [`check_renewals`] waits for the keys of the leases.
const HOLDER_CHECK_LIMIT: Duration = Duration::from_millis(200);

/// The result of a check of renewals that does not wait for a busy storage. A lease in neither field may be renewed.
#[derive(Default)]
pub(super) struct RenewalCheck {
    /// The leases with a key that the caller may not write.
    pub(super) refused: BTreeSet<LeaseId>,
    /// The leases that need [`refused_renewals`].
    pub(super) undecided: Vec<LeaseId>,
}

/// Returns the error for a lease that does not exist.
pub fn ended(id: LeaseId) -> Failure {
    let detail = format!("there is no lease {id}: it has expired or been revoked");
    Failure::new(ErrorCode::NotFound, detail).with("lease", id)
}

/// Draws a random lease id that belongs to the caller.
pub fn new_lease(scoped: &Scoped<'_>) -> LeaseId {
    claim(scoped, LeaseId(scoped.context().runtime().random_u128()))
}

/// Turns an id into one that the caller owns. It stays unchanged if the caller is no owner.
pub fn claim(scoped: &Scoped<'_>, id: LeaseId) -> LeaseId {
    scoped.principal().owner().map_or(id, |owner| owner.claim(id))
}

/// Fails unless the caller has the permission on some key, and may use this lease.
pub fn authorize_lease(
    scoped: &Scoped<'_>,
    permission: Permission,
    id: LeaseId,
) -> Result<(), Failure> {
    scoped.principal().may_somewhere(permission)?;
    // This saves hashing the name of every user for each write of etcd's users.
    if id == stored_lease_id(None, id.0 as i64) {
        return Ok(());
    }

    // A user is authenticated only once the topology is known.
    let topology = scoped.database().topology();
    let users = topology.iter().flat_map(|now| Owner::of_users(&now.live.recorded.config.users));
    scoped.principal().may_use_lease(id, users)
}

/// Ends a lease and removes its keys, provided that the caller may write all of them.
pub async fn revoke_lease(scoped: &Scoped<'_>, id: LeaseId) -> Result<(), Failure> {
    authorize_lease(scoped, Permission::Write, id)?;
    authorize_lease_keys(scoped, Permission::Write, &[id]).await?;

    let (database, within) = (scoped.database(), scoped.deadline());
    if database.revoke_lease(id, within).await.map_err(failed)? { Ok(()) } else { Err(ended(id)) }
}

/// Requires that the caller may attach keys to these leases. Its key could otherwise keep another
/// holder from renewing or revoking one. The caller's own lease has no other holder, which saves the
/// read. Each lease is checked once for a request.
pub async fn authorize_attachments(scoped: &Scoped<'_>, ids: &[LeaseId]) -> Result<(), Failure> {
    let principal = scoped.principal();
    if principal.is_unrestricted() {
        return Ok(());
    }

    let mut foreign = Vec::new();
    for &id in BTreeSet::from_iter(ids) {
        if !scoped.earlier.lock().attachable.contains(&id) {
            authorize_lease(scoped, Permission::Write, id)?;
            if !principal.owns_lease(id) {
                foreign.push(id);
            }
        }
    }
    if !foreign.is_empty() {
        Box::pin(authorize_lease_keys(scoped, Permission::Write, &foreign)).await?;
    }
    scoped.earlier.lock().attachable.extend(ids);
    Ok(())
}

/// Decides which of the leases the caller may renew.
///
/// A busy storage must not let leases expire. If their keys cannot be read in time, the caller may therefore renew the
/// leases that it owns or was last allowed to renew.
pub(super) async fn check_renewals(
    scoped: &Scoped<'_>,
    ids: &[LeaseId],
) -> Result<RenewalCheck, Failure> {
    let Some(holder) = Holder::of(scoped.principal()) else { return Ok(RenewalCheck::default()) };
    let search = Box::pin(refused_renewals(scoped, ids));
    if let Ok(refused) = timeout(HOLDER_CHECK_LIMIT, search).await {
        return Ok(RenewalCheck { refused: refused?, undecided: Vec::new() });
    }

    let mut undecided = ids.to_vec();
    undecided.retain(|id| {
        !scoped.principal().owns_lease(*id) && !scoped.holders().contains(&holder, *id)
    });
    Ok(RenewalCheck { refused: BTreeSet::new(), undecided })
}

/// Returns those of the leases that the caller may not renew, however long that takes, and remembers the others.
pub(super) async fn refused_renewals(
    scoped: &Scoped<'_>,
    ids: &[LeaseId],
) -> Result<BTreeSet<LeaseId>, Failure> {
    let Some(holder) = Holder::of(scoped.principal()) else { return Ok(BTreeSet::new()) };

    let mut refused = BTreeSet::new();
    for ids in ids.chunks(CONCURRENT_LEASES) {
        let foreign = leases_with_keys_in(scoped, ids, &holder.gaps).await?;
        let allowed = Vec::from_iter(ids.iter().copied().filter(|id| !foreign.contains(id)));
        scoped.holders().insert(&holder, &allowed);
        scoped.holders().remove(&holder, &foreign);
        refused.extend(foreign);
    }
    Ok(refused)
}

/// Notes that the caller has just been granted these leases, which have no keys yet.
pub(super) fn remember_holder(scoped: &Scoped<'_>, ids: &[LeaseId]) {
    if let Some(holder) = Holder::of(scoped.principal()) {
        scoped.holders().insert(&holder, ids);
    }
}

/// Notes that these leases do not exist. The check of a missing lease must not count for a later one with its id.
pub(super) fn forget_holder(scoped: &Scoped<'_>, ids: &[LeaseId]) {
    if let Some(holder) = Holder::of(scoped.principal()) {
        scoped.holders().remove(&holder, ids);
    }
}

/// Requires a permission for every key of these leases.
pub(super) async fn authorize_lease_keys(
    scoped: &Scoped<'_>,
    permission: Permission,
    ids: &[LeaseId],
) -> Result<(), Failure> {
    let gaps = scoped.principal().ungranted(permission);
    if gaps.is_empty() {
        return Ok(());
    }

    for ids in ids.chunks(CONCURRENT_LEASES) {
        if !leases_with_keys_in(scoped, ids, &gaps).await?.is_empty() {
            return Err(keys_refused(permission));
        }
    }
    Ok(())
}

/// Names no lease, because a caller who may not list a lease must not learn its id.
pub fn keys_refused(permission: Permission) -> Failure {
    let detail = format!("a lease has keys outside your {} grants", permission.as_str());
    Failure::new(ErrorCode::Forbidden, detail)
}

/// Returns those of the leases that have a key in any of the ranges.
async fn leases_with_keys_in(
    scoped: &Scoped<'_>,
    ids: &[LeaseId],
    ranges: &[KeyRange],
) -> Result<Vec<LeaseId>, Failure> {
    let searched = scoped.database().run(scoped.deadline(), async |transaction: Transaction| {
        let mut searches = Vec::new();
        for id in ids {
            searches.push(has_key_in(&transaction, *id, ranges));
        }
        try_join_all(searches).await
    });

    let results = ids.iter().zip(searched.await.map_err(failed)?);
    Ok(results.filter(|(_, has_key)| *has_key).map(|(id, _)| *id).collect())
}

async fn has_key_in(
    transaction: &Transaction,
    id: LeaseId,
    ranges: &[KeyRange],
) -> Result<bool, ClientError> {
    // Most leases have few keys, so listing them is cheaper than searching many ranges.
    if ranges.len() > CONCURRENT_READS {
        let (keys, more) = transaction.keys_of_lease_in(id, &KeyRange::user_keys()).await?;
        if !more {
            let is_inside = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
            return Ok(keys.iter().any(|key| is_inside(key.as_bytes())));
        }
    }

    // A search that finds nothing reads only the lease's own shard, so it does not depend on the shards of its keys.
    for ranges in ranges.chunks(CONCURRENT_READS) {
        let mut reads = Vec::new();
        for range in ranges {
            reads.push(transaction.keys_of_lease_in(id, range));
        }
        if try_join_all(reads).await?.iter().any(|(keys, _)| !keys.is_empty()) {
            return Ok(true);
        }
    }
    Ok(false)
}
