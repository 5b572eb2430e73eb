//! The ownership and revocation of leases.
//!
//! Only its owner and administrators may use a lease. A lease without an owner is available to anyone who knows its
//! id. In both cases the caller's grants decide which of its keys are listed. As in etcd, only a caller who may write all
//! keys of a lease can renew or revoke it, since both decide how long those keys exist.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::future::try_join_all;
use plinth_api::ErrorCode;
use plinth_api::leases::LeaseId;
use plinth_client::{ClientError, Transaction};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{KeyRange, UserName};
use tokio::time::timeout;

use super::engine::Scoped;
use crate::access::Owner;
use crate::errors::failed;

/// The gaps between a caller's grants that are searched for a lease's keys at a time.
const CONCURRENT_READS: usize = 16;
/// The leases whose keys are checked at a time.
const CONCURRENT_LEASES: usize = 128;
/// How long the renewal of a lease's known holder waits for the check of the lease's keys.
const HOLDER_CHECK_LIMIT: Duration = Duration::from_millis(200);
/// The number at which [`KnownHolders`] begins again, since the gateway does not learn of most leases' ends.
const REMEMBERED_HOLDERS: usize = 262_144;

/// The users and leases whose last check at this gateway has allowed a renewal.
#[derive(Default)]
pub(super) struct KnownHolders(Mutex<BTreeSet<(LeaseId, UserName)>>);

impl KnownHolders {
    fn contains(&self, user: &UserName, id: LeaseId) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(&(id, user.clone()))
    }

    fn record(&self, user: &UserName, checked: &[LeaseId], refused: &BTreeSet<LeaseId>) {
        let mut holders = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if holders.len() >= REMEMBERED_HOLDERS {
            holders.clear();
        }

        for id in checked {
            if refused.contains(id) {
                holders.remove(&(*id, user.clone()));
            } else {
                holders.insert((*id, user.clone()));
            }
        }
    }
}

pub(crate) fn ended(id: LeaseId) -> Failure {
    let detail = format!("there is no lease {id}: it has expired or been revoked");
    Failure::new(ErrorCode::NotFound, detail)
}

/// Draws a random lease id that belongs to the caller.
pub(crate) fn new_lease(scoped: &Scoped<'_>) -> LeaseId {
    claim(scoped, LeaseId(scoped.context().runtime().random_u128()))
}

pub(crate) fn claim(scoped: &Scoped<'_>, id: LeaseId) -> LeaseId {
    scoped.principal().owner().map_or(id, |owner| owner.claim(id))
}

pub(crate) fn authorize_lease(
    scoped: &Scoped<'_>,
    permission: Permission,
    id: LeaseId,
) -> Result<(), Failure> {
    scoped.principal().may_somewhere(permission)?;
    // A user is authenticated only once the topology is known.
    let topology = scoped.database().topology();
    let users = topology.iter().flat_map(|now| Owner::of_users(&now.live.recorded.config.users));
    scoped.principal().may_use_lease(id, users)
}

/// Ends a lease and removes its keys, provided that the caller may write all of them.
pub(crate) async fn revoke_lease(scoped: &Scoped<'_>, id: LeaseId) -> Result<(), Failure> {
    authorize_lease(scoped, Permission::Write, id)?;
    authorize_lease_keys(scoped, Permission::Write, &[id]).await?;

    let (database, within) = (scoped.database(), scoped.deadline());
    if database.revoke_lease(id, within).await.map_err(failed)? { Ok(()) } else { Err(ended(id)) }
}

/// Requires that the caller may attach a key to a lease. Its key could otherwise keep another holder from renewing or
/// revoking that lease. The caller's own lease has no other holder, which saves the read.
pub(crate) async fn authorize_attachment(scoped: &Scoped<'_>, id: LeaseId) -> Result<(), Failure> {
    if scoped.principal().owns_lease(id) {
        return Ok(());
    }
    Box::pin(authorize_lease_keys(scoped, Permission::Write, &[id])).await
}

/// Returns those of the leases that the caller may not renew.
///
/// A busy storage must not let leases expire. If their keys cannot be read in time, the caller may therefore renew the
/// leases that it owns or was last allowed to renew.
pub(crate) async fn refused_renewals(
    scoped: &Scoped<'_>,
    ids: &[LeaseId],
) -> Result<BTreeSet<LeaseId>, Failure> {
    let principal = scoped.principal();
    let gaps = principal.ungranted(Permission::Write);
    let Some(user) = principal.identified_user().filter(|_| !gaps.is_empty()) else {
        return Ok(BTreeSet::new());
    };

    let mut search = Box::pin(async {
        let mut refused = BTreeSet::new();
        for ids in ids.chunks(CONCURRENT_LEASES) {
            refused.extend(leases_with_keys_in(scoped, ids, &gaps).await?);
        }
        Ok::<_, Failure>(refused)
    });
    let is_held =
        |id: &LeaseId| principal.owns_lease(*id) || scoped.holders().contains(&user.name, *id);
    let refused = match timeout(HOLDER_CHECK_LIMIT, &mut search).await {
        Ok(refused) => refused?,
        Err(_) if ids.iter().all(is_held) => return Ok(BTreeSet::new()),
        Err(_) => search.await?,
    };

    scoped.holders().record(&user.name, ids, &refused);
    Ok(refused)
}

/// Requires a permission for every key of these leases.
pub(crate) async fn authorize_lease_keys(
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
pub(crate) fn keys_refused(permission: Permission) -> Failure {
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
