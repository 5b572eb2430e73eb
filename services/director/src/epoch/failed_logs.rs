//! The logs that have failed in an epoch which commits without them.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use plinth_system_config::Layout;
use plinth_types::ServiceRef;

/// The epoch's logs that are dead, silent or damaged now. A clone refers to the same set.
#[derive(Clone, Default)]
pub(crate) struct FailedLogs(Arc<Mutex<BTreeSet<ServiceRef>>>);

impl FailedLogs {
    /// Records a failure, and returns true if the remaining logs have a quorum of every tag.
    pub(crate) fn add(&self, log: &ServiceRef, layout: &Layout<ServiceRef>) -> bool {
        let mut failed = self.0.lock();
        failed.insert(log.clone());
        layout.log_quorums().cover_every_tag(|index| !failed.contains(&layout.logs[index].service))
    }

    /// Records that a log responds. Returns true if it had failed.
    pub(crate) fn remove(&self, log: &ServiceRef) -> bool {
        self.0.lock().remove(log)
    }

    pub(crate) fn contains(&self, service: &ServiceRef) -> bool {
        self.0.lock().contains(service)
    }

    pub(crate) fn all(&self) -> Vec<ServiceRef> {
        self.0.lock().iter().cloned().collect()
    }
}
