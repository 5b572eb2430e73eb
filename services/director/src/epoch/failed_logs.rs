//! The logs that have failed in an epoch which commits without them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use plinth_system_config::Layout;
use plinth_types::ServiceRef;

/// The epoch's logs that are dead, silent or damaged now. A clone refers to the same set.
#[derive(Clone, Default)]
pub(crate) struct FailedLogs(Arc<Mutex<BTreeSet<ServiceRef>>>);

impl FailedLogs {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<ServiceRef>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a failure, and returns true if the remaining logs have a quorum of every tag.
    pub(crate) fn add(&self, log: &ServiceRef, layout: &Layout<ServiceRef>) -> bool {
        let mut failed = self.lock();
        failed.insert(log.clone());
        layout.log_quorums().cover_every_tag(|index| !failed.contains(&layout.logs[index].service))
    }

    /// Records that a log responds. Returns true if it had failed.
    pub(crate) fn remove(&self, log: &ServiceRef) -> bool {
        self.lock().remove(log)
    }

    pub(crate) fn contains(&self, service: &ServiceRef) -> bool {
        self.lock().contains(service)
    }

    pub(crate) fn all(&self) -> Vec<ServiceRef> {
        self.lock().iter().cloned().collect()
    }
}
