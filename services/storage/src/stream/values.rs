//! The part of a flush that concerns [large values](crate::large_values), from format level 17 on.

use plinth_api::storage::RowChange;
use plinth_store::Batch;
use plinth_store::record::RecordError;
use plinth_types::{Key, KeyRange, Row, Version};

use super::Stream;
use crate::large_values::ValueWriter;
use crate::large_values::garbage::Replacements;
use crate::value_keys;
use crate::window::Changes;

impl Stream {
    /// Lets later transactions keep stubs instead of the large values that they replace. Every later flush must then be
    /// [`Versioned`](crate::large_values::ValueFormat::Versioned).
    pub fn keep_references(&mut self, keeps: bool) {
        self.keeps_references = keeps;
    }

    /// Adds the large values that a flush's transactions have written to users' keys, even those that were replaced again,
    /// and queues the replaced ones. Returns the version of the queue's first new row.
    pub(super) fn put_values(
        &self,
        batch: &mut Batch,
        changes: &Changes,
        writer: ValueWriter,
    ) -> Result<Option<Version>, RecordError> {
        let mut replaced = Replacements::default();
        for (range, version) in &changes.floors {
            if let Some(range) = range.intersection(&KeyRange::user_keys()) {
                replaced.add_range(&range, *version);
            }
        }

        // Unless a large value was written, only the keys that had a value need a lookup of their chains.
        let (durable, has_large) = (self.durable.version, writer.separates(changes.longest_value));
        let rows = changes.rows.iter().filter(|it| has_large || it.replaced_bytes != Some(0));
        for key in rows.map(|it| &it.key).filter(|key| !key.is_system()) {
            let mut previous = None;
            for (version, row) in self.window.rows_between(key, durable, changes.version) {
                let row = row.filter(|row| writer.is_large(row));
                if let Some(previous) = std::mem::replace(&mut previous, row) {
                    replaced.add_row(key, previous, version);
                }
                if let Some(row) = row.filter(|_| version > durable) {
                    writer.put(batch, key, row, version)?;
                }
            }
        }
        replaced.put(batch, self.tag, writer)
    }

    /// Returns a change with references in place of the values that are stored separately, if it has any such value.
    pub(super) fn with_references(
        &self,
        change: &RowChange,
        writer: ValueWriter,
    ) -> Option<RowChange> {
        let reference = |row: &Option<Row>, version: Version| {
            let row = row
                .as_ref()
                .filter(|it| writer.is_large(it) && self.has_stored(&change.key, it, version));
            row.map(|row| row.clone().limited(0))
        };
        let row = reference(&change.row, change.version);
        let previous = reference(&change.previous, change.version.minus(1));

        (row.is_some() || previous.is_some()).then(|| RowChange {
            row: row.or_else(|| change.row.clone()),
            previous: previous.or_else(|| change.previous.clone()),
            ..change.clone()
        })
    }

    /// Returns true if a large row is the key's at a version, and [`Stream::put_values`] has stored it. That excludes a row
    /// that its own transaction has replaced, and one that was read whole from the disk, where it may not be separate.
    fn has_stored(&self, key: &Key, row: &Row, version: Version) -> bool {
        let is_stored = |(written, stored): (Version, Option<&Row>)| {
            self.values_since.is_some_and(|since| written > since) && stored == Some(row)
        };
        value_keys::version_of(key.as_bytes(), row) > Version::ZERO
            && self.window.rows_between(key, version, version).any(is_stored)
    }

    /// Counts the large values that the flush in flight has removed unread towards the limits of the history.
    pub(crate) fn charge_history(&mut self, bytes: u64) {
        self.archive.charge(bytes);
    }

    /// Returns the version of the first row that flushes have added to the queue of replaced values since the last call.
    pub(crate) fn take_replaced(&mut self) -> Option<Version> {
        self.replaced_from.take()
    }

    /// Returns the version up to which the history refers to no value that has been replaced.
    #[must_use]
    pub fn unreferenced_through(&self) -> Version {
        if self.copy.is_some() {
            return Version::ZERO;
        }
        self.archive.durable_start().min(self.durable.version)
    }

    /// Refuses the window's reads below a durable version, so that the values which only they need can be deleted.
    pub fn refuse_reads_below(&mut self, version: Version) {
        assert!(
            version <= self.durable.version,
            "the store would not have the oldest readable version"
        );
        self.oldest = self.oldest.max(version);
    }
}
