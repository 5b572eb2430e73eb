//! Pulls that cover several shards of a storage, so that its messages do not grow with its shards.

use std::time::Duration;

use plinth_api::log::{ShardPull, SharedPull, SharedPullAnswer};
use tokio::time::Instant;

use super::{Driver, Reply, answer};
use crate::config::LONGEST_WAIT;
use crate::faults;
use crate::machine::entry_bytes;
use crate::refusal::Refusal;

pub(super) struct WaitingSharedPull {
    pulls: Vec<ShardPull>,
    pub(super) deadline: Instant,
    reply: Reply<SharedPullAnswer>,
}

impl Driver {
    pub(super) fn shared_pull(&mut self, request: SharedPull, reply: Reply<SharedPullAnswer>) {
        let mut pulls = request.pulls;
        for pull in &mut pulls {
            faults::on_pull(self.context.runtime(), &self.machine, &mut pull.query);
        }
        let wait_ms = pulls.iter().map(|pull| pull.query.wait_ms).min().unwrap_or(0);
        let deadline = Instant::now() + Duration::from_millis(wait_ms).min(LONGEST_WAIT);
        // A storage cancels its lazy pulls whenever a reader needs a newer version.
        self.shared_pulls.retain(|waiting| !waiting.reply.is_closed());
        self.serve_shared(WaitingSharedPull { pulls, deadline, reply });
    }

    pub(super) fn wake_shared_pulls(&mut self) {
        for waiting in std::mem::take(&mut self.shared_pulls) {
            if !waiting.reply.is_closed() {
                self.serve_shared(waiting);
            }
        }
    }

    fn serve_shared(&mut self, waiting: WaitingSharedPull) {
        let is_due = |ShardPull { query, is_lazy }: &ShardPull| {
            !(*is_lazy && self.machine.is_quiet(query)) && self.has_news(query)
        };
        if waiting.deadline <= Instant::now()
            || self.redirects_pulls()
            || waiting.pulls.iter().any(is_due)
        {
            answer(waiting.reply, Ok(self.answer_shared(&waiting.pulls)));
        } else if self.shared_pulls.len() < self.limits.pulls {
            self.shared_pulls.push(waiting);
        } else {
            answer(waiting.reply, Err(Refusal::Full { what: "pulls that wait" }));
        }
    }

    fn answer_shared(&self, pulls: &[ShardPull]) -> SharedPullAnswer {
        let mut bytes = 0;
        let answer = |pull: &ShardPull| {
            let has_room = bytes < self.limits.pull_bytes;
            let found = has_room.then(|| self.answer_from_memory(&pull.query))??;
            bytes += found.entries.iter().map(entry_bytes).sum::<u64>();
            Some(found)
        };
        SharedPullAnswer { answers: pulls.iter().map(answer).collect() }
    }
}
