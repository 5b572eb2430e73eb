//! Reads keys and everybody's leases for a snapshot or a comparison.

use std::collections::BTreeSet;

use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::import::comparison::{ComparedLease, ComparedLeases};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_client::{Lease, RowPage, StoredClock};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, KeyRow, Version};

use super::engine::Scoped;
use super::lease_ids::{etcd_lease_id, is_etcd_lease};
use super::reader::PAGE_ROWS;
use super::view::View;

/// Proof that a caller may make a snapshot.
pub struct Copier<'a>(Scoped<'a>);

/// The leases at a recent version.
pub struct LeaseClock {
    version: Version,
    clock: StoredClock,
}

/// A position among the records of all leases.
pub struct LeaseCursor(KeyRange);

impl LeaseCursor {
    /// Returns the position before the first lease.
    pub fn first() -> LeaseCursor {
        let [records, _] = Lease::rows_of(&[]);
        LeaseCursor(records)
    }
}

/// Some leases, each with the TTL that it needs in etcd.
pub struct LeasePage {
    /// The leases of this page, with their TTLs.
    pub ttls: Vec<(LeaseId, Ttl)>,
    /// The position of the next page, unless this is the last.
    pub unread: Option<LeaseCursor>,
}

impl<'a> Copier<'a> {
    /// Requires the right to copy the keys with a prefix, which is empty for the whole cluster.
    pub fn new(scoped: Scoped<'a>, prefix: &Key) -> Result<Copier<'a>, Failure> {
        let principal = scoped.principal();
        if prefix.as_bytes().is_empty() {
            principal.may_copy_everything()?;
        } else {
            principal.require_root()?;
            principal.may(Permission::Read, &KeyRange::of_prefix(prefix))?;
        }
        Ok(Copier(scoped))
    }

    /// Requires the right to copy the whole cluster, for a comparison with an etcd. That also reads
    /// behind the fence of a cluster that follows one.
    pub fn for_comparison(scoped: Scoped<'a>) -> Result<Copier<'a>, Failure> {
        let topology = scoped.database().topology();
        if topology.is_none_or(|topology| topology.backups().following().is_none()) {
            return Copier::new(scoped, &Key::default());
        }
        scoped.principal().at_etcd().may_copy_everything()?;
        Ok(Copier(scoped))
    }

    /// Returns the caller for whom the copy is made.
    pub fn scoped(&self) -> &Scoped<'a> {
        &self.0
    }

    /// Returns the view through which the copy reads keys.
    pub fn view(&self) -> View<'_> {
        View::for_copy(&self.0)
    }

    /// Reads the clock by which leases expire, as it was at a version.
    pub async fn lease_clock(&self, version: Version) -> Result<LeaseClock, Failure> {
        let mut rows = Vec::new();
        let mut rest = Some(StoredClock::rows());
        while let Some(range) = rest {
            let page = self.stored_rows(&range, version).await?;
            rows.extend(page.rows.into_iter().map(|found| (found.key, found.row.value)));
            rest = page.rest;
        }
        Ok(LeaseClock { version, clock: self.0.database().lease_clock(&rows) })
    }

    /// Reads the next leases at the clock's version. `selection` is `None` for all leases.
    pub async fn leases(
        &self,
        at: &LeaseClock,
        cursor: &LeaseCursor,
        selection: Option<&BTreeSet<LeaseId>>,
    ) -> Result<LeasePage, Failure> {
        let page = self.stored_rows(&cursor.0, at.version).await?;

        let (mut ttls, mut native) = (Vec::new(), Vec::new());
        for KeyRow { key, row } in &page.rows {
            let id = Lease::id_in(key.as_bytes()).ok_or_else(damaged)?;
            if selection.is_some_and(|selected| !selected.contains(&id)) {
                continue;
            }
            if is_etcd_lease(id) {
                ttls.push((id, Lease::full_ttl(&row.value).ok_or_else(damaged)?));
            } else {
                native.push((id, Lease::from_value(&row.value).ok_or_else(damaged)?));
            }
        }

        // Nobody can renew a lease of the HTTP API in etcd, so the time that it has left becomes its
        // TTL.
        let latest = self.0.database().last_renewals(&native, at.version, self.0.deadline()).await;
        for ((id, _), lease) in native.into_iter().zip(latest.map_err(failed)?) {
            ttls.push((id, at.clock.time_left(&lease.to_value())));
        }
        Ok(LeasePage { ttls, unread: page.rest.map(LeaseCursor) })
    }

    /// Reads the next leases of etcd's API at the latest version.
    pub async fn etcd_leases(&self, from: Option<LeaseId>) -> Result<ComparedLeases, Failure> {
        let LeaseCursor(mut records) = LeaseCursor::first();
        if let Some(id) = from {
            records.from = Lease::record_key(id);
        }
        let page = self.stored_rows(&records, self.0.read_version().await?).await?;

        let (mut leases, mut last) = (Vec::new(), None);
        for KeyRow { key, row } in &page.rows {
            let id = Lease::id_in(key.as_bytes()).ok_or_else(damaged)?;
            if is_etcd_lease(id) {
                let ttl = Lease::full_ttl(&row.value).ok_or_else(damaged)?;
                leases.push(ComparedLease { id: etcd_lease_id(id), ttl });
            }
            last = Some(id);
        }

        // All records are in one shard, so a page that is not the last has some.
        let next = match (page.rest, last) {
            (Some(_), Some(last)) => last.0.checked_add(1).map(LeaseId),
            _ => None,
        };
        Ok(ComparedLeases { leases, next })
    }

    /// Reads the first rows of a range at a recent version. The caller must keep within the copier's keys and the rows of leases.
    pub async fn stored_rows(
        &self,
        range: &KeyRange,
        version: Version,
    ) -> Result<RowPage, Failure> {
        let page = self.0.database().scan_rows(range, version, PAGE_ROWS, self.0.deadline());
        page.await.map_err(failed)
    }
}

fn damaged() -> Failure {
    Failure::new(ErrorCode::Damaged, "the record of a lease is unreadable")
}
