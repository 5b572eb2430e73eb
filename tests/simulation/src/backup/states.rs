//! The whole database at one version: as transactions read it, and as a backup restores it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt as _;
use plinth_backup::format::{Action, Entry};
use plinth_backup::{Error, Replay, Store};
use plinth_client::{ClientError, Database, RangeOptions};
use plinth_system_config::backup::Restore;
use plinth_types::{Key, KeyRange, Value, Version};

pub(super) const WITHIN: Duration = Duration::from_secs(4);

/// Values, and the versions that wrote those of users' keys.
pub(super) type Rows = BTreeMap<Key, (Value, Option<Version>)>;

#[derive(Clone, Debug)]
pub(super) struct State {
    pub(super) version: Version,
    pub(super) rows: Rows,
}

/// Reads everything that a backup covers in one transaction, which uses neither the feed nor the history.
pub(super) async fn read(
    database: &Database,
    version: Option<Version>,
) -> Result<State, ClientError> {
    let transaction = database.begin(WITHIN);
    transaction.read_system_keys();
    version.into_iter().for_each(|version| transaction.set_read_version(version));
    let users = transaction.get_range(&KeyRange::user_keys(), RangeOptions::default()).await?.items;
    let system = transaction
        .get_range(&KeyRange::backed_up_system_keys(), RangeOptions::default())
        .await?
        .items;
    let keys: Vec<Key> = users.iter().map(|row| row.key.clone()).collect();
    let versions =
        transaction.mod_versions(&keys).await?.into_iter().chain(std::iter::repeat(None));
    let rows = users
        .into_iter()
        .chain(system)
        .zip(versions)
        .map(|(row, version)| (row.key, (row.value, version)));
    Ok(State { version: transaction.read_version().await?, rows: rows.collect() })
}

/// Restores into memory.
pub(super) async fn replay(store: &Store, restore: &Restore) -> Result<Rows, Error> {
    let (replay, mut rows) = (Replay::new(store, restore, &[KeyRange::all()]).await?, Rows::new());
    let mut steps = replay.steps(0);
    while let Some(step) = steps.try_next().await? {
        for Entry { key, version, action } in step.entries {
            let version = version.filter(|_| !key.is_system());
            match action {
                Action::Set(value) => drop(rows.insert(key, (value, version))),
                Action::Clear => drop(rows.remove(&key)),
                Action::ClearUntil(end) => rows.retain(|other, _| !(&key..&end).contains(&other)),
            }
        }
    }
    Ok(rows)
}

/// Describes the first key that differs.
pub(super) fn difference(expected: &Rows, restored: &Rows) -> Option<String> {
    let key = expected
        .keys()
        .chain(restored.keys())
        .find(|key| expected.get(*key) != restored.get(*key))?;
    Some(format!("{key} was {:?} and is restored as {:?}", expected.get(key), restored.get(key)))
}
