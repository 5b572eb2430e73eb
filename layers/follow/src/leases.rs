//! Copies etcd's leases. Grants change no revision, so the job polls the list.
//!
//! Each lease is stored with its full TTL. The lease clock stands still until the switch, so none
//! expires here, and renewals need no copying: every TTL restarts, as after an election in etcd.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use plinth_api::import::BATCH_LIMIT;
use plinth_backup::Error;
use plinth_backup::jobs::WITHIN;
use plinth_client::{Lease, RawCommit, Ttl};
use plinth_data::lease_ids::{etcd_lease_id, stored_lease_id};
use plinth_etcd::{
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use plinth_types::Key;
use tokio::time::Instant;

use crate::client::unusable;
use crate::holder::Holder;

/// The requests for TTLs that are in flight at a time.
const CONCURRENT_CALLS: usize = 16;

/// The TTLs of the leases that the cluster has, by etcd's ids.
pub(crate) struct Leases(BTreeMap<i64, Ttl>);

impl Leases {
    pub(crate) async fn read(holder: &Holder<'_>) -> Result<Leases, Error> {
        let database = &holder.env.database;
        let [records, _] = Lease::rows_of(&stored_lease_id(None, 0).0.to_be_bytes()[..8]);
        let (mut rest, mut leases) = (Some(records), BTreeMap::new());
        while let Some(range) = rest {
            let version = database.read_version(WITHIN).await?;
            let page = database.scan(&range, version, BATCH_LIMIT, WITHIN).await?;
            for row in &page.rows {
                let id = Lease::id_in(row.key.as_bytes()).map(etcd_lease_id);
                leases.extend(id.zip(Lease::full_ttl(&row.value)));
            }
            rest = page.rest;
        }
        Ok(Leases(leases))
    }

    /// Makes the cluster's leases those of etcd, and returns etcd's revision before they were listed.
    /// With `rechecks`, it also asks for the TTLs that it knows, since a client may reuse an id, and
    /// thereby measures when each lease was renewed.
    pub(crate) async fn copy(&mut self, holder: &Holder<'_>, rechecks: bool) -> Result<i64, Error> {
        // A member lists the leases that it has applied, so it must first serve a linearizable read.
        let etcd = holder.etcd;
        let connection = etcd.shared().await.map_err(unusable)?;
        let header = etcd.probe(&connection).await.map_err(unusable)?;
        let (method, request) = ("/etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest {});
        let listed: LeaseLeasesResponse =
            etcd.call_on(&connection, method, &request).await.map_err(unusable)?;

        let ids: BTreeSet<i64> = listed.leases.iter().map(|lease| lease.id).collect();
        holder.renewers.lock().list(&ids, header.raft_term, Instant::now());
        let ended = self.0.keys().filter(|id| !ids.contains(*id));
        let mut changes: Vec<(i64, Option<Ttl>)> = ended.map(|id| (*id, None)).collect();
        let asked: Vec<i64> =
            ids.into_iter().filter(|id| rechecks || !self.0.contains_key(id)).collect();

        let mut obstacle = None;
        for ids in asked.chunks(CONCURRENT_CALLS) {
            let mut calls = Vec::new();
            for id in ids {
                calls.push(granted_seconds(holder, *id));
            }
            for (id, seconds) in ids.iter().zip(try_join_all(calls).await?) {
                if seconds > Ttl::LONGEST {
                    let limit = Ttl::LONGEST;
                    obstacle = Some(format!(
                        "lease {id:016x} has a TTL of {seconds} s, but the limit is {limit}"
                    ));
                }
                if Ttl::new(seconds) != self.0.get(id).copied() {
                    changes.push((*id, Ttl::new(seconds)));
                }
            }
        }

        for changes in changes.chunks(BATCH_LIMIT) {
            self.store(holder, changes).await?;
        }
        holder.claim.edit(|job| job.lease_obstacle = obstacle).await;
        Ok(header.revision)
    }

    /// Replaces or removes leases. Their keys leave with etcd's own events.
    async fn store(
        &mut self,
        holder: &Holder<'_>,
        changes: &[(i64, Option<Ttl>)],
    ) -> Result<(), Error> {
        let database = &holder.env.database;
        let keys: Vec<Key> =
            changes.iter().map(|(id, _)| Lease::record_key(stored_lease_id(None, *id))).collect();
        let version = database.read_version(WITHIN).await?;
        let records = database.get_many_raw(&keys, version, WITHIN).await?;

        let mut commit = RawCommit::default();
        for (&(id, ttl), record) in changes.iter().zip(records) {
            let stored_id = stored_lease_id(None, id);
            if let Some(lease) = record.as_ref().and_then(Lease::from_value) {
                commit.forget_lease(stored_id, lease);
            }
            self.0.remove(&id);
            if let Some(ttl) = ttl {
                commit.grant_lease(stored_id, ttl);
                self.0.insert(id, ttl);
            }
        }
        holder.commit(commit, |_| {}).await
    }
}

/// Returns a lease's TTL, or 0 if it has ended.
async fn granted_seconds(holder: &Holder<'_>, id: i64) -> Result<u64, Error> {
    let asked = Instant::now();
    let response = time_to_live(holder, id, false).await?;
    holder.renewers.lock().measure(id, response.granted_ttl, response.ttl, asked);
    Ok(response.granted_ttl.max(0).unsigned_abs())
}

/// Returns a lease's times in etcd, and with `keys` also its keys.
pub(crate) async fn time_to_live(
    holder: &Holder<'_>,
    id: i64,
    keys: bool,
) -> Result<LeaseTimeToLiveResponse, Error> {
    let request = LeaseTimeToLiveRequest { id, keys };
    holder.etcd.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await.map_err(unusable)
}
