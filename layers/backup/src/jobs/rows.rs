//! Reads the rows of all jobs at one version.

use std::collections::BTreeMap;

use plinth_types::{BACKUP_KEYS, Key, KeyRange, Value, Version};

use super::claim::{Job, JobKind, Record};
use super::env::{Env, WITHIN};
use crate::Error;

/// The rows of all jobs.
#[derive(Clone, Debug, Default)]
pub struct Rows(BTreeMap<Key, Value>);

impl Rows {
    /// Reads the rows at the latest version.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn read(env: &Env) -> Result<Rows, Error> {
        Rows::read_at(env, env.mark().await?.version).await
    }

    pub(super) async fn read_at(env: &Env, version: Version) -> Result<Rows, Error> {
        let range = KeyRange::of_prefix(&[BACKUP_KEYS, b"job/"].concat().into());
        read_range(env, range, version).await.map(Rows)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns any row beside those of the jobs.
    pub fn get(&self, key: &Key) -> Option<&Value> {
        self.0.get(key)
    }

    /// Returns the row of one job, unless it is absent or from a newer release.
    pub fn record<J: Job>(&self, kind: JobKind) -> Option<Record<J>> {
        self.0.get(&kind.key()).and_then(Record::decode)
    }
}

/// Reads all rows of a range. A page can end early, and a row that is missed would be taken for absent.
pub(super) async fn read_range(
    env: &Env,
    range: KeyRange,
    version: Version,
) -> Result<BTreeMap<Key, Value>, Error> {
    let mut rows = BTreeMap::new();
    let mut rest = Some(range);
    while let Some(range) = rest.filter(|range| !range.is_empty()) {
        let page = env.database.scan(&range, version, 100, WITHIN).await?;
        rows.extend(page.rows.into_iter().map(|row| (row.key, row.value)));
        rest = page.rest;
    }
    Ok(rows)
}
