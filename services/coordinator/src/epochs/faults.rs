//! This coordinator's copy of the nodes' faults. The rules are in [`plinth_api::node_faults`].
//!
//! The director owns the table while its epoch lasts, and sends it to every coordinator. The leader owns it from the end of
//! one epoch to the next appointment, and adds the fault of a director that could not report its own end.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use plinth_api::director::FaultyNode;
use plinth_api::node_faults::NodeFaults;
use plinth_types::{Epoch, NodeId};
use tokio::time::Instant;

/// A copy is dropped after this time without an update. Only a director readmits nodes, and it reports nothing once its table
/// is empty, so a coordinator that has missed the last reports would otherwise keep an exclusion for ever.
const LIFE: Duration = Duration::from_secs(30);

/// Owns the table. It outlasts epochs and terms, but not the process.
pub(crate) struct FaultTable {
    origin: Instant,
    state: Mutex<TableState>,
}

#[derive(Default)]
struct TableState {
    faults: NodeFaults,
    /// The time of the last update, since the origin.
    updated: Duration,
    /// The last epoch that this coordinator has ended. Its director may have been cut off, and would blame the wrong node.
    ended: Epoch,
}

impl FaultTable {
    pub(super) fn new() -> FaultTable {
        FaultTable { origin: Instant::now(), state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, TableState> {
        let mut state = self.state.lock();
        if self.origin.elapsed() > state.updated + LIFE {
            state.faults = NodeFaults::default();
        }
        state
    }

    fn update(&self, change: impl FnOnce(&mut NodeFaults, Duration)) {
        let (mut state, now) = (self.lock(), self.origin.elapsed());
        change(&mut state.faults, now);
        state.updated = now;
    }

    /// Takes over the table of the director of `epoch`, unless that epoch has ended.
    pub(crate) fn replace(&self, epoch: Epoch, nodes: &[FaultyNode]) {
        let mut state = self.lock();
        if epoch > state.ended {
            state.updated = self.origin.elapsed();
            state.faults = NodeFaults::inherit(nodes, state.updated);
        }
    }

    pub(super) fn end_epoch(&self, epoch: Epoch) {
        let mut state = self.lock();
        state.ended = state.ended.max(epoch);
    }

    /// Drops the verdicts of a deposed leader, which may have been the one that was cut off. The director's next report
    /// replaces them.
    pub(super) fn reset(&self) {
        *self.lock() = TableState::default();
    }

    pub(super) fn clear(&self) {
        self.lock().faults = NodeFaults::default();
    }

    pub(super) fn warn(&self, node: &NodeId, reason: String) {
        self.update(|faults, now| faults.warn(node, reason, now));
    }

    pub(super) fn exclude(&self, node: &NodeId, reason: String) {
        tracing::warn!(%node, reason, "the node is excluded");
        self.update(|faults, now| faults.exclude(node, reason, now));
    }

    /// Records that the fault for which a node has just been warned or excluded was a timeout.
    pub(super) fn count_timeout(&self, node: &NodeId) {
        self.update(|faults, _| faults.count_timeout(node));
    }

    /// Returns a timeout, lengthened after false alarms. `running` is the number of nodes that report.
    pub(super) fn timeout(&self, configured: Duration, running: usize) -> Duration {
        let configured_ms = u64::try_from(configured.as_millis()).unwrap_or(u64::MAX);
        let now = self.origin.elapsed();
        Duration::from_millis(self.lock().faults.timeout_ms(configured_ms, running, now))
    }

    /// Returns the excluded nodes. The node with the latest fault is last.
    pub(crate) fn excluded(&self) -> Vec<NodeId> {
        self.lock().faults.excluded().cloned().collect()
    }

    pub(super) fn hand_over(&self) -> Vec<FaultyNode> {
        self.lock().faults.hand_over(self.origin.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_report_does_not_undo_the_leaders_verdict() {
        let (table, node) = (FaultTable::new(), "node-1".parse::<NodeId>().unwrap());
        table.end_epoch(Epoch(7));
        table.exclude(&node, "it was silent".to_owned());

        table.replace(Epoch(7), &[]);
        assert_eq!(table.excluded(), [node]);
        table.replace(Epoch(8), &[]);
        assert!(table.excluded().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_exclusion_lasts_only_while_a_director_repeats_it() {
        let (table, node) = (FaultTable::new(), "node-1".parse::<NodeId>().unwrap());
        table.exclude(&node, "it was silent".to_owned());
        tokio::time::sleep(LIFE / 2).await;
        table.replace(Epoch(8), &table.hand_over());

        tokio::time::sleep(LIFE * 3 / 4).await;
        assert_eq!(table.excluded(), [node]);
        tokio::time::sleep(LIFE / 2).await;
        assert!(table.excluded().is_empty());
    }
}
