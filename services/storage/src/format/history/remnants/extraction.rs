//! Copies the changes of quiet tenants from expiring segments into remnants.
//!
//! The users' grants divide the keys into *sections*. Of each expiring period, a section's changes
//! are kept either all or not at all. They are kept if the section then holds no more than remains
//! free of the budget. One section thus never takes more than half of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plinth_api::storage::{HistoryLimits, RowChange};
use plinth_store::{Batch, Reader, StoreError};
use plinth_system_config::{Feature, Permission, Rights, SystemConfig};
use plinth_types::{Key, KeyRange, RangeVersions, ServiceRef, Tag, Version};

use super::{DESCRIPTION_BYTES, Remnant, Remnants, budget};
use crate::format::history::archive::{Archive, ExpiringPeriod, Retention, SEGMENTS};
use crate::format::history::reader::resolve_changes;
use crate::format::history::segment::{
    Chunks, Layout, REMNANT_BIT, SegmentKeys, SegmentPart, damaged,
};
use crate::format::history::writer_ranges::WriterRanges;
use crate::format::large_values::{ValueStore, ValueWriter};
use crate::format::tables::{self, SCAN};

/// The bytes of one period that are kept at most, since they pass through memory.
const PERIOD_BYTES: u64 = 32 << 20;
/// The size of a change beside its keys and values, with its index entry, about.
const CHANGE_OVERHEAD: u64 = 128;
/// The maximum number of dropped ranges in a remnant. Beyond it, neighbours are merged.
const DROPPED_RANGES: usize = 4_096;

/// Returns the first key of each section, in order, or `None` if the cluster keeps no remnants.
pub(crate) fn tenant_borders(config: &SystemConfig<ServiceRef>) -> Option<Arc<[Key]>> {
    let mut borders = BTreeSet::from([Key::default()]);
    for user in config.users.values() {
        for range in Rights::of(user, &config.roles).keys(Permission::Write) {
            borders.insert(range.from);
            borders.extend(range.to.filter(|to| !to.is_system()));
        }
    }
    (config.supports(Feature::Remnants) && borders.len() > 1).then(|| borders.into_iter().collect())
}

/// The reads that save the quiet tenants' changes from one shard's expiring segments. Their result
/// is valid if the archive still has the same floor afterwards.
pub(crate) struct Extraction {
    writer: Tag,
    ranges: Vec<KeyRange>,
    parts: Vec<SegmentPart>,
    writer_ranges: Arc<WriterRanges>,
    range_floors: RangeVersions,
    /// The periods that expire before their time, oldest first.
    periods: Vec<ExpiringPeriod>,
    borders: Arc<[Key]>,
    /// The limits of the whole storage.
    limits: HistoryLimits,
    chunk_bytes: usize,
}

/// The changes that one section has in a period.
#[derive(Clone, Copy, Default)]
struct SectionWrites {
    bytes: u64,
    last: Version,
}

/// The part of a period that is kept.
#[derive(Default)]
struct Selection {
    /// In the order of their versions, with whole values.
    changes: Vec<RowChange>,
    /// The size of those changes, by the number of their section.
    usage: BTreeMap<usize, u64>,
    /// The ranges that lack a change or a replaced row, each up to a version.
    dropped: Vec<(KeyRange, Version)>,
}

impl Extraction {
    /// Prepares the extraction from a tag's changes up to `through`. Returns `None` if they are all
    /// too old to be kept. `retention` has the limits of the whole storage.
    pub(crate) fn new(
        archive: &Archive,
        (tag, ranges): (Tag, &[KeyRange]),
        through: Version,
        borders: Arc<[Key]>,
        retention: &Retention,
    ) -> Option<Extraction> {
        let Retention { now_ms, limits, chunk_bytes, .. } = *retention;
        let mut periods = archive.periods_through(through);
        periods.retain(|period| now_ms.abs_diff(period.last_ms) < limits.ms);

        let users = KeyRange::user_keys();
        let ranges: Vec<_> = ranges.iter().filter_map(|range| range.intersection(&users)).collect();
        if periods.is_empty() || ranges.is_empty() {
            return None;
        }

        Some(Extraction {
            writer: Tag(tag.0 | REMNANT_BIT),
            ranges,
            parts: archive.segments_through(tag, through),
            writer_ranges: archive.writer_ranges(),
            range_floors: archive.range_floors().clone(),
            periods,
            borders,
            limits,
            chunk_bytes,
        })
    }

