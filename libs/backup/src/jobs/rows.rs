//! Reads the rows of all jobs at one version.

use std::collections::BTreeMap;

use plinth_types::{BACKUP_KEYS, Key, KeyRange, Value};

use super::claim::{Job, JobKind, Record};
use super::env::{Env, WITHIN};
use crate::Error;

/// The rows of all jobs.
#[derive(Clone, Debug, Default)]
pub(super) struct Rows(BTreeMap<Key, Value>);

impl Rows {
    pub(super) async fn read(env: &Env) -> Result<Rows, Error> {
        let mut rest = Some(KeyRange::of_prefix(&[BACKUP_KEYS, b"job/"].concat().into()));
        let (version, mut rows) = (env.mark().await?.version, BTreeMap::new());
        // A page can end early, and a job whose row is missed would be taken for absent.
        while let Some(range) = rest.filter(|range| !range.is_empty()) {
            let page = env.database.scan(&range, version, 100, WITHIN).await?;
            rows.extend(page.rows.into_iter().map(|row| (row.key, row.value)));
            rest = page.rest;
        }
        Ok(Rows(rows))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, key: &Key) -> Option<&Value> {
        self.0.get(key)
    }

    pub(super) fn record<J: Job>(&self, kind: JobKind) -> Option<Record<J>> {
        self.0.get(&kind.key()).and_then(Record::decode)
    }
}
