//! The ownership and revocation of leases.
//!
//! Only its owner and administrators may use a lease. A lease without an owner is available to anyone who knows its
//! id. In both cases the caller's grants decide which of its keys are listed and whether they may be removed.

use futures::future::try_join_all;
use plinth_api::ErrorCode;
use plinth_api::leases::LeaseId;
use plinth_client::Transaction;
use plinth_service::Failure;
use plinth_system_config::Permission;

use super::engine::Scoped;
use crate::access::Owner;
use crate::errors::{BodyError, failed};

/// The gaps between a caller's grants that are searched for a lease's keys at a time.
const CONCURRENT_READS: usize = 16;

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
    authorize_lease_keys(scoped, id).await?;

    let (database, within) = (scoped.database(), scoped.deadline());
    if database.revoke_lease(id, within).await.map_err(failed)? { Ok(()) } else { Err(ended(id)) }
}

/// Requires a write grant for every key of a lease.
pub(crate) async fn authorize_lease_keys(scoped: &Scoped<'_>, id: LeaseId) -> Result<(), Failure> {
    let unwritable = scoped.principal().unwritable();
    if unwritable.is_empty() {
        return Ok(());
    }

    let checked = scoped.database().run(scoped.deadline(), async |transaction: Transaction| {
        for ranges in unwritable.chunks(CONCURRENT_READS) {
            let mut reads = Vec::new();
            for range in ranges {
                reads.push(transaction.keys_of_lease_in(id, range));
            }
            if try_join_all(reads).await?.iter().any(|(keys, _)| !keys.is_empty()) {
                let detail = format!("lease {id} has keys outside your write grants");
                return Err(BodyError::from(Failure::new(ErrorCode::Forbidden, detail)));
            }
        }
        Ok(())
    });
    Ok(checked.await?)
}
