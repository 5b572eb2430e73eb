//! The *scrub*: the part of the replica check that reads what the checksums of rows do not cover.
//!
//! Replicas store their history differently, so it cannot be compared. Each storage verifies its own: first the table
//! `meta`, and then each segment. The director paces the steps. The position stays here,
//! so a pass continues across recoveries, and begins again after a restart.
//!
//! The director also polls for damage that the storage has met by itself. A failed read is only a
//! suspicion, because the error may pass or the row may be replaced. It is reported until the pass
//! that it causes has compared the rows, and that pass decides whether the replica is rebuilt.

use std::sync::Arc;

use plinth_api::check::{ScrubProgress, ScrubRequest};
use plinth_service::Reply;
use plinth_store::{Direction, Reader, Rows, ScanLimit, StoreError, Table};
use plinth_types::{Key, KeyRange, RangeSet};

use crate::format::history::scrub::{ArchiveView, SegmentScrub};
use crate::format::tables::{self, META};
use crate::format::value_files::Reference;
use crate::refusal::Refusal;
use crate::shard::stream::Stream;
use crate::support::background::InFlight;
use crate::support::command::{refuse, respond};
use crate::support::env::Env;
use crate::support::shards::Shards;

/// Each read counts as at least this many bytes.
const SEEK_COST: usize = 4 << 10;

pub(crate) struct Scrubber {
    env: Arc<Env>,
    /// `None` before the first pass, and while a step has it.
    cursor: Option<Cursor>,
    step: InFlight<Box<ScrubStep>>,
}

/// The work that remains of one pass.
struct Cursor {
    pass: u64,
    meta: Option<KeyRange>,
    /// The segments that existed when the pass began. The last one is next.
    segments: Vec<SegmentScrub>,
}

/// A step that has finished.
pub(crate) struct ScrubStep {
    cursor: Cursor,
    archives: Vec<ArchiveView>,
    result: Result<(), StoreError>,
    reply: Reply<ScrubProgress>,
}

impl Scrubber {
    pub(crate) fn new(env: Arc<Env>) -> Scrubber {
        Scrubber { env, cursor: None, step: InFlight::new() }
    }

    /// Begins a step, unless damage is already known. `damaged_row` is one that a commit or a census has come upon.
    pub(crate) fn start(
        &mut self,
        shards: &Shards,
        damaged_row: Option<StoreError>,
        request: ScrubRequest,
        reply: Reply<ScrubProgress>,
    ) {
        if let Err(refusal) = self.admit(shards, damaged_row, request) {
            return refuse(reply, refusal);
        }
        let Some(pass) = request.pass else {
            let failed_read = self.env.store.failed_read().clone();
            return match failed_read {
                Some(error) => refuse(reply, error.into()),
                None => respond(reply, Ok(ScrubProgress { is_done: true })),
            };
        };
        if self.step.len() > 0 {
            return refuse(reply, Refusal::Starting("the previous step is still reading the disk"));
        }

        let archives = archives(shards);
        let cursor = self.cursor.take().filter(|it| it.pass == pass);
        if cursor.is_none() {
            // The pass has compared the rows, and will now read everything else.
            *self.env.store.failed_read() = None;
        }
        let mut cursor = cursor.unwrap_or_else(|| Cursor::new(pass, &archives));
        let budget = self.env.limits.scrub_bytes;
        self.step.push(self.env.read_archive(move |store| {
            let result = cursor.advance(store, &archives, budget);
            Box::new(ScrubStep { cursor, archives, result, reply })
        }));
    }

    fn admit(
        &self,
        shards: &Shards,
        damaged_row: Option<StoreError>,
        request: ScrubRequest,
    ) -> Result<(), Refusal> {
        if request.store != self.env.id {
            return Err(Refusal::OtherStore { asked: request.store, here: self.env.id });
        }
        shards.orders().serves(request.epoch)?;
        let damage = damaged_row.or_else(|| self.env.store.rows().damage());
        damage.map_or(Ok(()), |damage| Err(damage.into()))
    }

    /// Returns the corrupt value of the history at which the pass has stopped.
    pub(crate) fn damaged_value(&self) -> Option<&Reference> {
        self.cursor.as_ref()?.damaged_value()
    }

