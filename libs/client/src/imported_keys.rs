//! The rules for a key that is imported with its revisions. No I/O.

use plinth_api::import::{ImportedKey, REVISION_LIMIT};
use plinth_types::{KEY_LIMIT, Key, LARGE_VALUE_LIMIT, Version};

use crate::transaction::LEASED_KEY_LIMIT;

/// The most bytes of a key that an error shows.
const SHOWN_BYTES: usize = 100;

/// Checks that a cluster can store a key of an etcd at `revision`. A dry run and the gateway both decide by this.
///
/// # Errors
/// A sentence that names the key and its fault.
pub fn check_imported_key(imported: &ImportedKey, revision: Version) -> Result<(), String> {
    let ImportedKey { ref key, ref value, created, changed, count, lease } = *imported;
    let (key_bytes, value_bytes) = (key.0.len(), value.0.len());
    let key_limit = if lease == 0 { KEY_LIMIT } else { LEASED_KEY_LIMIT };
    let is_ordered = Version::ZERO < created && created <= changed && changed <= revision;

    let fault = if key.is_system() {
        r"begins with \xff, which is reserved".to_owned()
    } else if key_bytes > key_limit {
        format!("has {key_bytes} bytes, but the limit is {key_limit}")
    } else if value_bytes > LARGE_VALUE_LIMIT {
        format!("has a value of {value_bytes} bytes, but the limit is {LARGE_VALUE_LIMIT}")
    } else if !is_ordered {
        format!("needs 0 < created <= changed <= {revision}, but has {created} and {changed}")
    } else if !(1..=REVISION_LIMIT.0).contains(&count) {
        format!("has a count of {count}, but needs one from 1 to {REVISION_LIMIT}")
    } else {
        return Ok(());
    };

    let shown = Key(key.0.slice(..key_bytes.min(SHOWN_BYTES)));
    Err(format!("the key '{shown}' {fault}"))
}
