//! Remembers which process holds each store. No I/O.
//!
//! Workers outlive their foreman, so these records outlive the foreman's report.

use std::collections::BTreeMap;

use plinth_api::foreman::NodeReport;
use plinth_types::{Incarnation, Pid, ServiceRef, StoreId};

#[derive(Debug)]
struct Holder {
    store: StoreId,
    process: Pid,
    /// The foreman that last reported the process.
    foreman: Incarnation,
}

/// The last reported process of each durable worker.
#[derive(Debug, Default)]
pub(super) struct Holders(BTreeMap<ServiceRef, Holder>);

impl Holders {
    /// Records the processes of an accepted report.
    pub(super) fn record(&mut self, report: &NodeReport) {
        self.0.extend(holders_in(report));
    }

    /// Returns the processes that another foreman has reported with a store that this report gives to a new process. They
    /// must have ended, unless one of the two directories is a copy.
    pub(super) fn displaced_by(&self, report: &NodeReport) -> Vec<(ServiceRef, Pid)> {
        let displaced = holders_in(report).filter_map(|(service, new)| {
            let old = self.0.get(&service)?;
            let is_displaced = old.store == new.store
                && old.foreman != new.foreman
                && old.process.incarnation != new.process.incarnation;
            is_displaced.then(|| (service, old.process.clone()))
        });
        displaced.collect()
    }
}

fn holders_in(report: &NodeReport) -> impl Iterator<Item = (ServiceRef, Holder)> {
    report.workers.iter().filter_map(|worker| {
        let (store, process) = (worker.store?, worker.pid.clone()?);
        let holder = Holder { store, process, foreman: report.foreman.incarnation };
        Some((ServiceRef::new(worker.name, report.node.clone()), holder))
    })
}
