//! The state of a stream that matters only if users' keys are divided among several tags.

use plinth_types::{KeyRange, Version};

use super::Stream;

impl Stream {
    /// Returns true if the tag is assigned and has only some of the users' keys.
    pub(crate) fn is_partial(&self) -> bool {
        self.term.as_ref().is_some_and(|term| term.is_partial)
    }

    /// Retires the tag for this assignment if it has an end. It is flushed as soon as it reaches that, and no further.
    pub(crate) fn set_end(&mut self, end: Option<Version>) {
        if let Some(term) = &mut self.term {
            term.end = end;
        }
    }

    pub(super) fn end(&self) -> Option<Version> {
        self.term.as_ref()?.end
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.end().is_some()
    }

    /// Returns the keys that may be read here. A retired tag has none: its versions advance without its children's changes.
    pub(crate) fn served_ranges(&self) -> &[KeyRange] {
        if self.is_retired() { &[] } else { self.ranges() }
    }

    /// Returns true if this is a member's complete copy.
    pub(crate) fn is_readable(&self) -> bool {
        self.check_whole().is_ok()
    }

    /// Returns true if nothing waits for this shard to hear of commits to other shards.
    pub(crate) fn may_idle(&self) -> bool {
        self.is_partial()
            && self.is_readable()
            && !self.is_retired()
            && self.generation().is_some_and(|it| self.committed() >= it.first_version)
            && !self.window.changed(self.committed(), self.version())
    }

    /// Returns the version up to which every mutation is on disk.
    pub(super) fn flushed_through(&self) -> Version {
        if !self.is_partial() {
            return self.durable().version;
        }
        self.window.next_change(self.durable().version).map_or(self.version(), |next| next.minus(1))
    }
}
