//! Finds the leases to which a restore, or its reversal, may still attach keys.

use std::collections::BTreeSet;

use plinth_client::{Lease, LeaseId, RawCommit};
use plinth_types::{Key, KeyRange, Version};

use crate::Error;
use crate::jobs::env::{Env, WITHIN};

/// Returns those of `leases` that have not ended, and makes `commit` conflict with their end.
pub(super) async fn running(
    env: &Env,
    leases: BTreeSet<LeaseId>,
    version: Version,
    commit: &mut RawCommit,
) -> Result<BTreeSet<LeaseId>, Error> {
    let keys: Vec<Key> = leases.iter().copied().map(Lease::record_key).collect();
    let records = env.database.get_many_raw(&keys, version, WITHIN).await?;
    commit.reads.extend(keys.iter().map(KeyRange::single));
    Ok(leases.into_iter().zip(records).filter_map(|(id, record)| record.map(|_| id)).collect())
}
