//! Consecutive records that are committed in one transaction.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::ErrorCode;
use plinth_api::gateway::{Change, Checking, Setting, TransactionRequest};
use plinth_api::leases::LeaseId;
use plinth_dump::Record;
use serde_json::json;

use super::existing;
use super::leases::{LeaseName, SharedLeases};
use crate::connection::request::{GatewayPool, Refused, Sent};
use crate::output::progress::Totals;
use crate::shared::transaction::new_name;

const BATCH_KEYS: u64 = 1_000;
const BATCH_BYTES: u64 = 512 << 10;
/// Leases are granted one after another before the commit, and the first must not expire meanwhile.
const BATCH_GRANTS: usize = 16;
/// How often a batch is rebuilt because one of its leases has expired, or because one of its keys has appeared.
const RETRIES: u32 = 100;

#[derive(Default)]
pub(super) struct Batch {
    pub(super) records: Vec<Record>,
    pub(super) totals: Totals,
    /// The lines of the first and last record.
    pub(super) lines: (u64, u64),
    /// The position of the last record in the file.
    pub(super) end: u64,
    grants: BTreeSet<LeaseName>,
}

impl Batch {
    pub(super) fn push(
        &mut self,
        record: Record,
        position: u64,
        line: u64,
        leases: &SharedLeases<'_>,
    ) {
        self.lines = (if self.records.is_empty() { line } else { self.lines.0 }, line);
        self.end = position;
        self.grants.extend(LeaseName::of(&record).filter(|name| !leases.is_live(name)));
        self.totals.count(&record);
        self.records.push(record);
    }

    pub(super) fn is_full(&self) -> bool {
        self.totals.keys >= BATCH_KEYS
            || self.totals.bytes >= BATCH_BYTES
            || self.grants.len() >= BATCH_GRANTS
    }
}

/// Commits a batch's records. Without `overwrite`, it writes only keys that do not exist, and none if any has another value.
pub(super) fn commit(
    records: &[Record],
    pool: &GatewayPool<'_>,
    leases: &SharedLeases<'_>,
    overwrite: bool,
) -> Result<(), Refused> {
    if overwrite {
        return write(&Vec::from_iter(records), &[], pool, leases);
    }

    let (mut records, mut retries) = (existing::distinct(records)?, 0);
    while !records.is_empty() {
        let checks: Vec<Checking> = records.iter().copied().map(existing::absence).collect();
        match write(&records, &checks, pool, leases) {
            Err(error) if error.is(ErrorCode::CheckFailed) && retries < RETRIES => {
                records = existing::missing(&records, pool)?;
                retries += 1;
            }
            // The checks read the present values, which may be too large for one request.
            Err(error) if error.is(ErrorCode::LimitExceeded) => {
                let missing = existing::missing(&records, pool)?;
                if missing.len() == records.len() {
                    return Err(error);
                }
                records = missing;
            }
            Err(error) if error.is(ErrorCode::Forbidden) => {
                let message = format!(
                    "{error}\nhint: an import needs to read and write its keys; with --overwrite, it only writes them"
                );
                return Err(error.reworded(message));
            }
            result => return result,
        }
    }
    Ok(())
}

/// Commits records exactly once. The idempotency key also keeps a delayed attempt from overwriting a later batch.
fn write(
    records: &[&Record],
    checks: &[Checking],
    pool: &GatewayPool<'_>,
    leases: &SharedLeases<'_>,
) -> Result<(), Refused> {
    let names: BTreeSet<LeaseName> = records.iter().copied().filter_map(LeaseName::of).collect();
    let mut retries = 0;
    loop {
        let ids = names.iter().map(|name| Ok((name, leases.id(name)?)));
        let ids = ids.collect::<Result<BTreeMap<_, _>, Refused>>()?;
        let mutations = records.iter().map(|record| {
            let lease = LeaseName::of(record).and_then(|name| ids.get(&name).copied());
            let ttl = record.ttl.filter(|_| lease.is_none());
            Change::Set(Setting {
                key: record.key.clone(),
                value: record.value.clone(),
                ttl,
                lease,
                keep_lease: false,
            })
        });
        let body = json!(TransactionRequest {
            checks: checks.to_vec(),
            mutations: mutations.collect(),
            idempotency_id: Some(new_name()),
            ..TransactionRequest::default()
        });
        match pool.send("/v1/transactions", &Sent::Named(&body)) {
            // A lease has ended, so nothing was committed.
            Err(error) if error.is(ErrorCode::NotFound) && retries < RETRIES => {
                let ended = ended_lease(&error);
                let Some((name, id)) = ids.iter().find(|(_, id)| Some(**id) == ended) else {
                    return Err(error);
                };
                leases.grant(name, Some(*id))?;
                retries += 1;
            }
            result => return result.map(drop),
        }
    }
}

/// Returns the lease whose end has failed a commit.
fn ended_lease(error: &Refused) -> Option<LeaseId> {
    error.fact("lease")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use reqwest::StatusCode;

    use super::*;

    #[test]
    fn the_ended_lease_is_a_fact() {
        let id = LeaseId(7);
        let ended =
            |body| ended_lease(&Refused::of_response(StatusCode::NOT_FOUND, body, String::new()));

        assert_eq!(ended(json!({"facts": {"lease": id.to_string()}})), Some(id));
        assert_eq!(ended(json!({})), None);
    }
}
