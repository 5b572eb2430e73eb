//! What a transaction does to keys.

use serde::{Deserialize, Serialize};

use crate::{AtomicOp, Key, KeyRange, LeaseId, Row, Value, ValueBytes, Version};

/// One change. A transaction's mutations are applied in their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Mutation {
    /// Sets a key to a value.
    Set {
        /// The key to write.
        key: Key,
        /// The key's new value.
        #[schema(value_type = ValueBytes)]
        value: Value,
    },
    /// Deletes a key.
    Clear {
        /// The key to delete.
        key: Key,
    },
    /// Deletes all keys in a range.
    ClearRange(KeyRange),
    /// Applies an atomic operation to a key's value.
    Atomic {
        /// The key whose value is changed.
        key: Key,
        /// The operation to apply.
        op: AtomicOp,
        /// The operand that is combined with the stored value.
        #[schema(value_type = ValueBytes)]
        operand: Value,
    },
    /// Writes a row from a backup exactly as it was. The key's lease is left alone, and no history is recorded. Only a
    /// cluster that is being restored uses this; it needs format level 10.
    Restore {
        /// The key to write.
        key: Key,
        /// The key's value, or null to delete the key.
        #[schema(value_type = Option<ValueBytes>)]
        value: Option<Value>,
        /// The version that wrote the value in the original cluster, if known.
        changed: Option<Version>,
    },
    /// Sets a key, and names a lease in its row. From format level 13 on, the commit proxy derives this from a `Set` that
    /// is followed by one of the key's lease row. Clients cannot send it.
    SetLeased {
        /// The key to write.
        key: Key,
        /// The key's new value.
        #[schema(value_type = ValueBytes)]
        value: Value,
        /// The id of the key's lease.
        lease: LeaseId,
    },
    /// Writes a row with its whole header. The key's lease row is left alone, and no history is recorded. Needs format
    /// level 13.
    RestoreRow {
        /// The key to write.
        key: Key,
        /// The key's value and header.
        // Boxed, so that the common mutations stay small.
        row: Box<Row>,
    },
    /// Removes a key and its lease row if they name this lease. Needs format level 16.
    ClearLeased {
        /// The key to delete.
        key: Key,
        /// The id of the key's lease.
        lease: LeaseId,
    },
}

impl Mutation {
    /// The keys that it changes.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        match self {
            Mutation::Set { key, .. }
            | Mutation::Clear { key }
            | Mutation::ClearLeased { key, .. }
            | Mutation::Atomic { key, .. }
            | Mutation::Restore { key, .. }
            | Mutation::SetLeased { key, .. }
            | Mutation::RestoreRow { key, .. } => KeyRange::single(key),
            Mutation::ClearRange(range) => range.clone(),
        }
    }

    /// Returns the mutation that restores a row. It needs format level 13 only if the row's header does.
    #[must_use]
    pub fn restore(key: Key, row: Row) -> Mutation {
        if row.has_default_fields() {
            Mutation::Restore { key, value: Some(row.value), changed: row.changed }
        } else {
            Mutation::RestoreRow { key, row: Box::new(row) }
        }
    }

    /// Whether it appends to a value, so that what it writes may be far larger than it is itself.
    #[must_use]
    pub fn is_append(&self) -> bool {
        matches!(self, Mutation::Atomic { op: AtomicOp::AppendIfFits, .. })
    }

    /// Bytes of keys and values in it, as limits count them.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Mutation::Set { key, value }
            | Mutation::SetLeased { key, value, .. }
            | Mutation::Atomic { key, operand: value, .. } => key.0.len() + value.0.len(),
            Mutation::RestoreRow { key, row } => key.0.len() + row.value.0.len(),
            Mutation::Clear { key } | Mutation::ClearLeased { key, .. } => key.0.len(),
            Mutation::Restore { key, value, .. } => {
                key.0.len() + value.as_ref().map_or(0, |value| value.0.len())
            }
            Mutation::ClearRange(range) => {
                range.from.0.len() + range.to.as_ref().map_or(0, |to| to.0.len())
            }
        }
    }
}