    /// Overlooks every change. Only a negative control does this.
    pub(crate) fn forget_segments(&mut self) {
        self.parts.clear();
    }

    /// Adds the periods to `remnants`, and returns the write that makes the disk agree. Blocks.
    /// A period that cannot be read leaves a gap, so that damage does not keep it from expiring.
    ///
    /// # Errors
    /// A record cannot be encoded, which is a bug.
    pub(crate) fn run(
        &self,
        store: &ValueStore,
        remnants: &mut Remnants,
    ) -> Result<Batch, StoreError> {
        // After a crash, remnants may already have some of the periods.
        let own = remnants.all.iter().filter(|remnant| remnant.writer == self.writer);
        let known = own.map(|remnant| remnant.through).max().unwrap_or_default();

        let mut batch = Batch::new();
        for period in self.periods.iter().filter(|period| period.through > known) {
            let period = ExpiringPeriod { after: period.after.max(known), ..*period };
            let free = budget(self.limits).checked_sub(remnants.bytes() + DESCRIPTION_BYTES);
            let Some(free) = free.filter(|_| !remnants.has_garbage) else { break };
            match self.select(store, remnants, period, free) {
                Ok(mut selection) => {
                    separate_values(&mut batch, &mut selection.changes, store.remnant_writer());
                    self.add(&mut batch, remnants, period, selection)?;
                }
                Err(error) => tracing::warn!(%error, "cannot keep the history of quiet tenants"),
            }
        }

        for remnant in &remnants.all {
            if remnant.writer == self.writer && remnant.through > known {
                remnant.put(&mut batch).map_err(tables::unsealed)?;
            }
        }
        Ok(batch)
    }

    /// Chooses the sections that fit into `free` bytes, and reads their changes.
    fn select(
        &self,
        store: &dyn Reader,
        remnants: &Remnants,
        period: ExpiringPeriod,
        mut free: u64,
    ) -> Result<Selection, StoreError> {
        let mut selection = Selection::default();

        // A range floor may have replaced an earlier one, so a later floor counts for this period too.
        let floors = self.ranges.iter().flat_map(|range| self.range_floors.overlapping(range));
        for (from, to, version) in floors.filter(|(.., version)| *version > period.after) {
            let range = KeyRange::new(from.clone(), to.clone());
            selection.dropped.push((range, version.min(period.through)));
        }

        // The first pass measures the sections. The removal of a whole range has kept no rows.
        let mut sections = BTreeMap::<usize, SectionWrites>::new();
        self.visit(store, period, &mut |change| match change.to {
            Some(to) => selection.dropped.push((KeyRange::new(change.key, to), change.version)),
            None => {
                let writes = sections.entry(self.section_of(&change.key)).or_default();
                writes.bytes += stored_bytes(&change);
                writes.last = writes.last.max(change.version);
            }
        })?;

        let mut smallest_first = Vec::from_iter(sections);
        smallest_first.sort_by_key(|(_, writes)| writes.bytes);
        let mut selected = 0;
        for (section, SectionWrites { bytes, last }) in smallest_first {
            let from = &self.borders[section];
            let held: u64 = remnants.all.iter().filter_map(|remnant| remnant.usage.get(from)).sum();
            if held + 2 * bytes <= free && selected + bytes <= PERIOD_BYTES {
                selection.usage.insert(section, bytes);
                free -= bytes;
                selected += bytes;
            } else {
                let to = self.borders.get(section + 1).cloned();
                selection.dropped.push((KeyRange { from: from.clone(), to }, last));
            }
        }
        if selection.usage.is_empty() {
            return Ok(selection);
        }

        self.visit(store, period, &mut |change| {
            if change.to.is_none() && selection.usage.contains_key(&self.section_of(&change.key)) {
                selection.changes.push(change);
            }
        })?;
        // The parents of a merge wrote at the same time. The sort is stable, as a transaction needs.
        selection.changes.sort_by_key(|change| change.version);
        resolve_changes(store, &mut selection.changes)?;
        Ok(selection)
    }

