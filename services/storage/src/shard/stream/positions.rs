//! The versions that mark a tag's progress.
//!
//! | position | meaning | at most | a new epoch | a restart |
//! |---|---|---|---|---|
//! | `applied` | every mutation up to here is in the window or on disk | | lowers it to *committed* | sets it to `durable` |
//! | `known_committed` | no recovery drops a version up to here | | keeps it | sets it to `durable` |
//! | `writing` | the state of the store after the write in flight | *committed* | keeps it | forgets it |
//! | `durable` | the state of the store | `writing`, *committed* | keeps it | reads it |
//! | `oldest` | the window serves no read below it | | keeps it | sets it to `durable` |
//!
//! [*Committed*](Positions::committed) is the lower of `applied` and `known_committed`. Either can be ahead: a log serves
//! entries before they are committed, and tells a storage that lags of commits that it has yet to pull. In debug builds,
//! every change that could break the third column asserts it.
//!
//! `oldest` can exceed all the others. In a copy it is the version of the newest page, which the stream has yet to reach,
//! and after a recovery it skips the unused versions before the epoch's first one.

use plinth_types::Version;

use crate::format::records::Position;

/// The positions in the module's table.
#[derive(Clone, Debug)]
pub(crate) struct Positions {
    applied: Version,
    known_committed: Version,
    writing: Option<Position>,
    durable: Position,
    oldest: Version,
}

impl Positions {
    /// Returns the positions of a tag that has nothing in memory.
    pub(super) const fn on_disk(durable: Position, oldest: Version) -> Positions {
        Positions {
            applied: durable.version,
            known_committed: durable.version,
            writing: None,
            durable,
            oldest,
        }
    }

    pub(crate) const fn applied(&self) -> Version {
        self.applied
    }

    pub(crate) const fn known_committed(&self) -> Version {
        self.known_committed
    }

    pub(crate) const fn writing(&self) -> Option<Position> {
        self.writing
    }

    pub(crate) const fn durable(&self) -> Position {
        self.durable
    }

    pub(crate) const fn oldest(&self) -> Version {
        self.oldest
    }

    /// Returns the newest version that is both applied and known to be committed. Flushes and watchers go no further.
    pub(crate) fn committed(&self) -> Version {
        self.applied.min(self.known_committed)
    }

    pub(super) fn advance_applied(&mut self, version: Version) {
        self.applied = self.applied.max(version);
    }

    pub(super) fn advance_known_committed(&mut self, version: Version) {
        self.known_committed = self.known_committed.max(version);
    }

    pub(super) fn advance_oldest(&mut self, version: Version) {
        self.oldest = self.oldest.max(version);
    }

    /// Lowers the applied version, after the window has dropped everything above `version`.
    pub(super) fn drop_above(&mut self, version: Version) {
        self.applied = self.applied.min(version);
        self.assert_order();
    }

    /// Records a write that will bring the store to `position`.
    pub(super) fn begin_write(&mut self, position: Position) {
        self.writing = Some(position);
        self.assert_order();
    }

    /// Records that the write in flight is durable.
    pub(super) fn finish_write(&mut self) {
        self.durable = self.writing.take().unwrap_or(self.durable);
        self.assert_order();
    }

    /// Records that the write in flight did not happen.
    pub(super) fn abandon_write(&mut self) {
        self.writing = None;
    }

    fn assert_order(&self) {
        let writing = self.writing.unwrap_or(self.durable);
        debug_assert!(
            self.durable.version <= writing.version && writing.version <= self.committed(),
            "the stream's positions are out of order: {self:?}"
        );
    }
}
