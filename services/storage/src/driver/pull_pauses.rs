//! Pauses between pulls. While no request needs a tag's newest versions, one pull brings many batches, which saves the
//! storage and the log a message for each. A request that needs them ends the pause at once.

use plinth_api::storage::ReadRequest;
use plinth_types::Tag;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Driver;
use super::log_stream::place;
use crate::log_client::Next;
use crate::reads;

/// A puller that waits.
pub(super) struct Pause {
    pub(super) until: Instant,
    pub(super) next: oneshot::Sender<Next>,
}

impl Driver {
    /// Notes which tag is read. More reads are likely to follow, and they should not wait for a pull.
    pub(super) fn note_read(&mut self, request: &ReadRequest, now: Instant) {
        let first = request.keys.first().or(request.ranges.first().map(|read| &read.range.from));
        if let Some(stream) = first.and_then(|key| reads::holder(&self.streams, key)) {
            self.last_reads.insert(stream.tag(), now);
        }
    }

    /// Lets the pullers go on whose pause is over, or whose tag is needed.
    pub(super) fn resume_pulls(&mut self) {
        if self.pauses.is_empty() {
            return;
        }
        let (now, mut pauses) = (Instant::now(), std::mem::take(&mut self.pauses));
        let is_over =
            |tag: &Tag, pause: &mut Pause| pause.until <= now || self.is_needed(*tag, now);
        for (tag, pause) in pauses.extract_if(.., is_over) {
            if let Some(stream) = self.streams.get(&tag) {
                let _ = pause.next.send(Next::Go(place(stream)));
            }
        }
        self.pauses = pauses;
    }

    fn is_needed(&self, tag: Tag, now: Instant) -> bool {
        let is_read =
            self.last_reads.get(&tag).is_some_and(|at| now < *at + self.limits.pull_pause);
        let is_awaited = if tag == Tag::SYSTEM {
            self.configs.len() > 0 || self.awaits_system_transaction()
        } else {
            self.reads.len() + self.watches.len() + self.early_watches.len() + self.followers.len()
                > 0
        };
        is_read || is_awaited || !self.pages.is_empty()
    }
}