    pub(crate) async fn scrubbed(&mut self) -> Box<ScrubStep> {
        self.step.next().await
    }

    /// Responds to a step. The cursor stays at an error, so the next step repeats the read.
    pub(crate) fn finish(&mut self, shards: &Shards, step: ScrubStep) {
        let ScrubStep { cursor, archives: before, result, reply } = step;

        // Expiry, a split or a new copy may have deleted the segment or its values during the read.
        let is_stale = || {
            let segment = cursor.segments.last().filter(|_| cursor.has_read_tables());
            let archive = segment.and_then(|segment| before.iter().find(|it| it.has(segment)));
            archive.is_some_and(|it| !archives(shards).iter().any(|now| it.is_unchanged(now)))
        };
        match result {
            Err(error) if !is_stale() => {
                // With the key, the director can have the value repaired.
                let refusal = match cursor.damaged_value() {
                    Some(value) => Refusal::DamagedKey(value.key.clone(), error),
                    None => Refusal::from(error),
                };
                refusal.mark_if_inconsistent(self.env.context.runtime());
                refuse(reply, refusal);
            }
            _ => respond(reply, Ok(ScrubProgress { is_done: cursor.is_done() })),
        }
        self.cursor = Some(cursor);
    }
}

/// Returns the archives that requests can read.
fn archives(shards: &Shards) -> Vec<ArchiveView> {
    let is_served = |it: &&Stream| {
        it.generation().is_some() && it.copy().is_none() && !it.is_joining() && !it.is_retired()
    };
    let view = |it: &Stream| ArchiveView::new(it.tag(), it.ranges(), it.archive());
    shards.streams().filter(is_served).map(view).collect()
}

impl Cursor {
    fn new(pass: u64, archives: &[ArchiveView]) -> Cursor {
        Cursor {
            pass,
            meta: Some(KeyRange::all()),
            segments: archives.iter().flat_map(ArchiveView::scrubs).collect(),
        }
    }

    fn damaged_value(&self) -> Option<&Reference> {
        self.segments.last()?.damaged_value()
    }

    fn has_read_tables(&self) -> bool {
        self.meta.is_none()
    }

    fn is_done(&self) -> bool {
        self.has_read_tables() && self.segments.is_empty()
    }

    /// Reads about `budget` bytes. Blocks.
    fn advance(
        &mut self,
        store: &dyn Reader,
        archives: &[ArchiveView],
        mut budget: usize,
    ) -> Result<(), StoreError> {
        // The tags' own segments are read later. They may also grow faster than this scan would advance.
        let own_rows: Vec<KeyRange> = archives.iter().filter_map(ArchiveView::own_rows).collect();
        let own_rows: RangeSet = own_rows.iter().collect();

        while budget > 0 {
            if let Some(rest) = &self.meta {
                let gap = own_rows.gaps(rest).into_iter().next();
                let Some(gap) = gap else {
                    self.meta = None;
                    continue;
                };
                let (_, rest) = scan(store, META, &gap, &mut budget)?;
                self.meta =
                    rest.map(|it| it.from).or(gap.to).map(|from| KeyRange { from, to: None });
            } else if let Some(segment) = self.segments.last_mut() {
                let archive = archives.iter().find(|it| it.has(segment));
                if archive.map_or(Ok(true), |it| segment.step(store, it, &mut budget))? {
                    self.segments.pop();
                }
            } else {
                break;
            }
            budget = budget.saturating_sub(SEEK_COST);
        }
        Ok(())
    }
}

/// Returns the first rows of a range from the disk, and the remainder of the range.
fn scan(
    store: &dyn Reader,
    table: Table,
    range: &KeyRange,
    budget: &mut usize,
) -> Result<(Rows, Option<KeyRange>), StoreError> {
    let (from, to) = (range.from.as_bytes(), range.to.as_ref().map(Key::as_bytes));
    let scanned = store.scan_part(table, from, to, Direction::Forward, ScanLimit::BULK)?;
    *budget = budget.saturating_sub(tables::stored_bytes(&scanned.rows));
    let (_, rest) = tables::split(range, &scanned, Direction::Forward);
    Ok((scanned.rows, rest))
}
