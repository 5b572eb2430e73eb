//! The row that describes the latest import of etcd. This crate writes it, and status reads it too.

use std::ops::RangeInclusive;
use std::time::Duration;

use plinth_api::import::EtcdChanges;
use plinth_backup::IMPORT_KEY;
use plinth_client::{ClientError, Database, RawCommit};
use plinth_data::etcd_history::EtcdHistory;
use plinth_types::{COMPACTED_KEY, Key, KeyRange, Mutation, Value, Version};
use serde::{Deserialize, Serialize};

/// Takes the row's place among the writes of a batch that leaves the row as it is.
const BATCH_KEY: Key = Key::from_static(b"\xff/etcd/import/batch");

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
    pub fence: Option<String>,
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
    /// True while the job of `plinth_follow` writes the keys. No other import may take them over then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_followed: bool,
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

    /// Makes a batch conflict with the commits that store the row, whichever comes first, but not with other batches.
    pub(crate) fn guard_batch(commit: &mut RawCommit) {
        commit.reads.push(KeyRange::single(&ImportRow::key()));
        commit.mutations.push(Mutation::Clear { key: BATCH_KEY });
    }

    /// Adds the row to a commit, which then conflicts if the row has changed or a batch has committed since its read version.
    pub fn store(&self, commit: &mut RawCommit) {
        let key = ImportRow::key();
        commit.reads.extend([KeyRange::single(&key), KeyRange::single(&BATCH_KEY)]);
        let value = Value::from(serde_json::json!(self).to_string().into_bytes());
        commit.mutations.push(Mutation::Set { key, value });
    }

    /// Adds the end of a whole import to a commit. The history begins at `completed`, and all earlier revisions are
    /// compacted, except for the watches that `history` lets continue.
    pub fn finish(
        mut self,
        commit: &mut RawCommit,
        completed: Version,
        history: Option<EtcdHistory>,
    ) -> ImportRow {
        let key = Key::from_static(COMPACTED_KEY);
        commit.reads.push(KeyRange::single(&key));
        commit.mutations.push(Mutation::Set { key, value: completed.to_value() });

        // The summary names the start of the history, so that start cannot be chosen when the fence is lifted.
        if let Some(history) = history {
            self.history_start = Some(completed);
            commit.mutations.push(history.store());
        }
        ImportRow { is_finished: true, is_followed: false, ..self }
    }

    /// Returns the history that a whole import leaves, if it ends at `completed` after these changes.
    pub fn history(&self, changes: EtcdChanges, completed: Version) -> Option<EtcdHistory> {
        Some(EtcdHistory { changes, own_revisions: self.own_revisions.clone()?, completed })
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

    /// Returns true if `later` has read a key that `earlier` writes.
    fn conflicts(earlier: &RawCommit, later: &RawCommit) -> bool {
        earlier.mutations.iter().any(|mutation| match mutation {
            Mutation::Set { key, .. } | Mutation::Clear { key } => {
                later.reads.iter().any(|range| range.contains(key.as_bytes()))
            }
            other => panic!("unexpected: {other:?}"),
        })
    }

    #[test]
    fn a_batch_conflicts_with_other_steps_in_either_order_but_not_with_batches() {
        let (mut batch, mut step) = (RawCommit::default(), RawCommit::default());
        ImportRow::guard_batch(&mut batch);
        ImportRow::default().store(&mut step);

        assert!(conflicts(&step, &batch), "a late batch must not follow the end of its import");
        assert!(conflicts(&batch, &step), "the history must not begin before the last batch");
        assert!(!conflicts(&batch, &batch));
    }

    #[test]
    fn a_shell_passes_the_whole_prefix_to_the_command() {
        let command = |prefix: &str| delete_command(Some(&prefix.into()));
        assert_eq!(command("a b/; $c"), "plinth delete -e --prefix='a b/; $c'");
        assert_eq!(command("-o'\\'\n"), r"plinth delete -e --prefix='-o\x27\\\x27\n'");
    }
}
