//! The row that describes the latest import of etcd. This crate writes it, and status reads it too.

use std::ops::RangeInclusive;
use std::time::Duration;

use plinth_backup::IMPORT_KEY;
use plinth_client::{ClientError, Database};
use plinth_types::{Key, KeyRange, Version};
use serde::{Deserialize, Serialize};

/// The latest import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRow {
    /// Empty if no import may write, as while the keys of one are being discarded.
    pub id: String,
    /// No imported key is newer.
    pub(crate) revision: Version,
    /// True once the import has ended.
    pub is_finished: bool,
    /// The name of the fence behind which the import runs.
    #[serde(default)]
    pub(crate) fence: Option<String>,
    /// True if the fence was closed before any import began behind it.
    #[serde(default)]
    pub(crate) is_unused: bool,
    /// Present if only this prefix is imported, beside other keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Key>,
    /// The version at which the history of the imported keys begins, once the import is finished. The last change is above it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) history_start: Option<Version>,
    /// The revisions that the cluster had reported before the import, which a client cannot tell from etcd's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) own_revisions: Option<RangeInclusive<Version>>,
    /// The version before the first lease was stored. Imported keys can expire from then on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) leases_since: Option<Version>,
}

/// Returns the keys of an import with this prefix, or without one.
pub fn imported_keys(prefix: Option<&Key>) -> KeyRange {
    prefix.map_or_else(KeyRange::user_keys, KeyRange::of_prefix)
}

/// Returns the command that deletes the keys of an import with this prefix, or without one.
pub(crate) fn delete_command(prefix: Option<&Key>) -> String {
    match prefix {
        // A key displays with the escapes of `-e`. A shell would end the argument at a quote, even after a backslash.
        Some(prefix) => {
            format!("plinth delete -e --prefix='{}'", prefix.to_string().replace(r"\'", r"\x27"))
        }
        None => "plinth delete --all".to_owned(),
    }
}

impl ImportRow {
    pub(crate) fn key() -> Key {
        Key::from_static(IMPORT_KEY)
    }

    /// Returns the row at a recent version, if any import has begun.
    pub async fn read(
        database: &Database,
        version: Version,
        within: Duration,
    ) -> Result<Option<ImportRow>, ClientError> {
        let stored = database.get_raw(&ImportRow::key(), version, within).await?;
        Ok(stored.and_then(|value| serde_json::from_slice(value.as_bytes()).ok()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_passes_the_whole_prefix_to_the_command() {
        let command = |prefix: &str| delete_command(Some(&prefix.into()));
        assert_eq!(command("a b/; $c"), "plinth delete -e --prefix='a b/; $c'");
        assert_eq!(command("-o'\\'\n"), r"plinth delete -e --prefix='-o\x27\\\x27\n'");
    }
}
