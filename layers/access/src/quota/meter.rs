//! Reads the sizes of a user's rows.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use plinth_client::{ClientError, Database, Row, RowOptions};
use plinth_system_config::{Permission, Rights, SystemConfig};
use plinth_types::{Key, KeyRange, ServiceRef, UserName, Version};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::ledger::{Growth, Measurement, Stored, Tenure};
use crate::owner::Owner;

/// The time limit for each read of a measurement.
const WITHIN: Duration = Duration::from_secs(5);
/// A measurement continues at a new version after this time, because storages keep a version for only 5 s.
const VERSION_AGE: Duration = Duration::from_secs(1);
/// The pause between two commits that only advance the version. One commit adds at most half a second of versions.
const ADVANCE_EVERY: Duration = Duration::from_millis(100);
const PAGE_ROWS: usize = 4_000;
const PAGE_BYTES: usize = 1 << 20;
/// The pages that a gateway reads at a time, for all users together.
const CONCURRENT_PAGES: usize = 4;
/// The ranges that a gateway estimates at a time, for all reports together.
const CONCURRENT_ESTIMATES: usize = 16;
/// Idempotency records may take this multiple of a user's quota.
const RECORDS_PER_QUOTA: u64 = 100;
/// They may take more than this only if the quota itself is larger.
const MAX_RECORD_BYTES: u64 = 1_000_000_000;

/// A limit, and the rows that count towards it. Measurements and charges both follow these terms.
#[derive(PartialEq, Eq)]
pub(super) struct Terms {
    pub(super) limit: u64,
    keys: Vec<KeyRange>,
    leases: Vec<KeyRange>,
}

impl Terms {
    /// Returns the terms for a user's data and for its idempotency records, or `None` unless the
    /// user exists and has a quota.
    pub(super) fn of(config: &SystemConfig<ServiceRef>, name: &UserName) -> Option<[Terms; 2]> {
        let user = config.users.get(name)?;
        let owner = Owner::of(name, user);
        let limit = config.storage_quota(user)?;

        let data = Terms {
            limit,
            keys: Vec::from_iter(Rights::of(user, &config.roles).keys(Permission::Write)),
            leases: owner.lease_rows(),
        };
        let records = Terms {
            limit: limit.saturating_mul(RECORDS_PER_QUOTA).min(MAX_RECORD_BYTES).max(limit),
            keys: vec![owner.idempotency_rows()],
            leases: Vec::new(),
        };
        Some([data, records])
    }

    /// Returns true if a row counts towards the limit.
    pub(super) fn counts(&self, key: &Key) -> bool {
        self.is_lease_row(key) || self.keys.iter().any(|range| range.contains(key.as_bytes()))
    }

    /// Returns true for the record of one of the user's leases, and for the rows of its key list.
    pub(super) fn is_lease_row(&self, key: &Key) -> bool {
        self.leases.iter().any(|range| range.contains(key.as_bytes()))
    }
}

/// The way in which a write stores its value.
#[derive(Clone, Copy, Debug)]
pub enum PutKind {
    /// The value replaces any earlier one.
    Replace,
    /// The value is appended to the earlier one.
    Append,
    /// The key is new, because the commit completes it.
    Create,
}

/// A write that stores a row, of a user or of the system.
#[derive(Clone, Debug)]
pub struct Put {
    /// The row's key.
    pub key: Key,
    /// The length of the value that is written.
    pub value_bytes: usize,
    /// The way in which the value is stored.
    pub kind: PutKind,
    /// The kind of the row.
    pub tenure: Tenure,
}

/// Returns the kind of a write that stores these rows.
pub(super) fn tenure_of(puts: &[Put]) -> Tenure {
    puts.iter().map(|put| put.tenure).min().unwrap_or_default()
}

impl Put {
    pub(super) fn bytes(&self) -> u64 {
        (self.key.0.len() + self.value_bytes) as u64
    }

    /// Returns the growth if the key's present value has `old_bytes`.
    fn growth(&self, old_bytes: Option<usize>) -> Growth {
        let (bytes, is_new) = match (self.kind, old_bytes) {
            (PutKind::Replace, Some(old)) => (self.value_bytes.saturating_sub(old) as u64, false),
            (PutKind::Append, Some(_)) => (self.value_bytes as u64, false),
            (PutKind::Create, _) | (_, None) => (self.bytes(), true),
        };

        // A system row without a value only lists a key, whose own put says whether it is new.
        let is_listing = self.key.is_system() && self.value_bytes == 0;
        Growth { bytes, creates: is_new && !is_listing, tenure: self.tenure }
    }
}

/// A measurement in progress.
#[derive(Default)]
struct Scan {
    result: Measurement,
    /// The read version, with the time at which it was requested.
    version: Option<(Version, Instant)>,
}

pub(super) struct Meter {
    pub(super) database: Database,
    pages: Semaphore,
    estimates: Semaphore,
}

impl Meter {
    pub(super) fn new(database: Database) -> Meter {
        Meter {
            database,
            pages: Semaphore::new(CONCURRENT_PAGES),
            estimates: Semaphore::new(CONCURRENT_ESTIMATES),
        }
    }

    /// Estimates the bytes in each user's writable ranges, as far as that succeeds within [`WITHIN`].
    pub(super) async fn estimate_all(
        &self,
        config: &SystemConfig<ServiceRef>,
    ) -> BTreeMap<UserName, u64> {
        let mut pending = Vec::new();
        for user in config.users.values() {
            let ranges = Vec::from_iter(Rights::of(user, &config.roles).keys(Permission::Write));
            pending.push(timeout(WITHIN, Box::pin(self.estimate(ranges))));
        }
        let results = join_all(pending).await;

        let mut estimates = BTreeMap::new();
        for (name, result) in config.users.keys().zip(results) {
            if let Ok(Some(bytes)) = result {
                estimates.insert(name.clone(), bytes);
            }
        }
        estimates
    }

