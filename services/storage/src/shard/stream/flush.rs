//! Steps of a tag's durable state: when one is due, and what it writes.

use plinth_store::Batch;
use plinth_store::record::RecordError;
use plinth_types::{Epoch, KeyRange, RangeSet, Tag, Version};

use super::history::FlushSpan;
use super::{Stream, Term};
use crate::format::history::archive::Retention;
use crate::format::large_values::ValueWriter;
use crate::format::records::{self, Position};
use crate::format::row;
use crate::format::tables::{self, USER};
use crate::shard::window::{ChangedRow, Changes, Item, Window};

/// A step of the durable state.
#[derive(Clone, Debug)]
pub struct Flush {
    /// What to write, atomically.
    pub batch: Batch,
    /// Whether the limit left committed changes for the next step.
    pub is_partial: bool,
    /// Ranges whose rows it removes unread. Their large values stay on disk for the history.
    pub unread: Vec<KeyRange>,
}

/// How soon the durable state is to follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Nothing is to be written, or a write is under way.
    None,
    /// One of several shards has only its version to record.
    Eventually,
    /// It may wait for more.
    Soon,
    /// At once.
    Now,
}

impl Stream {
    /// How soon a [`Stream::flush`] is due.
    #[must_use]
    pub fn urgency(&self) -> Urgency {
        let (durable, target) = (self.durable().version, self.flushable());
        if self.is_writing()
            || (target <= durable && !self.history.needs_flush())
            || self.term.is_none()
        {
            Urgency::None
        } else if let Some(end) = self.end() {
            match () {
                () if durable >= end => Urgency::None,
                // Reads of its children are waiting.
                () if target >= end => Urgency::Now,
                () => Urgency::Soon,
            }
        } else if self.tag == Tag::SYSTEM && self.window.changed(durable, target) {
            Urgency::Now
        } else if self.is_only_passing_versions() {
            Urgency::Eventually
        } else {
            Urgency::Soon
        }
    }

    fn is_only_passing_versions(&self) -> bool {
        let durable = self.durable().version;
        self.is_partial()
            && self.is_readable()
            && !self.history.needs_flush()
            && self.generation().is_some_and(|generation| durable >= generation.first_version)
            && self.window.next_change(durable).is_none()
    }

    /// Whether what the epoch begins with is yet to come to the disk.
    #[must_use]
    pub fn awaits_first_version(&self) -> bool {
        let Some(Term { generation, joining: false, .. }) = &self.term else { return false };
        let (first, durable) = (generation.first_version, self.durable().version);
        let has_nothing = self.version() >= first && !self.window.changed(durable, self.version());
        self.copy.is_none() && durable < first && !has_nothing
    }

    /// Begins the next step of the durable state, of about `limit` bytes; one at a time.
    /// [`Stream::flushed`] or [`Stream::unflushed`] follows.
    ///
    /// # Errors
    /// The record can't be written, which is a bug.
    pub fn flush(
        &mut self,
        limit: usize,
        writer: ValueWriter<'_>,
        retention: &Retention,
    ) -> Result<Option<Flush>, RecordError> {
        if self.urgency() == Urgency::None {
            return Ok(None);
        }
        let durable = self.durable().version;
        let changes = self.window.changes(durable, self.flushable(), limit);
        let version = changes.version;
        let position = Position { epoch: self.epoch_at(version), version };
        assert!(
            version <= self.known_committed(),
            "only what is known to be committed is made durable"
        );
        assert!(self.window.deletions(version).next().is_none(), "a flush overtakes slices");

        // The system shard has a table of its own, without large values or history.
        let has_values = self.tag != Tag::SYSTEM;
        let mut batch = Batch::new();
        if has_values {
            self.values.put(&mut batch, &self.window, durable, &changes, writer);
        }

        // From now on the disk may have lost rows that older reads would need.
        self.history.raise_range_floors(&changes.floors);
        let unread = changes.floors.iter().filter(|_| has_values).map(|it| it.0.clone()).collect();
        put_rows(&mut batch, self.tag, &self.window, changes, writer);
        self.archive_changes(&mut batch, version, writer, retention)?;

        match &mut self.copy {
            Some(copy) => {
                copy.applied(position);
                copy.put(&mut batch, self.tag)?;
            }
            None => records::put_position(&mut batch, self.tag, position)?,
        }
        self.positions.begin_write(position);
        Ok(Some(Flush { batch, is_partial: version < self.flushable(), unread }))
    }

    fn archive_changes(
        &mut self,
        batch: &mut Batch,
        through: Version,
        writer: ValueWriter<'_>,
        retention: &Retention,
    ) -> Result<(), RecordError> {
        if self.copy.as_ref().is_some_and(|copy| !copy.is_whole_at(through)) {
            // An incomplete copy is no state that the cluster ever had.
            self.history.skip_flush();
            return Ok(());
        }

        let span = FlushSpan {
            tag: self.tag,
            after: self.durable().version,
            through,
            window_floor: self.positions.oldest(),
        };
        self.history.begin_flush(batch, span, retention, |change| {
            self.values.with_references(&self.window, change, writer)
        })
    }

    fn epoch_at(&self, version: Version) -> Epoch {
        match self.generation() {
            Some(generation) if version >= generation.first_version => generation.epoch,
            _ => self.window.epoch_at(version).unwrap_or_default().max(self.durable().epoch),
        }
    }

    /// Records that the step in flight is durable.
    pub fn flushed(&mut self, window_bytes: usize) {
        let Some(written) = self.positions.writing() else { return };
        let before = self.durable().version;

        self.counter.advance(&self.window, before, written.version);
        self.positions.finish_write();
        self.history.flushed();
        self.window.flushed();
        self.copy.take_if(|copy| copy.is_whole_at(written.version));
        self.evict(window_bytes);
    }

    /// Records that the step in flight did not happen.
    pub fn unflushed(&mut self) {
        self.positions.abandon_write();
        self.history.unflushed();
    }
}

/// Adds the net changes of the rows, whose large values must be in the batch.
fn put_rows(
    batch: &mut Batch,
    tag: Tag,
    window: &Window,
    changes: Changes,
    writer: ValueWriter<'_>,
) {
    let table = tables::table(tag);
    for range in &changes.cleared {
        batch.delete_range(table, range.from.0.clone(), tables::end_of(range).0);
    }

    let cleared: RangeSet = changes.cleared.iter().collect();
    let rows = changes.rows.into_iter().filter(|it| it.row.is_some() || !cleared.contains(&it.key));
    for ChangedRow { key, row } in rows {
        match row {
            Some(row) if table == USER && writer.separates(&key, &row) => {
                let place = window.item_at(&key, changes.version).and_then(Item::place);
                let Some(place) = place else { unreachable!("a value was not stored") };
                batch.put(USER, key.0, row::encode_stub(&place.stub(&row)));
            }
            Some(row) => tables::put_row(batch, tag, key, row),
            None => drop(batch.delete(table, key.0)),
        }
    }
}
