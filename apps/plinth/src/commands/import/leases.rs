//! Grants one lease for each label in the file.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use plinth_api::leases::{LeaseAnswer, LeaseId, LeaseRequest, Ttl};
use plinth_dump::Record;
use serde_json::json;
use tokio::time::Instant;

use crate::connection::request::{GatewayPool, Refused, Sent};
use crate::shared::transaction::new_name;

/// The cache is emptied at this size.
const CACHED_LEASES: usize = 100_000;

/// Identifies a lease within a file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LeaseName {
    label: String,
    ttl: Ttl,
}

impl LeaseName {
    pub(super) fn of(record: &Record) -> Option<LeaseName> {
        Some(LeaseName { ttl: record.ttl?, label: record.lease.clone()? })
    }
}

#[derive(Clone, Copy)]
struct Grant {
    id: LeaseId,
    received: Instant,
}

/// The leases of one import.
///
/// A grant's idempotency key is derived from the label, so the cluster returns the same lease to threads that race and
/// after the cache has forgotten it. If a lease expires before its last key is imported, the remaining keys share a
/// replacement, whose idempotency key is derived from the expired id.
pub(super) struct SharedLeases<'a> {
    pool: &'a GatewayPool<'a>,
    import_id: String,
    cache: Mutex<BTreeMap<LeaseName, Grant>>,
}

impl<'a> SharedLeases<'a> {
    pub(super) fn new(pool: &'a GatewayPool<'a>) -> SharedLeases<'a> {
        SharedLeases { pool, import_id: new_name(), cache: Mutex::default() }
    }

    /// Returns true if [`SharedLeases::id`] needs no request at present.
    pub(super) fn is_live(&self, name: &LeaseName) -> bool {
        self.cache.lock().get(name).is_some_and(|grant| grant.is_live(name.ttl))
    }

    /// Returns the lease for a label, granting it if necessary.
    pub(super) fn id(&self, name: &LeaseName) -> Result<LeaseId, Refused> {
        let cached = self.cache.lock().get(name).copied();
        match cached {
            Some(grant) if grant.is_live(name.ttl) => Ok(grant.id),
            expired => self.grant(name, expired.map(|grant| grant.id)),
        }
    }

    /// Grants a label's first lease, or the replacement for an expired one.
    pub(super) fn grant(
        &self,
        name: &LeaseName,
        expired: Option<LeaseId>,
    ) -> Result<LeaseId, Refused> {
        let LeaseName { label, ttl } = name;
        let label = utf8_percent_encode(label, NON_ALPHANUMERIC);
        let key = match expired {
            Some(id) => format!("{}-after-{id}", self.import_id),
            None => format!("{}-{ttl}-{label}", self.import_id),
        };
        let body = json!(LeaseRequest { ttl: *ttl });
        let response = self.pool.send("/v1/leases", &Sent::Keyed { key: &key, body: &body })?;
        let id = response.read::<LeaseAnswer>()?.lease;
        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_LEASES {
            cache.clear();
        }
        cache.insert(name.clone(), Grant { id, received: Instant::now() });
        Ok(id)
    }
}

impl Grant {
    fn is_live(&self, ttl: Ttl) -> bool {
        self.received.elapsed().as_secs() < ttl.seconds()
    }
}
