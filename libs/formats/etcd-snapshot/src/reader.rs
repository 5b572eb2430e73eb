//! Checks a snapshot, and reduces its history to the latest revision.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;

use bytes::{Buf as _, Bytes};
use plinth_etcd::KeyValue;
use prost::Message;
use sha2::{Digest as _, Sha256};

use crate::bolt::Meta;
use crate::bolt::check;
use crate::bolt::read::{Database, damaged};
use crate::schema::{self, Accounts, AlarmRecord, CHECKSUM_BYTES, LeaseRecord, Revision};
use crate::sorter::{Entry, Merge, Scratch, Sorted, Sorter};

/// Every page size is a multiple of this, so the length of a file shows whether it has a checksum.
const SECTOR_BYTES: u64 = 512;
const READ_BYTES: usize = 1 << 20;

/// The bytes at the start of a snapshot that state its size.
pub const HEAD_BYTES: usize = Meta::END;

/// Returns the size of a snapshot that begins with these [`HEAD_BYTES`].
///
/// # Errors
/// They are damaged.
pub fn stated_bytes(head: &[u8]) -> io::Result<u64> {
    let meta = Meta::of_page(head).ok_or_else(|| damaged("its header is invalid"))?;
    Ok(meta.file_bytes().saturating_add(CHECKSUM_BYTES))
}

/// The server that has saved a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Producer {
    /// etcd, whose revision grows by one with each write.
    Etcd,
    /// Plinth, whose revision grows with the clock.
    Plinth {
        /// When it saved the snapshot, in Unix milliseconds. Release 0.3.0 does not record that.
        unix_ms: Option<u64>,
    },
}

/// A write or deletion in a snapshot's history.
pub struct PastChange {
    /// The key that changed.
    pub key: Bytes,
    /// The revision of the change.
    pub revision: i64,
    /// False if the key was written.
    pub is_deletion: bool,
}

/// A snapshot that has been checked completely.
pub struct Snapshot {
    database: Database,
    revision: i64,
    producer: Producer,
    /// A [`Change`] for each key.
    index: Sorted,
    key_count: u64,
    /// The records by id. The value is empty if only keys name the lease.
    leases: Sorted,
    accounts: Accounts,
}

/// The place of a `KeyValue` in the file. Values are not sorted, which keeps the temporary file small.
#[derive(Clone, Copy, Message)]
struct Change {
    /// Never 0, so an encoded change is never empty.
    #[prost(uint64, tag = 1)]
    offset: u64,
    #[prost(uint32, tag = 2)]
    length: u32,
    #[prost(int64, tag = 3)]
    lease: i64,
    #[prost(bool, tag = 4)]
    is_deletion: bool,
}

impl Snapshot {
    /// Checks the checksum and every record of a regular file, and indexes its keys.
    ///
    /// # Errors
    /// The file is cut off, damaged or unreadable, or a temporary file cannot be written.
    pub fn open(file: File, scratch: &Scratch) -> io::Result<Snapshot> {
        let length = verify_checksum(&file)?;
        let database = check::open(file, length)?;
        check_alarms(&database)?;
        let (index, last_change) = index_keys(&database, scratch)?;

        // A compaction may have removed the last changes, if they were deletions.
        let revision = last_change.max(read_compaction(&database)?);

        let mut leases = Sorter::new(scratch.clone());
        database.scan(schema::LEASES, &mut |item| {
            leases.push(&decode::<LeaseRecord>(item.value)?.id.to_be_bytes(), item.value)
        })?;
        let (mut changes, mut key_count) = (index.merge()?, 0);
        while let Some(change) = next_existing(&mut changes)? {
            key_count += 1;
            if change.lease != 0 {
                leases.push(&change.lease.to_be_bytes(), &[])?;
            }
        }

        let accounts = read_accounts(&database)?;
        let (producer, leases) = (read_producer(&database, revision)?, leases.finish()?);
        Ok(Snapshot { database, revision, producer, index, key_count, leases, accounts })
    }

    /// Returns the server that has saved the snapshot.
    #[must_use]
    pub fn producer(&self) -> Producer {
        self.producer
    }

