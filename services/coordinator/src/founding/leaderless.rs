//! Measures how long this coordinator has been without a leader, which decides whether an operator may abandon its group.
//!
//! Raft's election timer cannot tell: each vote restarts it, even in an election that nobody wins.

use std::time::Duration;

use parking_lot::Mutex;
use plinth_runtime::Runtime;
use tokio::time::{Instant, sleep};

use crate::consensus::{Consensus, Group};

/// A follower names its leader for a second after each message, so no lasting leader is missed.
const POLL: Duration = Duration::from_millis(500);

/// The time for which this process has run without a leader.
#[derive(Default)]
pub(super) struct LeaderlessTimer(Mutex<Duration>);

impl LeaderlessTimer {
    pub(super) fn elapsed(&self) -> Duration {
        *self.0.lock()
    }

    pub(super) fn reset(&self) {
        *self.0.lock() = Duration::ZERO;
    }

    /// Keeps the time current. Never returns.
    pub(super) async fn run(&self, runtime: &Runtime, consensus: &Consensus) {
        loop {
            let began = Instant::now();
            let pause = runtime.until_tick(POLL);
            sleep(pause).await;

            if consensus.active().as_ref().is_some_and(has_leader) {
                self.reset();
            } else {
                // A process that was frozen cannot know that there was no leader meanwhile.
                *self.0.lock() += began.elapsed().min(pause + POLL);
            }
        }
    }
}

/// Raft's leader does not step down without a majority, but is no leader in that state.
fn has_leader(group: &Group) -> bool {
    match group.leader() {
        Some(leader) if leader == group.raft_id => group.leads_majority(),
        leader => leader.is_some(),
    }
}