    /// Calls `visit` with each change of the shard's keys in a period, one segment after the other.
    fn visit(
        &self,
        store: &dyn Reader,
        period: ExpiringPeriod,
        visit: &mut dyn FnMut(RowChange),
    ) -> Result<(), StoreError> {
        let ExpiringPeriod { after, through, .. } = period;
        for &part in self.parts.iter().filter(|part| part.first <= through && part.last > after) {
            let ranges = self.writer_ranges.restrict(part.writer, &self.ranges);
            let mut chunks = Chunks::new(store, part, after, SCAN);
            while let Some((_, chunk)) = chunks.next()?
                && chunk.first() <= through
            {
                if chunk.after.is_none() {
                    return Err(damaged(
                        "a chunk below format level 17 may lack the rows' versions",
                    ));
                }
                for change in chunk.changes_after(after) {
                    if change.version() <= through && change.may_concern(&ranges) {
                        visit(change.to_change());
                    }
                }
            }
        }
        Ok(())
    }

    fn section_of(&self, key: &Key) -> usize {
        self.borders.partition_point(|border| border <= key) - 1
    }

    /// Extends the shard's newest remnant by a period, or begins another.
    fn add(
        &self,
        batch: &mut Batch,
        remnants: &mut Remnants,
        period: ExpiringPeriod,
        Selection { changes, usage, dropped }: Selection,
    ) -> Result<(), StoreError> {
        // A remnant expires as a whole, so it spans no more time than a segment.
        let open = remnants.all.iter().position(|remnant| {
            (remnant.writer, remnant.through) == (self.writer, period.after)
                && remnant.ranges == self.ranges
                && !remnant.has_expired
                && period.last_ms.abs_diff(remnant.first_ms) < self.limits.ms / SEGMENTS
        });
        let index = open.unwrap_or(remnants.all.len());
        if open.is_none() {
            remnants.all.push(Remnant {
                writer: self.writer,
                ranges: self.ranges.clone(),
                after: period.after,
                through: period.after,
                last: period.after,
                dropped: RangeVersions::default(),
                usage: BTreeMap::new(),
                first_ms: period.first_ms,
                last_ms: period.last_ms,
                has_expired: false,
            });
        }
        let remnant = &mut remnants.all[index];

        // With an entry for every replaced row, a read never has to search a remnant by version.
        let layout = Layout {
            chunk_bytes: self.chunk_bytes,
            index_interval: 1,
            indexes_all: false,
            after: Some(remnant.last),
        };
        let keys = SegmentKeys::new(remnant.writer, remnant.name());
        keys.write(batch, &Vec::from_iter(&changes), layout, &mut None)
            .map_err(tables::unsealed)?;

        remnant.last = changes.last().map_or(remnant.last, |change| change.version);
        remnant.through = period.through;
        remnant.last_ms = period.last_ms;
        for (section, bytes) in usage {
            *remnant.usage.entry(self.borders[section].clone()).or_default() += bytes;
        }
        for (range, version) in dropped {
            remnant.dropped.add_exactly(&range.from, Some(&tables::end_of(&range)), version);
        }
        remnant.dropped.shrink_to(DROPPED_RANGES);
        Ok(())
    }
}

/// Appends the large values of some changes to files, and leaves references in their place.
fn separate_values(batch: &mut Batch, changes: &mut [RowChange], writer: ValueWriter<'_>) {
    for RowChange { key, row, previous, .. } in changes {
        for whole in row.iter_mut().chain(previous) {
            if writer.separates(key, whole) {
                *whole = writer.put(batch, key, whole).stub(whole);
            }
        }
    }
}

/// Returns the size of a change in a remnant, with the copies of its large values.
fn stored_bytes(change: &RowChange) -> u64 {
    let values: usize =
        change.row.iter().chain(&change.previous).map(|row| row.value_bytes()).sum();
    (2 * change.key.0.len() + values) as u64 + CHANGE_OVERHEAD
}
