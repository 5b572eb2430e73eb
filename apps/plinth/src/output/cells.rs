//! Formats values for tables. No result contains a control character.

use plinth_types::Key;

use super::duration;
use super::escapes::escape;

/// Formats a key in the form that `--escaped` reads.
pub(crate) fn key(key: &Key) -> String {
    escape(key.as_bytes())
}

/// Formats a name or a message. Backslashes stay single, because a message may quote an escaped key.
pub(crate) fn text(text: &str) -> String {
    text.split('\\').map(|part| escape(part.as_bytes())).collect::<Vec<_>>().join("\\")
}

/// Formats a name that may be unknown or hidden.
pub(crate) fn optional(name: Option<&str>) -> String {
    text(name.unwrap_or("-"))
}

pub(crate) fn milliseconds(ms: u64) -> String {
    if ms < 10_000 { format!("{ms} ms") } else { duration(ms / 1_000) }
}
