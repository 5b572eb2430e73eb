//! The state of one tag's [large values](crate::format::large_values).

use plinth_api::storage::RowChange;
use plinth_store::Batch;
use plinth_types::{Key, Row, Version};

use crate::format::large_values::ValueWriter;
use crate::shard::window::{Changes, Window};

/// Knows which large values of a tag are stored separately, so that its window and history may refer to them.
#[derive(Clone, Debug, Default)]
pub struct ValueRefs {
    /// The large values that transactions after this version have written are in files.
    stored_since: Option<Version>,
}

impl ValueRefs {
    /// Forgets which values the flushes have stored, because a copy replaces the tag's rows.
    pub(super) fn forget_stored(&mut self) {
        self.stored_since = None;
    }

    /// Adds to a flush the large values that its transactions have written to users' keys, even those that were replaced
    /// again. `changes` are those of the window after `durable`.
    pub(super) fn put(
        &mut self,
        batch: &mut Batch,
        window: &Window,
        durable: Version,
        changes: &Changes,
        writer: ValueWriter<'_>,
    ) {
        self.stored_since.get_or_insert(durable);
        if changes.longest_value <= writer.always_inline_bytes() {
            return;
        }

        for key in changes.rows.iter().map(|row| &row.key).filter(|key| !key.is_system()) {
            for item in window.items_between(key, durable, changes.version) {
                if let Some(row) = item.row()
                    && item.version > durable
                    && writer.separates(key, row)
                {
                    item.set_place(Some(writer.put(batch, key, row)));
                }
            }
        }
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
        if row.is_value_omitted() || !writer.separates(key, row) {
            return None;
        }
        let item = window.item_at(key, version)?;
        if item.version <= self.stored_since? || item.row() != Some(row) {
            return None;
        }

        let place = item.place()?;
        writer.may_refer_to(place).then(|| place.stub(row))
    }
}
