//! The whole database at one version: as transactions read it, and as a backup restores it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::try_join_all;
use plinth_backup::format::{Action, Entry};
use plinth_backup::{Error, Replay, Store};
use plinth_client::{ClientError, Database, RowOptions, Transaction};
use plinth_system_config::backup::Restore;
use plinth_types::{Key, KeyRange, KeyRow, Row, Version};

pub(crate) const WITHIN: Duration = Duration::from_secs(4);

pub(crate) type Rows = BTreeMap<Key, Row>;

#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(crate) version: Version,
    pub(crate) rows: Rows,
}

/// Reads everything that a backup covers in one transaction, which uses neither the feed nor the history.
pub(crate) async fn read(
    database: &Database,
    version: Option<Version>,
) -> Result<State, ClientError> {
    let transaction = begin(database);
    version.into_iter().for_each(|version| transaction.set_read_version(version));
    let mut rows = Rows::new();
    for range in [KeyRange::user_keys(), KeyRange::backed_up_system_keys()] {
        let page = transaction.get_row_range(&range, RowOptions::default()).await?;
        rows.extend(page.rows.into_iter().map(|KeyRow { key, row }| (key, row)));
    }
    Ok(State { version: transaction.read_version().await?, rows })
}

fn begin(database: &Database) -> Transaction {
    let transaction = database.begin(WITHIN);
    transaction.read_system_keys();
    transaction
}

/// Divides everything that a backup covers into ranges of a few keys.
pub(super) async fn find_parts(database: &Database) -> Result<Vec<KeyRange>, ClientError> {
    // Any keys will do as boundaries, so each is found at a version of its own.
    let mut parts = Vec::new();
    for range in [KeyRange::user_keys(), KeyRange::backed_up_system_keys()] {
        let mut unread = Some(range);
        while let Some(range) = unread {
            let options = RowOptions { limit: 16, ..RowOptions::default() };
            let page = match begin(database).get_row_range(&range, options).await {
                Err(ClientError::TooOld) => begin(database).get_row_range(&range, options).await,
                page => page,
            };
            unread = page?.rest.filter(|rest| !rest.is_empty());
            let to = unread.as_ref().map(|rest| rest.from.clone()).or(range.to);
            parts.push(KeyRange { from: range.from, to });
        }
    }
    Ok(parts)
}

/// As [`read`] at the latest version, but reads parts of the key space concurrently.
///
/// Knobs can make responses so small that a sequential read takes most of a second, and the window so small that it
/// forgets a version with the backup's next record of its progress.
pub(super) async fn read_in_parts(
    database: &Database,
    parts: &[KeyRange],
) -> Result<State, ClientError> {
    let transaction = begin(database);
    let version = transaction.read_version().await?;
    let reads = parts.iter().map(|part| transaction.get_row_range(part, RowOptions::default()));
    let rows = try_join_all(reads).await?.into_iter().flat_map(|page| page.rows);
    Ok(State { version, rows: rows.map(|KeyRow { key, row }| (key, row)).collect() })
}

/// Reads the users' keys from the history.
pub(crate) async fn users_at(
    database: &Database,
    version: Version,
    within: Duration,
) -> Result<Rows, ClientError> {
    let (mut rows, mut rest) = (Rows::new(), Some(KeyRange::user_keys()));
    while let Some(range) = &rest {
        let page = database.rows_as_of(range, version, RowOptions::default(), within).await?;
        rows.extend(page.rows.into_iter().map(|found| (found.key, found.row)));
        rest = page.rest;
    }
    Ok(rows)
}

/// Restores into memory.
pub(super) async fn replay(store: &Store, restore: &Restore) -> Result<Rows, Error> {
    let (replay, mut rows) = (Replay::new(store, restore).await?, Rows::new());
    let mut steps = replay.steps(0);
    while let Some(step) = steps.try_next().await? {
        for Entry { key, version, action } in step.entries {
            let version = version.filter(|_| !key.is_system());
            match action {
                Action::Set(value) => drop(rows.insert(key, Row::new(value, version))),
                Action::SetRow(value, fields) => drop(rows.insert(key, fields.row(value, version))),
                Action::Clear => drop(rows.remove(&key)),
                Action::ClearUntil(end) => rows.retain(|other, _| !(&key..&end).contains(&other)),
            }
        }
    }
    Ok(rows)
}

/// Describes the first key that differs.
pub(super) fn difference(expected: &Rows, restored: &Rows) -> Option<String> {
    // A key that got its lease below format level 13 gets the field later, and the feed does not report that. Such a key
    // has the default count.
    let comparable = |rows: &Rows, key| {
        let row: &Row = rows.get(key)?;
        Some(Row { lease: row.lease.filter(|_| row.count > 1), ..row.clone() })
    };
    let mut keys = expected.keys().chain(restored.keys());
    let key = keys.find(|key| comparable(expected, *key) != comparable(restored, *key))?;
    Some(format!("{key} was {:?} and is restored as {:?}", expected.get(key), restored.get(key)))
}