    /// Returns the revision at which a restored etcd would start.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the number of keys at that revision.
    #[must_use]
    pub fn key_count(&self) -> u64 {
        self.key_count
    }

    /// Returns the users and roles.
    #[must_use]
    pub fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// Lists the keys at the snapshot's revision, in order.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn keys(&self) -> io::Result<impl Iterator<Item = io::Result<KeyValue>>> {
        let mut changes = self.index.merge()?;
        Ok(std::iter::from_fn(move || next_existing(&mut changes).transpose()).map(|change| {
            let Change { offset, length, .. } = change?;
            decode(Bytes::from(self.database.read(offset, length as usize)?))
        }))
    }

    /// Visits the history, as [`history_of`] does.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn history(
        &self,
        visit: &mut dyn FnMut(PastChange),
    ) -> io::Result<Option<RangeInclusive<i64>>> {
        read_history(&self.database, visit)
    }

    /// Lists the leases. One that only its keys name has a TTL of one second.
    ///
    /// # Errors
    /// The temporary file cannot be read.
    pub fn leases(&self) -> io::Result<impl Iterator<Item = io::Result<LeaseRecord>>> {
        let mut entries = self.leases.merge()?;
        Ok(std::iter::from_fn(move || entries.next_entry().transpose()).map(|entry| {
            let Entry { key, value } = entry?;
            if value.is_empty() {
                Ok(LeaseRecord::ended((&key[..]).get_i64()))
            } else {
                decode(&value[..])
            }
        }))
    }
}

/// Reads only the users and roles of a snapshot, which needs no temporary file.
///
/// # Errors
/// The file is cut off, damaged or unreadable.
pub fn accounts_of(file: File) -> io::Result<Accounts> {
    let length = verify_checksum(&file)?;
    read_accounts(&check::open(file, length)?)
}

/// Visits the changes after the last compaction in order, which needs no temporary file. Returns the revisions from that
/// compaction to the last one. Returns `None` for a snapshot of Plinth, which has no history, and does not tell which
/// earlier revisions belonged to lost commits.
///
/// # Errors
/// The file is cut off, damaged or unreadable.
pub fn history_of(
    file: File,
    visit: &mut dyn FnMut(PastChange),
) -> io::Result<Option<RangeInclusive<i64>>> {
    let length = verify_checksum(&file)?;
    read_history(&check::open(file, length)?, visit)
}

fn read_history(
    database: &Database,
    visit: &mut dyn FnMut(PastChange),
) -> io::Result<Option<RangeInclusive<i64>>> {
    let compacted = read_compaction(database)?;
    let mut latest = compacted.max(1);
    database.scan(schema::KEYS, &mut |item| {
        let Revision { main: revision, is_deletion, .. } = decode_revision(item.key)?;
        latest = latest.max(revision);
        if revision > compacted {
            visit(PastChange { key: decode::<KeyOnly>(item.value)?.key, revision, is_deletion });
        }
        Ok(())
    })?;

    let is_from_etcd = read_producer(database, latest)? == Producer::Etcd;
    Ok(is_from_etcd.then_some(compacted..=latest))
}

/// A `KeyValue` whose value is skipped instead of copied.
#[derive(Message)]
struct KeyOnly {
    #[prost(bytes = "bytes", tag = 1)]
    key: Bytes,
}

/// Returns the revision of the last compaction that has begun, or 0.
fn read_compaction(database: &Database) -> io::Result<i64> {
    let mut compacted = 0;
    database.scan(schema::META, &mut |item| {
        if schema::COMPACTION_KEYS.contains(&item.key) {
            compacted = compacted.max(decode_revision(item.value)?.main);
        }
        Ok(())
    })?;
    Ok(compacted)
}

/// Returns the length of the file without its checksum.
fn verify_checksum(file: &File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    if length % SECTOR_BYTES != CHECKSUM_BYTES {
        let message = "the snapshot does not end with a checksum: it is cut off, or was not made by `etcdctl snapshot save`";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }

    let length = length - CHECKSUM_BYTES;
    let (mut checksum, mut buffer) = (Sha256::new(), vec![0; READ_BYTES]);
    for offset in (0..length).step_by(READ_BYTES) {
        let part = &mut buffer[..(length - offset).min(READ_BYTES as u64) as usize];
        file.read_exact_at(part, offset)?;
        checksum.update(part);
    }

    let mut stored = [0; CHECKSUM_BYTES as usize];
    file.read_exact_at(&mut stored, length)?;
    if checksum.finalize()[..] != stored {
        return Err(damaged("its checksum does not match"));
    }
    Ok(length)
}

