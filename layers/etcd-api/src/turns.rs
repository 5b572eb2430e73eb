//! Queues the transactions that keep conflicting on a key. No I/O.
//!
//! etcd has no conflicts, so its clients expect a Txn on a hot key to finish. Optimistic retries alone would let it lose
//! to newer requests until its deadline. After some conflicts it therefore takes a *turn* on the keys that it reads,
//! and this gateway's other etcd writes of those keys wait for it in the order of arrival. Turns affect only fairness.
//!
//! Only the Txn whose turn it is reserves the keys at the commit proxies, so their queues have one entry per gateway.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use plinth_types::Key;
use tokio::sync::OwnedMutexGuard;

/// After a Txn has conflicted in its turn, so many following ones reserve their keys without trying first.
const RESERVING_TURNS: u8 = 32;

/// The queue of each key for which a transaction has or awaits a turn. A clone shares the queues.
#[derive(Clone, Debug, Default)]
pub(crate) struct Turns(Arc<Mutex<BTreeMap<Key, Queue>>>);

#[derive(Debug, Default)]
struct Queue {
    lock: Arc<tokio::sync::Mutex<()>>,
    /// The transactions that have or await a turn.
    members: usize,
    /// True if the last turn ended with a commit.
    is_committing: bool,
    /// The remainder of [`RESERVING_TURNS`].
    reserving_turns: u8,
}

/// A turn on some keys, until it is dropped.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    keys: Vec<Key>,
    guards: Vec<OwnedMutexGuard<()>>,
}

impl Turns {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Queue>> {
        self.0.lock()
    }

    /// Waits for a turn on `keys`. They must be ascending, so that two transactions cannot wait for each other.
    pub(super) async fn take(&self, keys: Vec<&Key>) -> Turn<'_> {
        let mut turn = Turn { turns: self, keys: Vec::new(), guards: Vec::new() };
        for key in keys {
            debug_assert!(turn.keys.last().is_none_or(|last| last < key), "keys out of order");
            let queue = {
                let mut queues = self.lock();
                let queue = queues.entry(key.clone()).or_default();
                queue.members += 1;
                Arc::clone(&queue.lock)
            };
            turn.keys.push(key.clone());
            turn.guards.push(queue.lock_owned().await);
        }
        turn
    }

    /// Returns true if transactions are committing in turns on one of `keys`, so that an attempt out of turn would conflict.
    pub(super) fn are_committing<'k>(&self, mut keys: impl Iterator<Item = &'k Key>) -> bool {
        let queues = self.lock();
        !queues.is_empty() && keys.any(|key| queues.get(key).is_some_and(|it| it.is_committing))
    }

    /// Returns a future that waits for the present turns on `keys`, or `None` if there are none.
    pub(super) fn ahead_of<'k>(
        &self,
        keys: impl Iterator<Item = &'k Key>,
    ) -> Option<impl Future<Output = ()>> {
        let all = self.lock();
        let queues: Vec<_> = keys.filter_map(|key| Some(Arc::clone(&all.get(key)?.lock))).collect();
        (!queues.is_empty()).then_some(async move {
            for queue in queues {
                drop(queue.lock().await);
            }
        })
    }
}

impl Turn<'_> {
    /// Returns true if a recent turn has met writers that do not wait for turns.
    pub(super) fn needs_reservation(&self) -> bool {
        let queues = self.turns.lock();
        self.keys.iter().any(|key| queues.get(key).is_some_and(|it| it.reserving_turns > 0))
    }

    /// Records a conflict in this turn.
    pub(super) fn record_conflict(&self) {
        self.update(|queue| queue.reserving_turns = RESERVING_TURNS);
    }

    pub(super) fn finish(self, has_committed: bool) {
        self.update(|queue| {
            queue.is_committing = has_committed;
            // Txns whose compares fail need no reservation.
            queue.reserving_turns =
                if has_committed { queue.reserving_turns.saturating_sub(1) } else { 0 };
        });
    }

    fn update(&self, change: impl Fn(&mut Queue)) {
        let mut queues = self.turns.lock();
        for key in &self.keys {
            if let Some(queue) = queues.get_mut(key) {
                change(queue);
            }
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut queues = self.turns.lock();
        for key in &self.keys {
            if let Some(queue) = queues.get_mut(key) {
                queue.members -= 1;
                if queue.members == 0 {
                    queues.remove(key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_turn_holds_up_only_its_keys_and_leaves_nothing_behind() {
        let (turns, keys) = (Turns::default(), [Key::from("a"), Key::from("b")]);
        let first = turns.take(vec![&keys[1]]).now_or_never().unwrap();
        assert!(turns.ahead_of(keys[..1].iter()).is_none());
        assert!(
            turns.take(keys.iter().collect()).now_or_never().is_none(),
            "this one is cancelled while it waits"
        );
        let mut writer = pin!(turns.ahead_of(keys.iter()).unwrap());
        assert!(writer.as_mut().now_or_never().is_none());
        drop(first);
        assert!(writer.now_or_never().is_some());
        assert!(turns.lock().is_empty());
    }
}
