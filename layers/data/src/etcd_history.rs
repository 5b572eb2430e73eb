//! Lets the watches of an etcd continue in the cluster that has taken its keys over, if they have missed nothing.
//!
//! The cluster's history begins after the move, and etcd's clients resume at etcd's revisions. One row, `\xff/backup/changed/etcd`,
//! keeps a [summary](EtcdChanges) of the last revisions. It moves a watch to the start of the history in these cases:
//!
//! | the watch resumes after a revision | it continues if |
//! |---|---|
//! | above the one that the cluster has | never: the client may have seen changes that were left behind |
//! | that this cluster has used itself, unless it is etcd's last | never: the client may have watched this cluster while it was empty |
//! | that the summary reaches | no key in its range was deleted since, and none was written |
//! | that etcd had compacted | it has one key, whose row is old enough |
//!
//! Backups do not copy the row, and it counts only for the history that it names.

use std::ops::RangeInclusive;
use std::time::Duration;

use plinth_api::import::EtcdChanges;
use plinth_client::{ClientError, Database};
use plinth_types::{BACKUP_KEYS, Key, KeyRange, Mutation, VERSION_GAP, Value, Version};
use serde::{Deserialize, Serialize};

use crate::first_rows::{FirstRows, is_history_gone};

pub(crate) fn key() -> Key {
    Key::from([BACKUP_KEYS, b"changed/etcd"].concat())
}

/// Returns the revisions that etcd's API of this cluster may have reported so far. Call it before the cluster's version is
/// raised above etcd's revision, or the result includes all of etcd's high revisions.
///
/// # Errors
/// The cluster is unavailable.
pub async fn own_revisions(
    database: &Database,
    within: Duration,
) -> Result<RangeInclusive<Version>, ClientError> {
    let latest = database.latest_change(within).await?;
    let topology = database.topology().ok_or(ClientError::Ended)?;

    // No cluster has a version below the gap. A client may resume *at* a revision, and so after the one before it.
    let first = topology.history_start(latest.version).max(Version(VERSION_GAP));
    Ok(first.minus(1)..=latest.last_change)
}

/// The part of an etcd's history that the cluster remembers.
#[derive(Serialize, Deserialize)]
pub struct EtcdHistory {
    /// The cluster's keys are those of etcd at `changes.through`.
    pub changes: EtcdChanges,
    /// The result of [`own_revisions`].
    pub own_revisions: RangeInclusive<Version>,
    /// The version at which the cluster's history begins. The origin in the configuration must not name a later one.
    pub completed: Version,
}

impl EtcdHistory {
    /// Returns the mutation that stores the row. Commit it before the fence is lifted.
    #[must_use]
    pub fn store(&self) -> Mutation {
        // Every collection has a known length, so this cannot fail.
        Mutation::Set { key: key(), value: postcard::to_vec(self).unwrap_or_default().into() }
    }

