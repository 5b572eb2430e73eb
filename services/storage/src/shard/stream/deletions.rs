//! Applies a tag's large deletions in slices, and keeps flushes and feeds behind them. [`crate::shard::window`] has the rules.

use plinth_store::StoreError;
use plinth_types::{KeyRange, Version};

use super::Stream;
use crate::shard::window::{Deletion, Slices};

impl Stream {
    /// Lets later transactions leave the ranges with more than `keys` stored keys to [`Stream::begin_slices`].
    pub fn slice_deletions(&mut self, keys: usize) {
        // An incomplete copy serves nobody, and its pages replace the rows on disk.
        self.window.set_slice_keys(self.copy.is_none().then_some(keys));
    }

    /// Returns the committed deletions that await their last slice, oldest first.
    pub(crate) fn due_deletions(&self) -> impl Iterator<Item = &Deletion> {
        self.window.deletions(self.history.recorded())
    }

    /// Begins the oldest of them. Call [`Slices::read`], and then [`Stream::apply_slice`] until that returns true.
    pub fn begin_slices(&mut self) -> Option<Slices> {
        let deletion = self.due_deletions().next()?.clone();
        Some(Slices::new(deletion, self.pin()))
    }

    /// Applies a deletion to up to `keys` further keys. Returns true if nothing remains of it.
    pub fn apply_slice(&mut self, slices: &mut Slices, keys: usize) -> bool {
        // A copy has replaced the window.
        if !self.is_pinned_by(&slices.pin) {
            return true;
        }
        if !self.window.apply_slice(slices, keys) {
            return false;
        }

        if let Some(changes) = slices.take_changes() {
            self.history.replace_range(&slices.deletion, changes);
        }
        true
    }

    /// Records that [`Slices::read`] has found damage. The deletion stays due.
    pub(crate) fn fail_slices(&mut self, slices: &Slices, error: StoreError) {
        if self.is_pinned_by(&slices.pin) {
            self.window.set_deletion_damage(error);
        }
    }

    /// Returns the damage that keeps the oldest deletion from finishing.
    pub(crate) fn deletion_damage(&self) -> Option<&StoreError> {
        self.due_deletions().next()?.damage.as_ref()
    }

    /// Returns the version up to which changes may be flushed.
    pub(super) fn flushable(&self) -> Version {
        let Some(deletion) = self.due_deletions().next() else { return self.committed() };
        let end = self.window.flush_end_before(deletion.version);
        end.unwrap_or_default().max(self.durable().version)
    }

    /// Returns the version of the first deletion after `after` that a feed of these ranges must wait for.
    pub(super) fn awaited_deletion(&self, ranges: &[KeyRange], after: Version) -> Option<Version> {
        let concerns = |deletion: &&Deletion| {
            deletion.version > after
                && ranges.iter().any(|range| range.intersection(&deletion.range).is_some())
        };
        self.due_deletions().find(concerns).map(|deletion| deletion.version)
    }
}
