//! Counts a tag's keys with the help of its [known blocks](crate::counts).

use plinth_store::StoreError;
use plinth_types::{KeyRange, Version};

use super::Stream;
use crate::counts::{BLOCK_KEYS, Run};
use crate::page::RangePage;

/// A count at an old version skips only runs of this many blocks, because each costs it a request.
const PAST_RUN_BLOCKS: u64 = 8;
const ANY_VERSION: Version = Version(u64::MAX);

impl Stream {
    fn block_keys(&self) -> u64 {
        if self.faults.small_blocks || self.faults.counts_deleted_keys { 2 } else { BLOCK_KEYS }
    }

    /// Counts a range at a readable version until the page ends. `scan` adds the rows of a part of it to another page.
    pub(super) fn count(
        &self,
        range: &KeyRange,
        version: Version,
        page: &mut RangePage,
        scan: impl Fn(&KeyRange, &mut RangePage) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let (mut rest, mut uses_blocks) = (range.clone(), true);
        while !rest.is_empty() {
            // Add the blocks that begin here, and the changes in them that the disk does not reflect.
            let counts = self.counts.borrow();
            let starts_here = uses_blocks && counts.starts_at(&rest.from);
            if let Some(run) = starts_here.then(|| counts.runs(&rest, ANY_VERSION).next()).flatten()
            {
                match self
                    .growth(&run.range(), version)
                    .and_then(|it| run.keys.checked_add_signed(it))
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
                self.add_block(run, version);
            }
            rest.from = to;
        }
        Ok(())
    }

    /// Returns how many more keys a range has at a version than at the durable one, if the window can tell.
    fn growth(&self, range: &KeyRange, version: Version) -> Option<i64> {
        let durable = self.durable.version;
        if self.window.hidden(durable, version).any(|it| it.intersection(range).is_some()) {
            return None;
        }
        self.window.presence_changes(range, durable, version).map(|(_, by)| by).sum()
    }

    /// Keeps the result of a scan at a version.
    fn add_block(&self, run: Run, version: Version) {
        let growth = self.growth(&run.range(), version);
        if let Some(keys) = growth.and_then(|it| run.keys.checked_add_signed(-it)) {
            let block = Run { keys, ..run };
            self.counts.borrow_mut().insert(block, self.durable.version, self.block_keys());
        }
    }

    /// Brings the blocks from the durable version to the one that a flush has just written.
    pub(super) fn advance_counts(&mut self, to: Version) {
        let (from, block_keys) = (self.durable.version, self.block_keys());
        let counts = self.counts.get_mut();
        let Some(span) = counts.span() else { return };

        self.window.hidden(from, to).for_each(|range| counts.forget(range));
        for (key, by) in self.window.presence_changes(&span, from, to) {
            if by != Some(-1) || !self.faults.counts_deleted_keys {
                counts.change(key, by, to, block_keys);
            }
        }
    }

    /// Returns the first long run of a range whose count is known at a durable version.
    pub(crate) fn known_run(&self, range: &KeyRange, version: Version) -> Option<Run> {
        let least = if self.faults.small_blocks { 1 } else { PAST_RUN_BLOCKS * BLOCK_KEYS };
        self.counts.borrow().runs(range, version).find(|run| run.keys >= least)
    }
}
