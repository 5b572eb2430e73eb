//! All that a storage knows about one tag. Removing the [`Shard`] forgets the tag.

use std::sync::Arc;

use plinth_api::storage::Joining;
use plinth_store::StoreError;
use plinth_types::Tag;
use tokio::time::Instant;

use super::pull::Pull;
use crate::faults::ShardFaults;
use crate::shard::stream::Stream;
use crate::shard::window::Slices;

pub(crate) struct Shard {
    /// The data: the window, the durable position, the history and the progress of a copy.
    pub(crate) stream: Stream,
    pub(crate) pull: Pull,
    /// The latest time for the next flush; `None` if none is scheduled.
    pub(crate) flush_due: Option<Instant>,
    pub(crate) faults: ShardFaults,
    /// The sources of the copy, while this storage is joining the tag's team.
    joining: Option<Joining>,
    /// Each [`FlushHold`] is a clone of this.
    holds: Arc<()>,
}

/// Keeps a shard from beginning a flush until it is dropped.
pub(crate) struct FlushHold(Arc<()>);

impl Shard {
    pub(super) fn new(stream: Stream) -> Shard {
        let pull = Pull::default();
        Shard {
            stream,
            pull,
            flush_due: None,
            faults: ShardFaults::default(),
            joining: None,
            holds: Arc::default(),
        }
    }

    pub(crate) fn tag(&self) -> Tag {
        self.stream.tag()
    }

    pub(crate) fn joining(&self) -> Option<&Joining> {
        self.joining.as_ref()
    }

    pub(super) fn join(&mut self, joining: Option<Joining>) {
        self.joining = joining;
    }

    /// Forgets the previous assignment. Disk operations in flight continue, and keep their holds.
    pub(super) fn end_assignment(&mut self) {
        self.pull.end_assignment();
        (self.flush_due, self.joining) = (None, None);
    }

    /// Discards the data, so that it is copied again from the first key.
    pub(crate) fn restart_copy(&mut self) {
        assert!(!self.stream.is_writing(), "the write in flight would count as the new copy's");
        self.stream.begin_copy(self.stream.ranges().to_vec());
        self.pull.forget_puller();
        self.flush_due = None;
    }

    /// Records that the rows of a deletion are damaged, and resumes the puller, whose next pull stops the tag.
    pub(crate) fn fail_slices(&mut self, slices: &Slices, error: StoreError) {
        self.stream.fail_slices(slices, error);
        self.pull.unblock(&self.stream);
        self.pull.end_idling();
    }

    pub(crate) fn hold_flushes(&self) -> FlushHold {
        FlushHold(Arc::clone(&self.holds))
    }

    pub(crate) fn is_held(&self) -> bool {
        Arc::strong_count(&self.holds) > 1
    }

    /// Returns false if the hold belongs to an earlier shard with this tag.
    pub(crate) fn is_held_by(&self, hold: &FlushHold) -> bool {
        Arc::ptr_eq(&self.holds, &hold.0)
    }

    /// Records that the flush in flight is durable, resumes a puller that waited for it, and lets the logs drop it.
    pub(crate) fn flushed(&mut self, window_bytes: usize) {
        let stream = &mut self.stream;
        self.faults.before_flushed(stream);
        stream.flushed(window_bytes);
        let durable = stream.durable().version;
        if !stream.is_congested(window_bytes) {
            self.pull.unblock(stream);
        }
        self.pull.pop(durable);
    }
}
