//! Formats values for tables. No result contains a control character.

use plinth_types::Key;

use super::escapes::escape;
use super::{duration, size};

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

/// Formats a key, or the prefix of a range with a star.
pub(crate) fn key_or_range(key: &Key, is_range: bool) -> String {
    self::key(key) + if is_range { "*" } else { "" }
}

/// Formats a key for a shell, in the form that `-e` reads.
pub(crate) fn quoted(key: &Key) -> String {
    format!("'{}'", escape(key.as_bytes()).replace('\'', "\\x27"))
}

/// Formats an amount of data, as in `2000000 keys, 230.0 MB`.
pub(crate) fn describe_size(keys: u64, bytes: u64) -> String {
    format!("{keys} {}, {}", if keys == 1 { "key" } else { "keys" }, size(bytes))
}

/// Formats items for one cell of a table.
pub(crate) fn comma_separated<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
