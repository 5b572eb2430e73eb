//! Large range deletions, which are applied in slices.
//!
//! The transaction only [hides](crate::shard::cleared) the range, and records one change for it, as if it exceeded its budget.
//! Reads and later transactions are correct from then on. Once it is committed, another thread reads the hidden rows.
//! Slices then give each key its chain and its change, and the last one lets the disk be seen again.
//!
//! **Until its last slice, a deletion is not flushed, and no feed of its keys passes it.** The disk therefore keeps the row
//! of every key that had no chain at the deletion, and these are exactly the keys whose changes are missing. The result is
//! that of applying the deletion at once. A crash loses only slices, and a new epoch drops only deletions that have none.

use std::sync::Arc;
use std::vec::IntoIter;

use plinth_api::storage::RowChange;
use plinth_store::{Reader, StoreError};
use plinth_types::{Key, KeyRange, Row, Version};

use super::budget::{ClearedRows, RowBudget};
use super::item::Content;
use super::{Window, chains};
use crate::format::tables::{OnDisk, USER};
use crate::shard::pins::WindowPin;

/// A deletion that awaits its last slice.
#[derive(Clone, Debug)]
pub(crate) struct Deletion {
    pub(crate) version: Version,
    /// The users' keys that it hides.
    pub(crate) range: KeyRange,
    pub(crate) budget: RowBudget,
    /// The keys that had chains, in order. The transaction has dealt with them, and their rows on disk may be out of date.
    pub(super) chained: Arc<[Key]>,
    /// The number of changes that the transaction has recorded for those keys, just before the change of the range.
    pub(crate) recorded: usize,
    /// The damage that a read of its rows has found.
    pub(crate) damage: Option<StoreError>,
}

/// The work that remains of a deletion.
#[derive(Debug)]
pub struct Slices {
    pub(crate) deletion: Deletion,
    /// Keeps the value files that the rows refer to.
    pub(crate) pin: WindowPin,
    /// The rows that no slice has taken. Without any, the range stays removed as a whole.
    rest: Option<IntoIter<(Key, Content)>>,
    lacks_values: bool,
    /// The changes of the slices so far, in key order.
    changes: Vec<RowChange>,
}

impl Slices {
    pub(crate) fn new(deletion: Deletion, pin: WindowPin) -> Slices {
        Slices { deletion, pin, rest: None, lacks_values: false, changes: Vec::new() }
    }

    /// Reads the hidden rows within the deletion's budget, before the first slice. Blocks.
    ///
    /// # Errors
    /// The disk fails. No slice may follow then, but the deletion can be begun again.
    pub fn read(&mut self, store: &dyn Reader) -> Result<(), StoreError> {
        let Deletion { range, budget, chained, .. } = &mut self.deletion;
        let base = OnDisk { store, table: USER };
        let stored = budget.read_cleared(&base, std::slice::from_ref(range))?;
        if matches!(stored, ClearedRows::TooMany) {
            return Ok(());
        }

        self.lacks_values = matches!(stored, ClearedRows::Keys(_));
        let mut rows = stored.into_contents();
        rows.retain(|(key, _)| chained.binary_search(key).is_err());
        self.changes.reserve_exact(rows.len());
        self.rest = Some(rows.into_iter());
        Ok(())
    }

    /// Takes the changes that replace that of the range, or returns `None` if the range stays removed as a whole.
    pub(crate) fn take_changes(&mut self) -> Option<Vec<RowChange>> {
        self.rest.take().map(|_| std::mem::take(&mut self.changes))
    }
}

impl Window {
    /// Lets later transactions leave the ranges with more than so many stored keys to slices.
    pub(crate) fn set_slice_keys(&mut self, keys: Option<usize>) {
        self.slice_keys = keys;
    }

    /// Returns the deletions up to a version that await their last slice, oldest first.
    pub(crate) fn deletions(&self, through: Version) -> impl Iterator<Item = &Deletion> {
        self.deletions.iter().take_while(move |deletion| deletion.version <= through)
    }

    /// Records that the rows of the oldest deletion are damaged.
    pub(crate) fn set_deletion_damage(&mut self, error: StoreError) {
        if let Some(oldest) = self.deletions.front_mut() {
            oldest.damage = Some(error);
        }
    }

    /// Returns the last version before this one after which a flush may end, if the window has any.
    pub(crate) fn flush_end_before(&self, version: Version) -> Option<Version> {
        let earlier = self.steps.range(..self.steps.partition_point(|step| step.version < version));
        earlier.rev().find(|step| step.may_end_flush).map(|step| step.version)
    }

    /// Applies the oldest deletion to up to `keys` further keys. Returns true if that was its last slice.
    pub(crate) fn apply_slice(&mut self, slices: &mut Slices, keys: usize) -> bool {
        let Slices { deletion, rest, lacks_values, changes, .. } = slices;
        let version = deletion.version;
        let range = &deletion.range;
        let is_oldest = |oldest: &Deletion| oldest.version == version && oldest.range == *range;
        assert!(self.deletions.front().is_some_and(is_oldest), "a slice is out of turn");

        if let Some(rest) = rest {
            for (key, stored) in rest.by_ref().take(keys) {
                let previous = self.remove_hidden(&key, stored, version);
                let is_previous_lost = previous.is_none();
                // A later transaction has begun this key's chain, and left its row on disk.
                if is_previous_lost && !*lacks_values {
                    self.step_at(version).unread.push(KeyRange::single(&key));
                }
                changes.push(RowChange {
                    version,
                    key,
                    row: None,
                    previous,
                    is_previous_lost,
                    to: None,
                });
            }
            if rest.len() > 0 {
                return false;
            }

            // Every stored key of the range has a chain now.
            self.unhide(std::slice::from_ref(range));
            let step = self.step_at(version);
            step.cleared.retain(|part| part != range);
            step.emptied.push(range.clone());
            if *lacks_values {
                step.unread.push(range.clone());
            }
        }
        self.deletions.pop_front();
        true
    }

    /// Gives a key that was hidden at `version` its chain, and returns its row before that, if it is kept.
    fn remove_hidden(&mut self, key: &Key, stored: Content, version: Version) -> Option<Row> {
        // A later write of the key has already put the deletion into its chain.
        if let Some(chain) = self.chains.get(key) {
            return chains::at(chain, version.minus(1)).flatten().cloned();
        }

        let previous = stored.row().cloned();
        let is_hidden = self.begin_chain(key, stored);
        assert!(is_hidden, "a slice has a key that its deletion does not hide");

        // The flush need not visit the key.
        let step = self.step_at(version);
        step.flush_bytes += previous.as_ref().map_or(0, |row| row.value.0.len());
        step.swept.extend(step.keys.pop());
        previous
    }
}
