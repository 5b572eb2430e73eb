//! The versions that mark a log's progress.
//!
//! | position | up to this version | at most | a recovery | a restart |
//! |---|---|---|---|---|
//! | `end` | the log has every batch, less what was popped | | lowers it to RV | reads it |
//! | `durable` | those batches are synced | `end` | lowers it to RV | sets it to `end` |
//! | `dropped` | all entries are deleted | `durable` | resets it if a copy brings entries back | resets it |
//! | `spilled` | the remaining entries are only on disk | `end` | never truncates below it | chooses it again |
//! | `compacted` | entries may be missing, or differ from their pushes | `end` | lowers it to RV | resets it |
//! | `known_committed` | every batch is committed | | lowers it to RV | reads it, without the last notices |
//!
//! RV is the recovery version. Every change asserts the third column. Only [settled](Positions::settled) entries are dropped
//! or spilled, except that a large copy goes straight to disk, so that `spilled` briefly exceeds `durable`.
//!
//! A log that has fallen behind learns of versions that it lacks. `known_committed`, a tag's popped version and the
//! generation's recovery version may therefore all exceed `end`.

use plinth_types::Version;

/// The positions in the module's table.
#[derive(Debug, Default)]
pub(crate) struct Positions {
    end: Version,
    durable: Version,
    dropped: Version,
    spilled: Version,
    compacted: Version,
    known_committed: Version,
}

impl Positions {
    /// Returns the positions of a log that has just read its disk.
    pub(crate) fn on_disk(spilled: Version, end: Version, known_committed: Version) -> Positions {
        let positions =
            Positions { end, durable: end, spilled, known_committed, ..Positions::default() };
        positions.assert_order();
        positions
    }

    pub(crate) const fn end(&self) -> Version {
        self.end
    }

    pub(crate) const fn durable(&self) -> Version {
        self.durable
    }

    pub(crate) const fn dropped(&self) -> Version {
        self.dropped
    }

    pub(crate) const fn spilled(&self) -> Version {
        self.spilled
    }

    pub(crate) const fn compacted(&self) -> Version {
        self.compacted
    }

    pub(crate) const fn known_committed(&self) -> Version {
        self.known_committed
    }

    /// Returns the newest version that is both durable and committed. No recovery truncates it.
    pub(crate) fn settled(&self) -> Version {
        self.known_committed.min(self.durable)
    }

    pub(crate) fn advance_end(&mut self, version: Version) {
        assert!(version >= self.end, "only a truncation lowers the end to {version}: {self:?}");
        self.end = version;
    }

    pub(crate) fn advance_durable(&mut self, version: Version) {
        self.durable = self.durable.max(version);
        self.assert_order();
    }

    pub(crate) fn advance_dropped(&mut self, version: Version) {
        self.dropped = self.dropped.max(version);
        self.assert_order();
    }

    pub(crate) fn advance_spilled(&mut self, version: Version) {
        self.spilled = self.spilled.max(version);
        self.assert_order();
    }

    pub(crate) fn advance_compacted(&mut self, version: Version) {
        self.compacted = self.compacted.max(version);
        self.assert_order();
    }

    pub(crate) fn advance_known_committed(&mut self, version: Version) {
        self.known_committed = self.known_committed.max(version);
    }

    /// Records that entries may have been written below the dropped version again.
    pub(crate) fn reset_dropped(&mut self) {
        self.dropped = Version::ZERO;
    }

    /// Records that all remaining entries are in memory.
    pub(crate) fn reset_spilled(&mut self) {
        self.spilled = Version::ZERO;
    }

    /// Resets the positions that describe stored entries, after all of those were discarded.
    pub(crate) fn reset_stored(&mut self) {
        (self.dropped, self.spilled, self.compacted) = Default::default();
    }

    /// Lowers the positions to a recovery version. The log may already end below it.
    pub(crate) fn truncate(&mut self, recovery_version: Version) {
        // `spilled` stays: a recovery keeps what is committed, and nothing else was spilled.
        let Positions { end, durable, dropped, spilled: _, compacted, known_committed } = self;
        for position in [end, durable, dropped, compacted, known_committed] {
            *position = recovery_version.min(*position);
        }
        self.assert_order();
    }

    fn assert_order(&self) {
        let Positions { end, durable, dropped, spilled, compacted, known_committed: _ } = *self;
        assert!(
            dropped <= durable && durable <= end && spilled <= end && compacted <= end,
            "the log's positions are out of order: {self:?}"
        );
    }
}
