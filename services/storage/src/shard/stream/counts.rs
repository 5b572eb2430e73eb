//! Counts a tag's keys with the help of its [known blocks](crate::shard::counts).

use std::cell::RefCell;

use plinth_store::StoreError;
use plinth_types::{Key, KeyRange, Version};

use crate::format::page::RangePage;
use crate::shard::counts::{BLOCK_KEYS, KeyCounts, Run};
use crate::shard::window::Window;

/// A count at an old version skips only runs of this many blocks, because each costs it a request.
const PAST_RUN_BLOCKS: u64 = 8;
const ANY_VERSION: Version = Version(u64::MAX);

/// Counts the keys of one tag, and keeps its known blocks exact.
#[derive(Clone, Debug, Default)]
pub struct KeyCounter {
    /// As of the durable version. Reads add to them.
    blocks: RefCell<KeyCounts>,
    has_small_blocks: bool,
}

/// A readable version, and the changes that lead to it from the durable one.
#[derive(Clone, Copy)]
pub(super) struct CountedState<'a> {
    pub(super) window: &'a Window,
    pub(super) durable: Version,
    pub(super) version: Version,
}

impl CountedState<'_> {
    /// Returns how many more keys a range has at the version than at the durable one, if the window can tell.
    fn growth(self, range: &KeyRange) -> Option<i64> {
        let CountedState { window, durable, version } = self;
        if window.hidden(durable, version).any(|hidden| hidden.intersection(range).is_some()) {
            return None;
        }
        window.presence_changes(range, durable, version).map(|(_, by)| by).sum()
    }
}

impl KeyCounter {
    /// Chooses blocks of two keys, so that the few keys of a test fill many.
    pub fn set_small_blocks(&mut self, has_small_blocks: bool) {
        self.has_small_blocks = has_small_blocks;
    }

    fn block_keys(&self) -> u64 {
        if self.has_small_blocks { 2 } else { BLOCK_KEYS }
    }

    /// Forgets all blocks.
    pub(super) fn clear(&mut self) {
        self.blocks = RefCell::default();
    }

    /// Counts a range until the page ends. `scan` adds the rows of a part of it to another page.
    pub(super) fn count(
        &self,
        range: &KeyRange,
        state: CountedState<'_>,
        page: &mut RangePage,
        scan: impl Fn(&KeyRange, &mut RangePage) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut rest = range.clone();
        let mut uses_blocks = true;
        while !rest.is_empty() {
            // Add the blocks that begin here, and the changes in them that the disk does not reflect.
            let counts = self.blocks.borrow();
            let starts_here = uses_blocks && counts.starts_at(&rest.from);
            if let Some(run) = starts_here.then(|| counts.runs(&rest, ANY_VERSION).next()).flatten()
            {
                match state
                    .growth(&run.range())
                    .and_then(|growth| run.keys.checked_add_signed(growth))
                {
                    Some(keys) => {
                        page.add_skipped(keys);
                        rest.from = run.to;
                        continue;
                    }
                    None => uses_blocks = false,
                }
            }
            if page.free_rows() == 0 {
                page.stop_before(KeyRange { from: rest.from, to: page.range().to.clone() });
                break;
            }

            // Scan up to the next boundary, or until there are enough keys for a block.
            let boundary =
                counts.boundary_after(&rest.from).filter(|it| rest.contains(it.as_bytes()));
            let part =
                KeyRange { from: rest.from.clone(), to: boundary.cloned().or(rest.to.clone()) };
            let (is_gap, ends_at_boundary) = (!counts.covers(&part.from), boundary.is_some());
            drop(counts);
            let mut piece = RangePage::counting(part.clone(), self.block_keys() as usize);
            scan(&part, &mut piece)?;
            let scanned = page.add_counted(piece);

            // The few keys at the end of the range are scanned each time, so that odd ranges leave no small blocks.
            let Some(to) = scanned.rest.map(|it| it.from).or(part.to.filter(|_| ends_at_boundary))
            else {
                break;
            };
            let run = Run { from: part.from, to: to.clone(), keys: scanned.count };
            if is_gap {
                self.add_block(run, state);
            }
            rest.from = to;
        }
        Ok(())
    }

    /// Keeps the result of a scan.
    fn add_block(&self, run: Run, state: CountedState<'_>) {
        if let Some(growth) = state.growth(&run.range())
            && let Some(keys) = run.keys.checked_add_signed(-growth)
        {
            let block = Run { keys, ..run };
            self.blocks.borrow_mut().insert(block, state.durable, self.block_keys());
        }
    }

    /// Brings the blocks from the durable version to the one that a flush has just written.
    pub(super) fn advance(&mut self, window: &Window, from: Version, to: Version) {
        let blocks = self.blocks.get_mut();
        let Some(span) = blocks.span() else { return };

        window.hidden(from, to).for_each(|range| blocks.forget(range));
        for (key, by) in window.presence_changes(&span, from, to) {
            self.change(key, by, to);
        }
    }

    /// Records that the flush up to `durable` has changed the number of keys at `key`, or may have.
    pub(crate) fn change(&mut self, key: &Key, by: Option<i64>, durable: Version) {
        let block_keys = self.block_keys();
        self.blocks.get_mut().change(key, by, durable, block_keys);
    }

    /// Returns the first long run of a range whose count is known at a durable version.
    pub(crate) fn known_run(&self, range: &KeyRange, version: Version) -> Option<Run> {
        let least = if self.has_small_blocks { 1 } else { PAST_RUN_BLOCKS * BLOCK_KEYS };
        self.blocks.borrow().runs(range, version).find(|run| run.keys >= least)
    }
}