/// An etcd with this alarm refuses to read its keys.
fn check_alarms(database: &Database) -> io::Result<()> {
    let visited = database.scan(schema::ALARMS, &mut |item| match decode(item.key)? {
        AlarmRecord { member, kind: AlarmRecord::CORRUPT } => Err(damaged(format!(
            "etcd has raised the alarm CORRUPT for member {member:x}; repair that member, run `etcdctl alarm disarm`, and \
             save another snapshot"
        ))),
        _ => Ok(()),
    });
    visited.map(drop)
}

fn read_producer(database: &Database, revision: i64) -> io::Result<Producer> {
    let (mut has_run_in_etcd, mut unix_ms) = (false, None);
    database.scan(schema::META, &mut |item| {
        has_run_in_etcd |= item.key == schema::INDEX_KEY;

        // A restored etcd keeps the record, which describes its snapshots only until its first write.
        if item.key == schema::SAVED_KEY
            && let Some(time) = item.value.strip_prefix(&revision.to_be_bytes()[..])
        {
            unix_ms = time.try_into().ok().map(u64::from_be_bytes);
        }
        Ok(())
    })?;

    let is_from_etcd = has_run_in_etcd && unix_ms.is_none();
    Ok(if is_from_etcd { Producer::Etcd } else { Producer::Plinth { unix_ms } })
}

/// Returns the last change of each key, and the revision of the last change of all.
fn index_keys(database: &Database, scratch: &Scratch) -> io::Result<(Sorted, i64)> {
    let (mut index, mut latest) = (Sorter::new(scratch.clone()), 1);
    let exists = database.scan(schema::KEYS, &mut |item| {
        let Revision { main, is_deletion, .. } = decode_revision(item.key)?;
        let pair: KeyValue = decode(item.value)?;
        latest = latest.max(main);

        // Such an entry only raises the revision, as after `etcdutl snapshot restore --bump-revision`.
        if pair.key.is_empty() {
            return Ok(());
        }
        let is_consistent = pair.mod_revision == main
            && (1..=main).contains(&pair.create_revision)
            && pair.version > 0;
        if !is_deletion && !is_consistent {
            return Err(damaged(format!("a key at revision {main} has impossible revisions")));
        }

        let change = Change {
            offset: item.offset,
            length: item.value.len() as u32,
            lease: pair.lease,
            is_deletion,
        };
        index.push(&pair.key, &change.encode_to_vec())
    })?;

    if !exists {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file is a bbolt database, but not etcd's",
        ));
    }
    Ok((index.finish()?, latest))
}

fn next_existing(changes: &mut Merge) -> io::Result<Option<Change>> {
    while let Some(entry) = changes.next_entry()? {
        let change: Change = decode(&entry.value[..])?;
        if !change.is_deletion {
            return Ok(Some(change));
        }
    }
    Ok(None)
}

fn read_accounts(database: &Database) -> io::Result<Accounts> {
    let mut accounts = Accounts::default();
    database.scan(schema::AUTH, &mut |item| {
        accounts.is_enabled |= item.key == schema::AUTH_ENABLED_KEY && item.value == [1];
        Ok(())
    })?;

    database.scan(schema::USERS, &mut |item| {
        decode(item.value).map(|user| accounts.users.push(user))
    })?;
    database.scan(schema::ROLES, &mut |item| {
        decode(item.value).map(|role| accounts.roles.push(role))
    })?;
    Ok(accounts)
}

fn decode<T: Message + Default>(bytes: impl bytes::Buf) -> io::Result<T> {
    T::decode(bytes).map_err(damaged)
}

fn decode_revision(bytes: &[u8]) -> io::Result<Revision> {
    Revision::decode(bytes).ok_or_else(|| damaged("a revision is invalid"))
}
