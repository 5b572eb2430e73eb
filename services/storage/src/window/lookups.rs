//! Predicts which rows the window will read from the disk, so that they can be fetched together.

use std::time::Duration;

use plinth_store::Direction;
use plinth_types::{Key, KeyRange, Mutation};

use super::Window;
use crate::tables::SCAN;

/// About as many rows as a range clear reads before it gives up and hides the whole range.
const CLEARED_ROWS: usize = 16 << 10;
const CLEARED_BYTES: usize = 2 << 20;

/// A read from the disk.
#[derive(Clone, Debug)]
pub(crate) enum Lookup {
    Row(Key),
    /// A row whose value may be left out if memory is short.
    Header(Key),
    Scan {
        range: KeyRange,
        direction: Direction,
        /// Rows that must be read.
        first: usize,
        /// Rows that are worth reading.
        rows: usize,
        /// Bytes that are worth reading.
        bytes: usize,
    },
    /// No row, but a wait for memory for the response.
    Memory {
        bytes: usize,
        wait: Duration,
    },
}

impl Lookup {
    /// Whether both lookups begin with the same read from the store.
    pub(crate) fn starts_like(&self, other: &Lookup) -> bool {
        match (self, other) {
            (Lookup::Row(key) | Lookup::Header(key), Lookup::Row(other)) => key == other,
            (
                Lookup::Scan { range, direction, first, .. },
                Lookup::Scan { range: other, direction: way, first: count, .. },
            ) => (range, direction, first) == (other, way, count),
            _ => false,
        }
    }
}

impl Window {
    /// Returns the lookup that reading a key is likely to need.
    pub(crate) fn lookup_to_read(&self, key: &Key) -> Option<Lookup> {
        self.chains.get(key).is_none().then(|| Lookup::Row(key.clone()))
    }

    /// Returns the lookup that applying a mutation is likely to need. `needs_header` tells of a key that is set whether
    /// its header alone will do.
    pub(crate) fn lookup_to_apply(
        &self,
        mutation: Mutation,
        needs_header: impl Fn(&Key) -> bool,
    ) -> Option<Lookup> {
        match mutation {
            Mutation::Set { key, .. } | Mutation::SetLeased { key, .. } if needs_header(&key) => {
                self.chains.get(&key).is_none().then_some(Lookup::Header(key))
            }
            Mutation::Set { key, .. }
            | Mutation::SetLeased { key, .. }
            | Mutation::Clear { key }
            | Mutation::Atomic { key, .. }
            | Mutation::Restore { key, .. }
            | Mutation::RestoreRow { key, .. } => {
                self.chains.get(&key).is_none().then_some(Lookup::Row(key))
            }
            Mutation::ClearRange(range) => (!range.is_empty()).then_some(Lookup::Scan {
                range,
                direction: Direction::Forward,
                first: SCAN,
                rows: CLEARED_ROWS,
                bytes: CLEARED_BYTES,
            }),
        }
    }
}
