//! The state of one tag's [large values](crate::large_values).

use plinth_api::storage::RowChange;
use plinth_store::Batch;
use plinth_store::record::RecordError;
use plinth_types::{Key, KeyRange, Row, Tag, Version};

use crate::large_values::ValueWriter;
use crate::large_values::garbage::Replacements;
use crate::value_keys;
use crate::window::{Changes, Window};

/// Knows which large values of a tag are stored separately, so that its window and history may refer to them.
#[derive(Clone, Debug, Default)]
pub struct ValueRefs {
    /// The large values that transactions after this version have written are stored under their versions.
    stored_since: Option<Version>,
    /// The first row that flushes have added to the queue of replaced values, until the collector takes it.
    replaced_from: Option<Version>,
}

impl ValueRefs {
    /// Forgets which values the flushes have stored, because a copy replaces the tag's rows.
    pub(super) fn forget_stored(&mut self) {
        self.stored_since = None;
    }

    /// Returns the version of the first row that flushes have added to the queue of replaced values since the last call.
    pub(crate) fn take_replaced(&mut self) -> Option<Version> {
        self.replaced_from.take()
    }

    /// Adds to a flush the large values that its transactions have written to users' keys, even those that were replaced
    /// again, and queues the replaced ones that are not in files. `changes` are those of the window after `durable`.
    pub(super) fn put(
        &mut self,
        batch: &mut Batch,
        tag: Tag,
        window: &Window,
        durable: Version,
        changes: &Changes,
        writer: ValueWriter<'_>,
    ) -> Result<(), RecordError> {
        self.stored_since.get_or_insert(durable);

        let mut replaced = Replacements::default();
        for (range, version) in &changes.floors {
            if let Some(range) = range.intersection(&KeyRange::user_keys()) {
                replaced.add_range(&range, *version);
            }
        }

        // Unless a large value was written, only the keys that may have had one need a lookup of their chains.
        let inline_bytes = writer.always_inline_bytes();
        let has_large = changes.longest_value > inline_bytes;
        let rows = changes.rows.iter().filter(|row| {
            has_large
                || row.replaces_reference
                || row.replaced_bytes.is_none_or(|bytes| bytes > inline_bytes)
        });
        for key in rows.map(|row| &row.key).filter(|key| !key.is_system()) {
            let mut previous = None;
            for item in window.items_between(key, durable, changes.version) {
                if let Some(previous) = previous {
                    replaced.add_row(key, previous, item.version);
                }
                if let Some(row) = item.row()
                    && item.version > durable
                    && writer.separates(key, row)
                {
                    item.set_place(writer.put(batch, key, row, item.version)?);
                }
                previous = item.row().filter(|row| writer.is_large(row) && item.place().is_none());
            }
        }

        let first_queued = replaced.put(batch, tag, writer)?;
        self.replaced_from = self.replaced_from.into_iter().chain(first_queued).min();
        Ok(())
    }

    /// Returns a change with references in place of the values that are stored separately, if it has any such value.
    pub(super) fn with_references(
        &self,
        window: &Window,
        change: &RowChange,
        writer: ValueWriter<'_>,
    ) -> Option<RowChange> {
        let reference = |row: &Option<Row>, version: Version| {
            self.reference(window, &change.key, row.as_ref()?, version, writer)
        };
        let row = reference(&change.row, change.version);
        let previous = reference(&change.previous, change.version.minus(1));
        if row.is_none() && previous.is_none() {
            return None;
        }

        Some(RowChange {
            row: row.or_else(|| change.row.clone()),
            previous: previous.or_else(|| change.previous.clone()),
            ..change.clone()
        })
    }

    /// Returns the reference to a whole row, if that is the key's at a version, and [`ValueRefs::put`] has stored it. That
    /// excludes a row that its own transaction has replaced, and one that was read whole from the disk, where it may not
    /// be separate.
    fn reference(
        &self,
        window: &Window,
        key: &Key,
        row: &Row,
        version: Version,
        writer: ValueWriter<'_>,
    ) -> Option<Row> {
        if row.is_value_omitted()
            || !writer.separates(key, row)
            || value_keys::version_of(key.as_bytes(), row) == Version::ZERO
        {
            return None;
        }
        let item = window.item_at(key, version)?;
        if item.version <= self.stored_since? || item.row() != Some(row) {
            return None;
        }

        match item.place() {
            Some(place) if writer.may_refer_to(place) => Some(place.stub(row)),
            None if writer.is_large(row) => Some(row.clone().limited(0)),
            _ => None,
        }
    }
}
