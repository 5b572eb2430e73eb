//! Compares the ids and TTLs of leases. The time that a lease has left differs with every renewal, and is not compared.
//!
//! Both stores are read at different moments, in which leases come and go. So a lease differs only if it does at every look.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::import::comparison::{ComparedLeases, Difference, DifferenceKind, LeasesQuery};

use super::report::Report;
use super::stores::{CatchUp, Stores};
use crate::connection::request::Refused;
use crate::output::progress::{Progress, counted};

/// Compares the leases in `selection`, or else all that either store has.
pub(super) fn compare(
    stores: &mut Stores<'_>,
    selection: Option<&BTreeSet<i64>>,
    is_following: bool,
    report: &mut Report,
) -> Result<(), Refused> {
    let own = cluster_ttls(stores)?;
    let mut ids = selection.cloned().unwrap_or_default();
    if selection.is_none() {
        ids.extend(own.keys());
        match stores.etcd(|etcd| etcd.lease_ids())? {
            Some(listed) => ids.extend(listed),
            None => report.add_gap("etcd's user may not list the leases; use the role root"),
        }
    }
    report.compared.leases = ids.len() as u64;

    let mut suspects = differences(stores, &own, ids)?;
    let catch_up = CatchUp::begin(is_following);
    while !suspects.is_empty() {
        let is_last_look = !catch_up.wait();
        let own = cluster_ttls(stores)?;
        suspects = differences(stores, &own, suspects.into_keys().collect())?;
        if is_last_look {
            break;
        }
    }
    report.extend(suspects.into_values());
    Ok(())
}

/// Returns the TTL in seconds of each of the cluster's leases.
fn cluster_ttls(stores: &Stores<'_>) -> Result<BTreeMap<i64, u64>, Refused> {
    let (mut ttls, mut from) = (BTreeMap::new(), None);
    loop {
        let page: ComparedLeases = stores.cluster("leases", &LeasesQuery { from })?;
        ttls.extend(page.leases.iter().map(|lease| (lease.id, lease.ttl.seconds())));
        from = page.next;
        if from.is_none() {
            return Ok(ttls);
        }
    }
}

/// Asks etcd for each lease, and returns the differences from `own` by id.
fn differences(
    stores: &mut Stores<'_>,
    own: &BTreeMap<i64, u64>,
    ids: BTreeSet<i64>,
) -> Result<BTreeMap<i64, Difference>, Refused> {
    let (mut found, mut progress, total) = (BTreeMap::new(), Progress::new(true), ids.len() as u64);
    for (id, done) in ids.into_iter().zip(0_u64..) {
        progress.show(Some(done * 100 / total), || format!("compared {}", counted(done, "lease")));

        // etcd reports a granted TTL of 0 for a lease that it does not have.
        let granted = stores.etcd(|etcd| etcd.lease(id))?.granted_ttl;
        let (kind, name) = (DifferenceKind::Lease, || format!("{id:016x}"));
        let difference = match own.get(&id) {
            Some(&ttl) if granted > 0 => {
                Difference::between(kind, name, "ttl", granted.unsigned_abs(), ttl)
            }
            own => Difference::between(kind, name, "exists", granted > 0, own.is_some()),
        };
        found.extend(difference.map(|difference| (id, difference)));
    }
    Ok(found)
}
