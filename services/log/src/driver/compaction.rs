//! Runs compactions in steps between the log's other work.

use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};

use super::Driver;
use super::pulls::Fetched;
use crate::machine::Compaction;
use crate::refusal::Refusal;

/// A compaction that waits for its next step.
pub(super) struct Compacting {
    position: Compaction,
    /// The step waits until the rows up to this sequence are written, which bounds the memory of queued rows.
    pub(super) sequence: u64,
    /// The entries that the step needs from disk.
    pub(super) read: BoxFuture<'static, Result<Fetched, Refusal>>,
}

impl Driver {
    pub(super) fn begin_compaction_if_needed(&mut self) {
        if self.compacting.is_none()
            && let Some(position) = self.machine.begin_compaction()
            && self.machine.check_garbage()
        {
            self.context.runtime().mark("log.compacted");
            self.schedule_compaction(position, Fetched::default());
        }
    }

    pub(super) fn continue_compaction(&mut self, read: Result<Fetched, Refusal>) {
        let Some(Compacting { position, .. }) = self.compacting.take() else { return };
        let step =
            read.and_then(|fetched| Ok((self.machine.compact(position, &fetched)?, fetched)));
        self.note_damage(&step);
        if let Ok((Some(position), fetched)) = step {
            self.schedule_compaction(position, fetched);
        }
    }

    /// `last` is what the previous step had from disk, and knows what that step missed.
    fn schedule_compaction(&mut self, position: Compaction, last: Fetched) {
        let read = match last.miss.get() {
            Some(range) => self.fetch(range, self.limits.pull_bytes),
            None => ready(Ok(last)).boxed(),
        };
        self.compacting = Some(Compacting { position, sequence: self.machine.sequence(), read });
    }
}
