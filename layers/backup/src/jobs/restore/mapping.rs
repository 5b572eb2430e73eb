//! Turns a backup's entries into the keys and mutations of a restore. No I/O.

use plinth_types::{Key, KeyRange, Mutation};

use crate::Error;
use crate::format::{Action, Entry};

/// Returns the mutation that repeats an entry with its version and fields.
pub fn exact(Entry { key, version, action }: Entry) -> Mutation {
    let changed = version.filter(|_| !key.is_system());
    match action {
        Action::Set(value) => Mutation::Restore { key, value: Some(value), changed },
        Action::SetRow(value, fields) => Mutation::restore(key, fields.row(value, changed)),
        Action::Clear => Mutation::Restore { key, value: None, changed: None },
        Action::ClearUntil(end) => Mutation::ClearRange(KeyRange::new(key, end)),
    }
}

pub(super) fn bad_name() -> Error {
    let why = "a key is too long or reserved with the new prefix (choose another --into)";
    Error::Refused(why.to_owned())
}

/// Replaces a key's prefix.
pub(super) fn moved(key: &Key, prefix: &Key, into: &Key) -> Key {
    Key::from([into.as_bytes(), key.as_bytes().get(prefix.0.len()..).unwrap_or_default()].concat())
}
