//! Commits continuously through every gateway, to measure how long a client waits during a drill.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::gateway::{Change, Operand, Operating, TransactionRequest};
use plinth_runtime::Runtime;
use plinth_types::{Key, Value};
use tokio::time::Instant;

use crate::connection::request::{Sent, exchange};
use crate::flags::AskArgs;

/// The time limit for one commit, which is longer than a gateway's own.
pub(super) const ATTEMPT: Duration = Duration::from_secs(8);
const PAUSE: Duration = Duration::from_millis(5);

/// The times at which one gateway acknowledged commits.
type Acknowledgements = Mutex<Vec<Instant>>;

/// One thread per gateway. Dropping this stops them.
pub(super) struct Writers(Vec<Arc<Acknowledgements>>);

/// The outage that a fault caused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outage {
    /// From the fault to the first commit at any gateway. The old epoch may still have accepted that one.
    pub(super) next_commit: Duration,
    /// The longest time for which a writer had no commit acknowledged.
    pub(super) longest_wait: Duration,
}

impl Writers {
    /// Starts committing transactions that change nothing.
    pub(super) fn start(gateways: &[AskArgs]) -> Writers {
        let operand = Runtime::real().random_u128().to_le_bytes();
        let nothing = Change::CompareAndClear(Operating {
            key: Key::from("plinth/drill"),
            operand: Operand::Bytes(Value::from(&operand[..])),
        });
        let transaction = TransactionRequest { mutations: vec![nothing], ..Default::default() };
        let body = serde_json::to_value(transaction).unwrap_or_default();
        let start = |gateway: &AskArgs| {
            let times = Arc::<Acknowledgements>::default();
            let (gateway, body, weak) = (gateway.clone(), body.clone(), Arc::downgrade(&times));
            std::thread::spawn(move || {
                loop {
                    let result =
                        exchange(&gateway, "/v1/transactions", &Sent::Post(&body), ATTEMPT);
                    let Some(times) = weak.upgrade() else { return };
                    if result.is_ok() {
                        times.lock().push(Instant::now());
                    }
                    std::thread::park_timeout(PAUSE);
                }
            });
            times
        };
        Writers(gateways.iter().map(start).collect())
    }

    fn times(&self) -> Vec<Vec<Instant>> {
        let copy = |times: &Arc<Acknowledgements>| times.lock().clone();
        self.0.iter().map(copy).collect()
    }

    /// Waits until every writer has committed after `moment`. Returns false if that takes longer than `limit`.
    pub(super) fn have_committed_after(&self, moment: Instant, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        while !self.times().iter().all(|times| times.last().is_some_and(|last| *last > moment)) {
            if Instant::now() > deadline {
                return false;
            }
            std::thread::park_timeout(PAUSE);
        }
        true
    }

    /// Measures the outage since `fault`.
    pub(super) fn outage(&self, fault: Instant) -> Option<Outage> {
        outage(&self.times(), fault)
    }
}

fn outage(writers: &[Vec<Instant>], fault: Instant) -> Option<Outage> {
    let pairs = writers.iter().flat_map(|times| times.windows(2));
    let waits = pairs.filter(|pair| pair[1] > fault).map(|pair| pair[1] - pair[0].max(fault));
    let next = writers.iter().flatten().filter(|time| **time > fault).min()?;
    Some(Outage { next_commit: *next - fault, longest_wait: waits.max()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_of_the_old_epoch_does_not_hide_the_outage() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let times = |offsets: &[u64]| offsets.iter().map(|at| start + ms(*at)).collect();
        let writers = [times(&[0, 990, 1_020, 1_300]), times(&[995, 1_029, 1_386, 1_390])];
        let expected = Outage { next_commit: ms(20), longest_wait: ms(357) };
        assert_eq!(outage(&writers, start + ms(1_000)), Some(expected));
        assert_eq!(outage(&writers, start + ms(2_000)), None);
    }
}
