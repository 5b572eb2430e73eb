//! Gives restored keys the time that their leases had left.
//!
//! Keys come in key order and leases in the order of their ids, and either can outgrow memory. So the time left of each
//! lease is staged in a row of its own, and looked up for each batch of keys.

use std::collections::{BTreeMap, BTreeSet};

use plinth_client::{Lease, LeaseId, RawCommit, RenewalBatch, StoredClock, Ttl};
use plinth_types::{Key, Mutation, Version, Versionstamp};

use super::Restoring;
use super::leases::running;
use super::source::Source;
use super::stage::{self, Section};
use crate::Error;
use crate::jobs::claim::Claim;
use crate::jobs::env::{Env, WITHIN};

fn index_key(job: &Restoring, id: LeaseId) -> Key {
    stage::key(job, &[b"ttl/", &id.0.to_be_bytes()])
}

/// Stages the time left of every lease in the backup.
pub(super) async fn index(
    source: &mut Source<'_>,
    claim: &Claim<'_, Restoring>,
) -> Result<(), Error> {
    let job = claim.job().await;
    let (mut clock, mut rows) =
        (source.section(&job, Section::Clock, Key::default()).await?, vec![]);
    while let Some(row) = clock.next().await? {
        rows.push(row);
    }
    let (clock, mut mutations) = (StoredClock::from_rows(&rows), Vec::new());

    // Batches cover at most the last ten minutes, and a gateway holds the same index to expire leases.
    let mut renewed = BTreeMap::<LeaseId, Versionstamp>::new();
    let mut batches = source.section(&job, Section::Renewals, Key::default()).await?;
    while let Some((key, list)) = batches.next().await? {
        let Some(RenewalBatch(batch)) = RenewalBatch::from_key(&key) else { continue };
        for id in RenewalBatch::ids(&list) {
            let last = renewed.entry(id).or_default();
            *last = batch.renewed.max(*last);
        }
    }

    let from = job.cursor.clone().unwrap_or_default();
    let mut records = source.section(&job, Section::Leases, from).await?;
    while let Some((key, record)) = records.next().await? {
        let Some(id) = Lease::id_in(key.as_bytes()) else { continue };
        let record = match (Lease::from_value(&record), renewed.get(&id)) {
            (Some(lease), Some(&renewed)) if renewed > lease.renewed => {
                Lease { renewed, ..lease }.to_value()
            }
            _ => record,
        };
        let value = clock.time_left(&record).seconds().to_be_bytes().to_vec().into();
        mutations.push(Mutation::Set { key: index_key(&job, id), value });
        if mutations.len() >= source.env.limits.scan_rows {
            claim.commit(std::mem::take(&mut mutations), |it| it.job.cursor = Some(key)).await?;
        }
    }
    claim.commit(mutations, |_| {}).await.map(drop)
}

/// Returns the id of the lease that replaces one of the backup. The original may still exist, so the id must differ. Its
/// first bytes stay, because they name the owner.
pub(super) fn successor(job: &Restoring, original: LeaseId) -> LeaseId {
    let random = u64::from_str_radix(&job.restore.id, 16).unwrap_or(0);
    LeaseId(original.0 ^ u128::from(random | 1))
}

/// Makes `commit` grant the successors of `originals`, unless an earlier batch has.
pub(super) async fn grant(
    env: &Env,
    job: &Restoring,
    originals: BTreeSet<LeaseId>,
    version: Version,
    commit: &mut RawCommit,
) -> Result<(), Error> {
    let running =
        running(env, originals.iter().map(|id| successor(job, *id)).collect(), version, commit)
            .await?;
    let missing = originals.into_iter().filter(|id| !running.contains(&successor(job, *id)));
    let (missing, keys): (Vec<_>, Vec<_>) = missing.map(|id| (id, index_key(job, id))).unzip();
    let times = env.database.get_many_raw(&keys, version, WITHIN).await?;
    for (id, left) in missing.into_iter().zip(times) {
        // A lease without a record had ended, and its keys were being removed.
        let left = left.and_then(|it| Ttl::new(u64::from_be_bytes(*it.as_bytes().first_chunk()?)));
        commit.grant_lease(successor(job, id), left.unwrap_or(Ttl::SHORTEST));
    }
    Ok(())
}