    /// Adds the keys that this cluster has deleted between `after` and the start of its history, as it does when an imported
    /// lease ends early. No watch gets those events.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn add_expired_keys(
        &mut self,
        database: &Database,
        mut after: Version,
        within: Duration,
    ) -> Result<(), ClientError> {
        let keys = [KeyRange::user_keys()];
        while after < self.completed {
            let page = match database.row_changes(&keys, after, Duration::ZERO, within).await {
                // Any key may have been deleted.
                Err(error) if is_history_gone(&error) => {
                    self.changes.since = self.completed;
                    return Ok(());
                }
                page => page?,
            };

            for change in &page.changes {
                if change.row.is_none() && change.version <= self.completed {
                    self.changes.deletions.add(&change.key, change.to.as_ref(), change.version);
                }
            }
            after = after.max(page.version);
        }
        Ok(())
    }

    pub(crate) fn decode(value: &Value) -> Option<EtcdHistory> {
        postcard::from_bytes(value.as_bytes()).ok()
    }

    /// Returns true if the range has certainly not changed between `after` and the start of the cluster's history.
    pub(crate) async fn is_unchanged(
        &self,
        rows: &FirstRows<'_>,
        range: &KeyRange,
        after: Version,
    ) -> Result<bool, ClientError> {
        match self.judge(range, after) {
            Verdict::Changed => Ok(false),
            Verdict::UnchangedIfKeyIsOld => rows.is_key_older(range, after).await,
            Verdict::UnchangedIfRowsAreOld(doubtful) => {
                for part in &doubtful {
                    if rows.last_write(part).await?.is_some_and(|written| written > after) {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
        }
    }

    fn judge(&self, range: &KeyRange, after: Version) -> Verdict {
        let EtcdChanges { prefix, since, through, writes, deletions } = &self.changes;

        // Each recovery adds 100 million to the cluster's own revisions, so they can span all of an old etcd's. But an empty
        // cluster reports only one for each epoch, and a client that names exactly etcd's last revision has it from etcd.
        let may_be_own = after < *through && self.own_revisions.contains(&after);
        if after > *through || may_be_own || !KeyRange::of_prefix(prefix).covers(range) {
            return Verdict::Changed;
        }

        if after < *since || deletions.is_after(range, after) {
            return match range.as_single() {
                Some(_) => Verdict::UnchangedIfKeyIsOld,
                None => Verdict::Changed,
            };
        }

        // The summary merges neighbours, so a written range that reaches beyond the watched one proves nothing.
        let mut doubtful = Vec::new();
        for (from, to, revision) in writes.overlapping(range) {
            if revision <= after {
                continue;
            }
            let written = KeyRange::new(from.clone(), to.clone());
            if range.covers(&written) {
                return Verdict::Changed;
            }
            doubtful.extend(range.intersection(&written));
        }
        Verdict::UnchangedIfRowsAreOld(doubtful)
    }
}

/// The summary's knowledge about one watch.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// The watch may have missed an event.
    Changed,
    /// The watch has missed nothing if its only key exists, and has not been written since.
    UnchangedIfKeyIsOld,
    /// The watch has missed nothing if no key in these ranges has been written since.
    UnchangedIfRowsAreOld(Vec<KeyRange>),
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the history of `p/` from revision 10 to 90, in a cluster that has used the revisions 50 to 59 itself.
    fn history() -> EtcdHistory {
        let mut changes = EtcdChanges::at("p/".into(), Version(10));
        changes.add(&"p/written/1".into(), Version(20), false);
        changes.add(&"p/deleted/1".into(), Version(30), true);
        changes.writes.add(&"p/merged/1".into(), Some(&"p/merged/9".into()), Version(40));
        changes.add(&"other".into(), Version(90), false);

        let own_revisions = Version(50)..=Version(59);
        let history = EtcdHistory { changes, own_revisions, completed: Version(1_000) };
        let Mutation::Set { value, .. } = history.store() else { panic!("the row is not set") };
        EtcdHistory::decode(&value).unwrap()
    }

    #[test]
    fn a_range_continues_only_from_a_summarized_revision_after_its_last_change() {
        let history = history();
        for (prefix, after, continues) in [
            ("p/quiet/", 9, false),
            ("p/quiet/", 10, true),
            ("p/quiet/", 50, false),
            ("p/quiet/", 90, true),
            ("p/quiet/", 91, false),
            ("p/written/", 19, false),
            ("p/written/", 20, true),
            ("p/deleted/", 29, false),
            ("p/deleted/", 30, true),
            ("p", 90, false),
        ] {
            let verdict = history.judge(&KeyRange::of_prefix(&prefix.into()), Version(after));
            let expected =
                if continues { Verdict::UnchangedIfRowsAreOld(vec![]) } else { Verdict::Changed };
            assert_eq!(verdict, expected, "{prefix} after {after}");
        }
    }

    #[test]
    fn etcds_last_revision_counts_even_among_the_clusters_own() {
        let history = EtcdHistory { own_revisions: Version(50)..=Version(500), ..history() };
        let range = KeyRange::of_prefix(&"p/quiet/".into());
        assert_eq!(history.judge(&range, Version(89)), Verdict::Changed);
        assert_eq!(history.judge(&range, Version(90)), Verdict::UnchangedIfRowsAreOld(vec![]));
    }

    #[test]
    fn rows_settle_only_what_they_can_prove() {
        let history = history();
        let key = KeyRange::single(&"p/deleted/1".into());
        assert_eq!(history.judge(&key, Version(5)), Verdict::UnchangedIfKeyIsOld);
        assert_eq!(history.judge(&key, Version(29)), Verdict::UnchangedIfKeyIsOld);
        assert_eq!(history.judge(&key, Version(91)), Verdict::Changed);

        let part = KeyRange::of_prefix(&"p/merged/5".into());
        assert_eq!(history.judge(&part, Version(39)), Verdict::UnchangedIfRowsAreOld(vec![part]));
    }
}