    async fn estimate(&self, ranges: Vec<KeyRange>) -> Option<u64> {
        let mut bytes = 0;
        for range in ranges {
            let _permit = self.estimates.acquire().await;
            bytes += Box::pin(self.database.estimate_size(&range, WITHIN)).await.ok().flatten()?;
        }
        Some(bytes)
    }

    /// Compares puts with the present values. The read conflicts with nothing: if a key is removed before the commit,
    /// the put takes back only the space that the removal has freed.
    pub(super) async fn growth(
        &self,
        puts: &[Put],
        within: Duration,
    ) -> Result<Growth, ClientError> {
        let mut growth = Growth { tenure: tenure_of(puts), ..Growth::default() };
        if puts.is_empty() {
            return Ok(growth);
        }

        let keys: Vec<Key> = puts.iter().map(|put| put.key.clone()).collect();
        let version = self.database.read_version(within).await?;
        let rows = self.database.rows_at(&keys, version, 0, within).await?;
        for (put, row) in puts.iter().zip(&rows) {
            let Growth { bytes, creates, .. } = put.growth(row.as_ref().map(Row::value_bytes));
            growth.bytes += bytes;
            growth.creates |= creates;
        }
        Ok(growth)
    }

    /// Waits until the cluster has committed `version` or a later one.
    pub(super) async fn reach(&self, version: Version) {
        while self.database.last_seen_version() < Some(version) {
            sleep(ADVANCE_EVERY).await;

            // Only commits advance the version, and the cluster's only writer may be waiting for this one. A cluster that
            // refuses the commit, as a standby does, has commits of its own.
            if Box::pin(self.database.write(Vec::new(), WITHIN)).await.is_err() {
                let _ = self.database.read_version(WITHIN).await;
            }
        }
    }

    /// Measures a user. The result includes every commit that was acknowledged before the call.
    pub(super) async fn measure(&self, terms: &Terms) -> Result<Measurement, ClientError> {
        let mut scan = Scan::default();
        let keys = self.size(&terms.keys, &mut scan).await?;
        let leases = self.size(&terms.leases, &mut scan).await?;

        let stored = Stored { keys, leases };
        Ok(Measurement { stored, ..scan.result })
    }

    async fn size(&self, ranges: &[KeyRange], scan: &mut Scan) -> Result<u64, ClientError> {
        let options = RowOptions {
            limit: PAGE_ROWS,
            limit_bytes: PAGE_BYTES,
            value_limit: 0,
            ..RowOptions::default()
        };
        let mut unread = self.served_parts(ranges, scan);
        let mut bytes = 0;

        while let Some(range) = unread.pop() {
            // A permit lasts for one page, so that a large user does not hold up the measurements of the others.
            let _permit = self.pages.acquire().await;
            let version = self.version(scan).await?;
            let page = self.database.range_rows_at(&range, version, options, WITHIN).await?;

            for found in &page.rows {
                bytes += (found.key.0.len() + found.row.value_bytes()) as u64;
            }
            scan.result.rows += page.rows.len() as u64;
            unread.extend(page.rest);
        }
        Ok(bytes)
    }

    /// Leaves out the shards without a running storage, which must not stop writes to other shards (invariant 13).
    fn served_parts(&self, ranges: &[KeyRange], scan: &mut Scan) -> Vec<KeyRange> {
        let Some(topology) = self.database.topology() else { return ranges.to_vec() };
        let mut parts = Vec::new();
        for (part, tag) in ranges.iter().flat_map(|range| topology.within(range)) {
            if topology.storages(tag).next().is_some() {
                parts.push(part);
            } else {
                scan.result.is_partial = true;
            }
        }
        parts
    }

    async fn version(&self, scan: &mut Scan) -> Result<Version, ClientError> {
        if let Some((version, requested)) = scan.version
            && requested.elapsed() < VERSION_AGE
        {
            return Ok(version);
        }

        let requested = Instant::now();
        let version = self.database.read_version(WITHIN).await?;
        scan.version = Some((version, requested));
        Ok(version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replaced_value_is_subtracted() {
        let growth = |kind, old_bytes| {
            let put = Put { key: "key".into(), value_bytes: 10, kind, tenure: Tenure::Lasting };
            let found = put.growth(old_bytes);
            (found.bytes, found.creates)
        };
        assert_eq!(growth(PutKind::Replace, None), (13, true));
        assert_eq!(growth(PutKind::Replace, Some(4)), (6, false));
        assert_eq!(growth(PutKind::Replace, Some(40)), (0, false));
        assert_eq!(growth(PutKind::Append, Some(40)), (10, false));
        assert_eq!(growth(PutKind::Create, Some(40)), (13, true));
    }

    #[test]
    fn a_key_is_charged_for_its_row_in_a_lease_that_does_not_list_it_yet() {
        let key = Key::from_static(b"\xff/leases/keys/0123456789abcdefkey");
        let listed = plinth_client::Lease::listed_bytes(3) as u64;
        let put = Put { key, value_bytes: 0, kind: PutKind::Replace, tenure: Tenure::Lock };

        assert_eq!(
            put.growth(None),
            Growth { bytes: listed, creates: false, tenure: Tenure::Lock }
        );
        assert_eq!(put.growth(Some(0)).bytes, 0);
    }
}
