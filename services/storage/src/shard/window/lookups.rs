//! Predicts which rows the window will read from the disk, so that they can be fetched together.

use std::time::Duration;

use plinth_store::data_files::FILES;
use plinth_store::{Direction, Table};
use plinth_types::{Key, KeyRange, Mutation, Version};

use super::Window;
use super::chains::at;
use crate::format::tables::{HEADERS, SCAN, VALUES};
use crate::format::value_files::Place;
use crate::format::value_keys;

/// The rows and bytes that the first fetch for a range clear reads.
const CLEARED_ROWS: usize = 2 << 10;
const CLEARED_BYTES: usize = 2 << 20;

/// A read from the disk.
#[derive(Clone, Debug)]
pub(crate) enum Lookup {
    Row(Key),
    /// A row whose value may be cut to this many bytes if memory is short.
    Prefix(Key, usize),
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
            (Lookup::Row(key) | Lookup::Prefix(key, _), Lookup::Row(other)) => key == other,
            (
                Lookup::Scan { range, direction, first, .. },
                Lookup::Scan { range: other, direction: way, first: count, .. },
            ) => (range, direction, first) == (other, way, count),
            _ => false,
        }
    }
}

impl Window {
    /// Adds the lookups that reading a key of a table at a version is likely to need.
    pub(crate) fn lookups_to_read(
        &self,
        (table, key): (Table, &Key),
        version: Version,
        lookups: &mut Vec<(Table, Lookup)>,
    ) {
        let Some(chain) = self.chains.get(key) else {
            return lookups.push((table, Lookup::Row(key.clone())));
        };
        if table != HEADERS
            && let Some(stub) = at(chain, version).flatten().filter(|row| row.is_value_omitted())
        {
            if let Some(place) = Place::of(stub) {
                return lookups.push((FILES, Lookup::Row(Key(place.extent(stub).key()))));
            }
            let places = value_keys::names(key.as_bytes(), stub);
            lookups.extend(places.map(|place| (VALUES, Lookup::Row(Key(place)))));
        }
    }

    /// Returns the lookup that applying a mutation is likely to need. `prefix` returns the bytes of a key's value
    /// that will do, or `None` if the whole row is to be fetched.
    pub(crate) fn lookup_to_apply(
        &self,
        mutation: &Mutation,
        prefix: impl Fn(&Key) -> Option<usize>,
    ) -> Option<Lookup> {
        match mutation {
            Mutation::Set { key, .. }
            | Mutation::SetLeased { key, .. }
            | Mutation::Clear { key }
            | Mutation::ClearLeased { key, .. }
            | Mutation::Atomic { key, .. }
            | Mutation::Restore { key, .. }
            | Mutation::RestoreRow { key, .. } => {
                self.chains.get(key).is_none().then(|| match prefix(key) {
                    Some(bytes) => Lookup::Prefix(key.clone(), bytes),
                    None => Lookup::Row(key.clone()),
                })
            }
            Mutation::ClearRange(range) => (!range.is_empty()).then(|| Lookup::Scan {
                range: range.clone(),
                direction: Direction::Forward,
                first: SCAN,
                rows: CLEARED_ROWS,
                bytes: CLEARED_BYTES,
            }),
        }
    }
}
