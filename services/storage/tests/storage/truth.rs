//! The cluster that the model's storage is compared with.

use std::collections::BTreeMap;
use std::ops::Bound;

use plinth_api::log::{EarlierCommit, Entry, Generation, PullAnswer, TagMutations};
use plinth_types::{Epoch, Key, Mutation, Row, Tag, VERSION_GAP, VERSIONS_SINCE, Value, Version};

pub(crate) const TAG: Tag = Tag(1);
pub(crate) const KEYS: u8 = 8;

pub(crate) type Data = BTreeMap<Key, Row>;

pub(crate) fn keys() -> impl Iterator<Item = Key> {
    (0..KEYS).map(|key| Key::from(vec![key]))
}

/// The cluster beside the storage: what the logs hold, and the data at every version.
pub(crate) struct Truth {
    pub(crate) generation: Generation,
    pub(crate) log: Vec<Entry>,
    pub(crate) end: Version,
    pub(crate) known_committed: Version,
    pub(crate) data: BTreeMap<Version, Data>,
    /// The first epoch at format level 13.
    pub(crate) row_fields_from: u64,
}

impl Truth {
    pub(crate) fn new() -> Truth {
        Truth {
            generation: generation(1, Version::ZERO, Version::ZERO),
            log: Vec::new(),
            end: Version::ZERO,
            known_committed: Version::ZERO,
            data: BTreeMap::from([(Version::ZERO, Data::new())]),
            row_fields_from: u64::MAX,
        }
    }

    pub(crate) fn at(&self, version: Version) -> &Data {
        self.data.range(..=version).next_back().unwrap().1
    }

    /// Appends a batch. Its first transaction has up to two mutations, and each further one has one.
    pub(crate) fn append(&mut self, mutations: Vec<Mutation>) {
        let prev = self.end;
        let version = prev.max(self.generation.first_version).plus(10);
        let (first, rest) = mutations.split_at(mutations.len().min(2));
        let mut earlier = Vec::new();
        for (transaction, own) in
            [first].into_iter().chain(rest.chunks(1)).zip(version.0 - rest.len() as u64..)
        {
            self.commit(Version(own), transaction);
            earlier
                .push(EarlierCommit { version: Version(own), mutations: transaction.len() as u32 });
        }
        earlier.pop();
        self.end = version;
        // A batch without anything for the tag is in the log, but not in an answer.
        if !mutations.is_empty() {
            let messages = vec![TagMutations { tag: TAG, mutations, earlier }];
            let (epoch, known_committed) = (self.generation.epoch, self.known_committed);
            self.log.push(Entry {
                epoch,
                prev,
                version,
                known_committed,
                messages,
                traceparent: None,
                row_fields: self.has_row_fields(),
            });
        }
    }

    fn has_row_fields(&self) -> bool {
        self.generation.epoch.0 >= self.row_fields_from
    }

    fn commit(&mut self, version: Version, mutations: &[Mutation]) {
        let (mut data, has_fields) = (self.at(version).clone(), self.has_row_fields());
        // Versions of keys are kept from the version after this one on.
        let changed = (has_fields || data.contains_key(VERSIONS_SINCE)).then_some(version);
        let write = |data: &mut Data, key: Key, value: Value, lease| {
            let mut row = Row::new(value, changed.filter(|_| !key.is_system()));
            if has_fields && !key.is_system() {
                row.lease = lease;
                if let Some(old) = data.get(&key) {
                    row.created = old.created;
                    row.count = if old.changed == changed { old.count } else { old.count + 1 };
                }
            }
            data.insert(key, row);
        };
        for mutation in mutations {
            let (before, range) = (data.clone(), mutation.range());
            let mut detaches = true;
            match mutation.clone() {
                Mutation::Set { key, .. } if key.as_bytes() == VERSIONS_SINCE => {
                    data.entry(key).or_insert(Row::new(version.to_value(), None));
                }
                Mutation::Set { key, value } => write(&mut data, key, value, None),
                Mutation::SetLeased { key, value, lease } => {
                    write(&mut data, key, value, Some(lease))
                }
                Mutation::Clear { .. } | Mutation::ClearRange(_) => {
                    data.retain(|key, _| !range.contains(key.as_bytes()));
                }
                Mutation::ClearLeased { key, lease } => {
                    detaches =
                        data.get(&key.lease_row()).is_some_and(|row| row.value == lease.to_value());
                    data.retain(|other, row| *other != key || row.lease != Some(lease));
                }
                Mutation::Restore { .. } | Mutation::RestoreRow { .. } => {
                    unreachable!("only a restore writes these")
                }
                Mutation::Atomic { key, op, operand } => {
                    let old = before.get(&key);
                    let value = op.apply(old.map(|row| &row.value), &operand);
                    detaches = has_fields && old.is_some() != value.is_some();
                    match value {
                        Some(value) if old.is_some_and(|row| row.value == value) => {}
                        Some(value) => write(&mut data, key, value, old.and_then(|row| row.lease)),
                        None => drop(data.remove(&key)),
                    }
                }
            }
            for key in keys().filter(|key| detaches && range.contains(key.as_bytes())) {
                data.remove(&key.lease_row());
            }
        }
        self.data.insert(version, data);
    }

    pub(crate) fn recover(&mut self, dropped: usize) {
        let open = self.data.range((Bound::Excluded(self.known_committed), Bound::Unbounded));
        let open: Vec<Version> =
            open.map(|(version, _)| *version).filter(|batch| batch.0 % 10 == 0).collect();
        let kept = open.len().saturating_sub(dropped);
        let rv = open.get(..kept).and_then(<[_]>::last).copied().unwrap_or(self.known_committed);
        self.log.retain(|entry| entry.version <= rv);
        self.data.retain(|version, _| *version <= rv);
        self.end = rv;
        let first = self.generation.first_version;
        self.generation = generation(self.generation.epoch.0 + 1, rv, first);
    }

    pub(crate) fn pull(&self, after: Version, limit: usize) -> PullAnswer {
        let mut entries: Vec<Entry> =
            self.log.iter().filter(|entry| entry.version > after).cloned().collect();
        let mut end = self.end.max(after);
        if entries.len() > limit {
            entries.truncate(limit);
            end = entries.last().map_or(after, |entry| entry.version);
        }
        let (known_committed, generation) = (self.known_committed, Some(self.generation));
        PullAnswer { entries, end, known_committed, generation }
    }
}

pub(crate) fn generation(
    epoch: u64,
    recovery_version: Version,
    previous_first: Version,
) -> Generation {
    let first_version = recovery_version.max(previous_first).plus(VERSION_GAP);
    Generation { epoch: Epoch(epoch), recovery_version, first_version }
}
