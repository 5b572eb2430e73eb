//! The model: the value, version and lease of every key at every version.
//!
//! No response names the version at which a lease ends. The model therefore keeps bounds for it, and each observation
//! narrows them. If a leased key is read at 30 and missing at 50, its lease ended in 31..=50, and all its other keys
//! must agree. Bounds that cross are a contradiction.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::leases::LeaseId;
use plinth_types::{Key, KeyRange, Value, Version};

use super::log::{Commit, Condition, Mutation, Snapshot, Write};

/// A version above all that occur.
pub(super) const NEVER: Version = Version(u64::MAX);

#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) value: Value,
    pub(super) mod_version: Version,
    pub(super) lease: Option<LeaseId>,
}

/// The lease existed at `alive` and no longer at `ended`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lifetime {
    pub(super) alive: Version,
    pub(super) ended: Version,
}

#[derive(Default)]
pub(super) struct State {
    /// The row that each write left. A row with a lease is visible only until the lease ends.
    keys: BTreeMap<Key, BTreeMap<Version, Option<Row>>>,
    leases: BTreeMap<LeaseId, Lifetime>,
}

impl Condition {
    pub(super) fn holds(&self, row: Option<&Row>) -> bool {
        match self {
            Condition::Absent => row.is_none(),
            Condition::Present => row.is_some(),
            Condition::ModVersion(version) => row.is_some_and(|row| row.mod_version == *version),
            Condition::Value(value) => row.is_some_and(|row| row.value == *value),
        }
    }
}

impl State {
    /// Applies a committed write. Writes must come in the order of their versions.
    pub(super) fn apply(&mut self, write: &Write, commit: &Commit) -> Result<(), String> {
        let version = commit.version;
        let row = |value: &Value, lease| Row { value: value.clone(), mod_version: version, lease };
        for mutation in &write.mutations {
            match mutation {
                Mutation::Set(key, value) => self.put(key, version, Some(row(value, None))),
                Mutation::SetWithTtl(key, value, _) => {
                    self.alive(commit.lease.ok_or("the response has no lease")?, version)?;
                    self.put(key, version, Some(row(value, commit.lease)));
                }
                Mutation::SetWithLease(key, value, lease) => {
                    self.alive(*lease, version)?;
                    self.put(key, version, Some(row(value, Some(*lease))));
                }
                Mutation::Append(key, tail) => {
                    let head = self.row(key, version).map_or(&[][..], |row| row.value.as_bytes());
                    let value = Value::from([head, tail.as_bytes()].concat());
                    self.put(key, version, Some(row(&value, None)));
                }
                Mutation::Clear(key) => self.put(key, version, None),
                Mutation::ClearRange(range) => {
                    self.keys_in(range).iter().for_each(|key| self.put(key, version, None));
                }
                Mutation::Grant(_) => {
                    self.alive(commit.lease.ok_or("the response has no lease")?, version)?;
                }
            }
        }
        Ok(())
    }

    fn put(&mut self, key: &Key, version: Version, row: Option<Row>) {
        self.keys.entry(key.clone()).or_default().insert(version, row);
    }

    pub(super) fn keys_in(&self, range: &KeyRange) -> BTreeSet<Key> {
        self.keys.keys().filter(|key| range.contains(key.as_bytes())).cloned().collect()
    }

    /// Returns the row of the last write up to `version`, even if its lease has ended since.
    pub(super) fn row(&self, key: &Key, version: Version) -> Option<&Row> {
        self.keys.get(key)?.range(..=version).next_back()?.1.as_ref()
    }

    pub(super) fn is_written_at(&self, key: &Key, version: Version) -> bool {
        self.keys.get(key).is_some_and(|rows| rows.contains_key(&version))
    }

    /// Checks that `accepts` is true of the key at `version`, and narrows the lifetime of its lease if that decides.
    pub(super) fn observe(
        &mut self,
        key: &Key,
        version: Version,
        accepts: impl Fn(Option<&Row>) -> bool,
    ) -> Result<(), String> {
        let row = self.row(key, version);
        let narrowed = match (row.and_then(|row| row.lease), accepts(row), accepts(None)) {
            (None, true, _) | (Some(_), true, true) => Ok(()),
            (Some(lease), true, false) => self.alive(lease, version),
            (Some(lease), false, true) => self.ended(lease, version),
            (_, false, _) => Err(format!("the model has {row:?}")),
        };
        narrowed.map_err(|reason| format!("key {key} at {version}: {reason}"))
    }

    /// Checks that a snapshot has exactly the model's keys and values.
    pub(super) fn observe_all(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        let mut keys = self.keys_in(&snapshot.range);
        keys.extend(snapshot.rows.keys().cloned());
        keys.iter().try_for_each(|key| {
            let seen = snapshot.rows.get(key);
            self.observe(key, snapshot.version, |row| row.map(|row| &row.value) == seen)
                .map_err(|reason| format!("saw {seen:?} for {reason}"))
        })
    }

    /// Returns true if the bounds of leases allow `accepts` to be true of the key at `version`.
    pub(super) fn allows(
        &self,
        key: &Key,
        version: Version,
        accepts: impl Fn(Option<&Row>) -> bool,
    ) -> bool {
        let row = self.row(key, version);
        match row.and_then(|row| row.lease).map(|lease| self.lifetime(lease)) {
            None => accepts(row),
            Some(Lifetime { alive, ended }) => {
                (version < ended && accepts(row)) || (version > alive && accepts(None))
            }
        }
    }

    pub(super) fn lifetime(&self, lease: LeaseId) -> Lifetime {
        self.leases.get(&lease).copied().unwrap_or(Lifetime { alive: Version::ZERO, ended: NEVER })
    }

    pub(super) fn alive(&mut self, lease: LeaseId, version: Version) -> Result<(), String> {
        self.narrow(lease, version, NEVER)
    }

    pub(super) fn ended(&mut self, lease: LeaseId, version: Version) -> Result<(), String> {
        self.narrow(lease, Version::ZERO, version)
    }

    fn narrow(&mut self, lease: LeaseId, alive: Version, ended: Version) -> Result<(), String> {
        let known = self.lifetime(lease);
        let (alive, ended) = (known.alive.max(alive), known.ended.min(ended));
        if ended <= alive {
            return Err(format!("lease {lease} had ended at {ended}, but existed at {alive}"));
        }
        self.leases.insert(lease, Lifetime { alive, ended });
        Ok(())
    }
}
