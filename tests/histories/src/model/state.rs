//! The model: the value, versions and lease of every key at every version.
//!
//! No response names the version at which a lease ends. The model therefore keeps bounds for it, and each observation
//! narrows them. If a leased key is read at 30 and missing at 50, its lease ended in 31..=50, and all its other keys
//! must agree. Bounds that cross are a contradiction.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::gateway::KeyFields;
use plinth_api::leases::LeaseId;
use plinth_types::{Key, KeyRange, Value, Version};

use super::log::{Commit, Condition, Mutation, ShownRow, Snapshot, Write};

/// A version above all that occur.
pub(super) const NEVER: Version = Version(u64::MAX);

#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) value: Value,
    pub(super) mod_version: Version,
    pub(super) lease: Option<LeaseId>,
    /// True if the write replaced the key's previous row, unless that row's lease had ended.
    is_overwrite: bool,
}

/// The lease existed at `alive` and no longer at `ended`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lifetime {
    pub(super) alive: Version,
    pub(super) ended: Version,
}

pub(super) struct State {
    /// The row that each write left. A row with a lease is visible only until the lease ends.
    keys: BTreeMap<Key, BTreeMap<Version, Option<Row>>>,
    leases: BTreeMap<LeaseId, Lifetime>,
    /// The hash that responses have shown for each lease.
    lease_hashes: BTreeMap<LeaseId, String>,
    /// True if every response must show the keys' fields.
    has_fields: bool,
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
    pub(super) fn new(has_fields: bool) -> State {
        let (keys, leases, lease_hashes) = Default::default();
        State { keys, leases, lease_hashes, has_fields }
    }

    /// Applies a committed write. Writes must come in the order of their versions.
    pub(super) fn apply(&mut self, write: &Write, commit: &Commit) -> Result<(), String> {
        let version = commit.version;
        let row = |value: &Value, lease| Row {
            value: value.clone(),
            mod_version: version,
            lease,
            is_overwrite: false,
        };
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

    fn put(&mut self, key: &Key, version: Version, mut row: Option<Row>) {
        // A transaction that clears a key and sets it creates the key again, and one that sets it twice counts once.
        if let Some((row, previous)) = row.as_mut().zip(self.row(key, version)) {
            row.is_overwrite = previous.mod_version < version || previous.is_overwrite;
        }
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

    /// Checks that a snapshot has exactly the model's keys, values and fields.
    pub(super) fn observe_all(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        let mut keys = self.keys_in(&snapshot.range);
        keys.extend(snapshot.rows.keys().cloned());
        keys.iter().try_for_each(|key| {
            let seen = snapshot.value(key);
            self.observe(key, snapshot.version, |row| row.map(|row| &row.value) == seen)
                .map_err(|reason| format!("saw {seen:?} for {reason}"))?;
            let Some(ShownRow { fields, .. }) = snapshot.rows.get(key) else { return Ok(()) };
            self.observe_fields(key, snapshot.version, fields).map_err(|reason| {
                format!("saw {fields:?} for key {key} at {}: {reason}", snapshot.version)
            })
        })
    }

    /// Checks the fields of a key that exists at `version`.
    fn observe_fields(
        &mut self,
        key: &Key,
        version: Version,
        fields: &KeyFields,
    ) -> Result<(), String> {
        let row = self.row(key, version).cloned().ok_or("the key does not exist")?;
        if fields.mod_version.is_some_and(|shown| shown != row.mod_version) {
            return Err(format!("it was last written at {}", row.mod_version));
        }
        let Some((created, count)) = fields.create_version.zip(fields.change_count) else {
            return if self.has_fields { Err("fields are missing".to_owned()) } else { Ok(()) };
        };
        self.observe_life(key, row.clone(), created, count)?;
        match (row.lease, &fields.lease_hash) {
            (None, None) => Ok(()),
            (Some(lease), Some(hash)) => {
                self.lease_hashes.entry(lease).or_insert_with(|| hash.clone());
                let mut known = self.lease_hashes.iter();
                match known.find(|(id, other)| (**id == lease) != (*other == hash)) {
                    Some((id, other)) => {
                        Err(format!("it has lease {lease}, and {id} had the hash {other}"))
                    }
                    None => Ok(()),
                }
            }
            (lease, _) => Err(format!("its lease is {lease:?}")),
        }
    }

    /// Follows a key's writes back from `row`. The one that is `count` writes ago must have created the key, at `created`.
    fn observe_life(
        &mut self,
        key: &Key,
        mut row: Row,
        created: Version,
        count: u64,
    ) -> Result<(), String> {
        let replaced = |state: &State, row: &Row| {
            state.row(key, row.mod_version.minus(1)).filter(|_| row.is_overwrite).cloned()
        };
        for _ in 1..count {
            let at = row.mod_version;
            row = replaced(self, &row).ok_or_else(|| format!("it was created at {at}"))?;
            row.lease.map_or(Ok(()), |lease| self.alive(lease, at.minus(1)))?;
        }
        if count == 0 || row.mod_version != created {
            return Err(format!("the count begins at {}", row.mod_version));
        }
        match replaced(self, &row) {
            None => Ok(()),
            Some(Row { lease: Some(lease), .. }) => self.ended(lease, created.minus(1)),
            Some(Row { mod_version, .. }) => {
                Err(format!("it has existed since {mod_version} at least"))
            }
        }
    }

    /// Checks the number of keys in a range, as far as the bounds of leases determine it.
    pub(super) fn check_count(
        &self,
        range: &KeyRange,
        version: Version,
        count: u64,
    ) -> Result<(), String> {
        let keys = self.keys_in(range);
        let possibly = |exists: bool| {
            keys.iter()
                .filter(|key| self.allows(key, version, |row| row.is_some() == exists))
                .count()
        };
        let bounds = keys.len() - possibly(false)..=possibly(true);
        if bounds.contains(&(count as usize)) {
            Ok(())
        } else {
            Err(format!("the model has {bounds:?} keys"))
        }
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
