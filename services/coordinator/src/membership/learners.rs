//! Tracks the learners that are catching up. No configuration names them yet, so they would otherwise be removed as unused.

use parking_lot::{Mutex, MutexGuard};

/// One Raft id for each reservation. An operator may add one coordinator while another rejoins with an empty disk.
#[derive(Default)]
pub(super) struct ReservedLearners(Mutex<Vec<u64>>);

/// Protects a learner from removal until it is dropped.
pub(super) struct LearnerReservation<'a> {
    learners: &'a ReservedLearners,
    raft_id: u64,
}

impl ReservedLearners {
    #[must_use]
    pub(super) fn reserve(&self, raft_id: u64) -> LearnerReservation<'_> {
        self.lock().push(raft_id);
        LearnerReservation { learners: self, raft_id }
    }

    pub(super) fn raft_ids(&self) -> Vec<u64> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<u64>> {
        self.0.lock()
    }
}

impl Drop for LearnerReservation<'_> {
    fn drop(&mut self) {
        let mut reserved = self.learners.lock();
        if let Some(position) = reserved.iter().position(|raft_id| *raft_id == self.raft_id) {
            reserved.remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_reservations_are_independent() {
        let learners = ReservedLearners::default();
        let added = learners.reserve(4);
        let rejoining = learners.reserve(33);
        assert_eq!(learners.raft_ids(), [4, 33]);

        drop((rejoining, learners.reserve(4)));
        assert_eq!(learners.raft_ids(), [4]);
        drop(added);
        assert!(learners.raft_ids().is_empty());
    }
}
