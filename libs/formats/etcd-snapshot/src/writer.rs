//! Produces a snapshot from the keys and leases of one revision, and from users and roles.

use std::io;

use bytes::Buf as _;
use plinth_etcd::KeyValue;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::bolt::Meta;
use crate::bolt::write::Writer;
use crate::schema::{self, Accounts, CHECKSUM_BYTES, LeaseRecord, Revision};
use crate::sorter::{Entry, Merge, Scratch, Sorted, Sorter};

/// A chunk ends with the node that reaches this size.
const CHUNK_BYTES: usize = 256 << 10;

/// The buckets with entries. In the sorter, each key begins with its bucket's index.
const BUCKETS: [&str; 6] =
    [schema::KEYS, schema::LEASES, schema::META, schema::AUTH, schema::USERS, schema::ROLES];
const KEYS: u8 = 0;
const LEASES: u8 = 1;
const META: u8 = 2;
const AUTH: u8 = 3;
const USERS: u8 = 4;
const ROLES: u8 = 5;

/// Collects the contents of a snapshot, in any order. It must not be used after an error.
pub struct Builder {
    sorter: Sorter,
    revision: i64,
    unix_ms: u64,
    keys: i64,
}

impl Builder {
    /// Begins a snapshot from which etcd starts at `revision`, with all earlier ones compacted. `unix_ms` is the
    /// present time, from which an import estimates how far the cluster has gone since.
    #[must_use]
    pub fn new(revision: i64, unix_ms: u64, scratch: Scratch) -> Builder {
        Builder { sorter: Sorter::new(scratch), revision, unix_ms, keys: 0 }
    }

    /// Adds a key, at most once. If its lease is never added, the key expires just after the restore.
    ///
    /// # Errors
    /// The temporary file cannot be written.
    ///
    /// # Panics
    /// The key is not older than the snapshot's revision.
    pub fn add_key(&mut self, pair: &KeyValue) -> io::Result<()> {
        assert!((1..self.revision).contains(&pair.mod_revision));
        let revision = Revision { main: pair.mod_revision, sub: self.keys, is_deletion: false };
        self.keys += 1;
        self.push(KEYS, &revision.encode(), &pair.encode_to_vec())?;

        // etcd would keep a key forever if its lease were missing. An empty value yields to the real record.
        if pair.lease != 0 {
            self.push(LEASES, &pair.lease.to_be_bytes(), &[])?;
        }
        Ok(())
    }

    /// Adds a lease, which lasts for `ttl` seconds after the restore and after each renewal.
    ///
    /// # Errors
    /// The temporary file cannot be written.
    pub fn add_lease(&mut self, id: i64, ttl: i64) -> io::Result<()> {
        // An etcd without checkpoints never clears a remaining time, and would use it for every renewal.
        let record = LeaseRecord { id, ttl, remaining_ttl: 0 };
        self.push(LEASES, &id.to_be_bytes(), &record.encode_to_vec())
    }

    /// Adds the users, the roles and the switch, at most once. Without them, the restored etcd is open.
    ///
    /// # Errors
    /// The temporary file cannot be written.
    pub fn add_accounts(&mut self, accounts: &Accounts) -> io::Result<()> {
        self.push(AUTH, schema::AUTH_ENABLED_KEY, &[u8::from(accounts.is_enabled)])?;
        // etcd treats a caller whose token has revision 0 as anonymous.
        self.push(AUTH, schema::AUTH_REVISION_KEY, &1_u64.to_be_bytes())?;

        for user in &accounts.users {
            self.push(USERS, &user.name, &user.encode_to_vec())?;
        }
        for role in &accounts.roles {
            self.push(ROLES, &role.name, &role.encode_to_vec())?;
        }
        Ok(())
    }

    /// Returns true once the temporary file exists.
    #[must_use]
    pub fn uses_disk(&self) -> bool {
        self.sorter.uses_disk()
    }

    /// Ends the contents.
    ///
    /// # Errors
    /// The temporary file cannot be written or read.
    pub fn finish(mut self) -> io::Result<Encoder> {
        let revision = Revision { main: self.revision, sub: 0, is_deletion: false };
        for key in schema::COMPACTION_KEYS {
            self.push(META, key, &revision.encode())?;
        }
        let saved = [self.revision.to_be_bytes(), self.unix_ms.to_be_bytes()].concat();
        self.push(META, schema::SAVED_KEY, &saved)?;

        // `snapshot status` and `--bump-revision` take the revision from the last change. This one deletes the empty key,
        // which no client can name.
        self.push(KEYS, &Revision { is_deletion: true, ..revision }.encode(), &[])?;

        let sorted = self.sorter.finish()?;
        let pass = Pass::new(&sorted, Meta::default())?;
        Ok(Encoder { sorted, pass, meta: None, checksum: Sha256::new(), sent_bytes: 0 })
    }

    fn push(&mut self, bucket: u8, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.sorter.push(&[&[bucket], key].concat(), value)
    }
}

/// Produces the bytes of a snapshot in short steps, between which it may be dropped.
pub struct Encoder {
    sorted: Sorted,
    pass: Pass,
    /// The result of the first pass, which only measures the database.
    meta: Option<Meta>,
    checksum: Sha256,
    sent_bytes: u64,
}

impl Encoder {
    /// Returns the bytes that are still to come, or `None` while the file is being measured.
    #[must_use]
    pub fn remaining_bytes(&self) -> Option<u64> {
        self.meta.map(|meta| meta.file_bytes() + CHECKSUM_BYTES - self.sent_bytes)
    }

    /// Returns the next bytes: none while the file is being measured, and then about 256 KiB plus at most one value.
    ///
    /// # Errors
    /// The temporary file cannot be read.
    ///
    /// # Panics
    /// No bytes remain.
    pub fn next_chunk(&mut self) -> io::Result<Vec<u8>> {
        assert_ne!(self.remaining_bytes(), Some(0));
        let end = self.pass.advance()?;
        let mut chunk = self.pass.writer.take_output();

        if self.meta.is_none() {
            if let Some(meta) = end {
                (self.meta, self.pass) = (end, Pass::new(&self.sorted, meta)?);
            }
            return Ok(Vec::new());
        }

        self.checksum.update(&chunk);
        if end.is_some() {
            assert_eq!(end, self.meta, "both passes must write the same pages");
            chunk.extend_from_slice(&self.checksum.finalize_reset());
        }
        self.sent_bytes += chunk.len() as u64;
        Ok(chunk)
    }
}

/// One conversion of the sorted entries into pages.
struct Pass {
    entries: Merge,
    writer: Writer,
    open_bucket: u8,
}

impl Pass {
    fn new(sorted: &Sorted, meta: Meta) -> io::Result<Pass> {
        Ok(Pass { entries: sorted.merge()?, writer: Writer::new(meta), open_bucket: KEYS })
    }

    /// Writes a chunk. After the last one, returns the description of the database.
    fn advance(&mut self) -> io::Result<Option<Meta>> {
        while let Some(Entry { mut key, mut value }) = self.entries.next_entry()? {
            let bucket = key.remove(0);
            while self.open_bucket < bucket {
                self.writer.close_bucket(BUCKETS[usize::from(self.open_bucket)]);
                self.open_bucket += 1;
            }

            if bucket == LEASES && value.is_empty() {
                value = LeaseRecord::ended((&key[..]).get_i64()).encode_to_vec();
            }
            self.writer.put(key, value);
            if self.writer.output_bytes() >= CHUNK_BYTES {
                return Ok(None);
            }
        }

        assert!(self.open_bucket >= META);
        for name in BUCKETS.into_iter().skip(self.open_bucket.into()).chain(schema::CLUSTER_BUCKETS)
        {
            self.writer.close_bucket(name);
        }
        Ok(Some(self.writer.finish()))
    }
}
