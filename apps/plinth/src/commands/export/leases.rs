//! The leases of the exported keys, kept in a temporary file until the keys are read.

use std::fmt::Display;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::Seek as _;

use plinth_api::ErrorCode;
use plinth_api::leases::Ttl;
use plinth_dump::{Reader, Record, Writer};
use plinth_types::{Key, Value, Version};
use serde::Deserialize;

use super::{PAGE_KEYS, range_query};
use crate::connection::request::{GatewayPool, Refused, Sent};
use crate::output::FAILURE;
use crate::output::progress::{Progress, counted};

/// The response to `GET /v1/keys?leases=true`.
#[derive(Deserialize)]
struct LeasePage {
    leases: Vec<LeasedKey>,
    cursor: Option<String>,
    version: Version,
}

#[derive(Deserialize)]
struct LeasedKey {
    key: Key,
    ttl: Ttl,
    lease_hash: String,
}

/// The keys with a lease, in order, as records without values.
pub(super) struct LeaseSpool {
    /// The version of the first page.
    pub(super) version: Version,
    /// The first key that was listed at a later version, because `version` had expired.
    newer_from: Option<Key>,
    reader: Reader<'static>,
    next: Option<Record>,
    sharing: SharingFilter,
}

impl LeaseSpool {
    /// Lists the leases of the keys with a prefix, at the latest version.
    pub(super) fn fetch(
        pool: &GatewayPool<'_>,
        prefix: &Key,
        progress: &mut Progress,
    ) -> Result<LeaseSpool, Refused> {
        // Up to 1 MiB stays in memory, so most exports need no temporary directory.
        let mut writer = Writer::json_lines(tempfile::spooled_tempfile(1 << 20));
        let (mut sharing, mut count) = (SharingFilter::new(), 0);
        let (mut from, mut newer_from) = (prefix.clone(), None);
        let mut page = read_page(pool, &range_query(prefix, &from))?;
        let version = page.version;
        loop {
            if page.version != version {
                newer_from.get_or_insert_with(|| from.clone());
            }
            for LeasedKey { key, ttl, lease_hash } in page.leases {
                sharing.insert(&lease_hash);
                (from, count) = (key.successor(), count + 1);
                let (ttl, lease) = (Some(ttl), Some(lease_hash));
                let record = Record { key, value: Value::default(), ttl, lease };
                writer.write(&record).map_err(spool_failed)?;
            }
            progress.show(None, || format!("listed {}", counted(count, "TTL")));
            let Some(cursor) = page.cursor else { break };
            page = match read_page(pool, &format!("cursor={cursor}")) {
                Err(error) if error.is(ErrorCode::TransactionTooOld) => {
                    read_page(pool, &range_query(prefix, &from))?
                }
                page => page?,
            };
        }
        let mut file = writer.finish().map_err(spool_failed)?;
        file.rewind().map_err(spool_failed)?;
        let mut reader = Reader::new(file, None).map_err(spool_failed)?;
        let next = reader.read().map_err(spool_failed)?;
        Ok(LeaseSpool { version, newer_from, reader, next, sharing })
    }

    /// Gives a record its TTL, and a label if it shares its lease. Records must be passed in key order. `is_leased` is true if
    /// the key's row names a lease at the export's `version`.
    pub(super) fn attach(
        &mut self,
        record: &mut Record,
        is_leased: bool,
        version: Version,
    ) -> Result<(), Refused> {
        // Rows from before format level 13 name no lease, so a listing of the same version decides.
        let is_same_version = self.version == version
            && self.newer_from.as_ref().is_none_or(|from| record.key < *from);

        while let Some(leased) = self.next.take_if(|leased| leased.key <= record.key) {
            if leased.key == record.key && (is_leased || is_same_version) {
                record.ttl = leased.ttl;
                record.lease = leased.lease.filter(|lease| self.sharing.may_be_shared(lease));
            }
            self.next = self.reader.read().map_err(spool_failed)?;
        }

        // The key has lost its lease since, and its TTL is unknown. Without one, an imported lock would be held forever.
        if is_leased && record.ttl.is_none() {
            record.ttl = Some(Ttl::SHORTEST);
        }
        Ok(())
    }
}

fn read_page(pool: &GatewayPool<'_>, query: &str) -> Result<LeasePage, Refused> {
    let path = format!("/v1/keys?{query}&leases=true&limit={PAGE_KEYS}");
    pool.send(&path, &Sent::Nothing)?.read()
}

fn spool_failed(error: impl Display) -> Refused {
    let directory = std::env::temp_dir();
    let message = format!(
        "cannot keep TTLs in a temporary file in {}: {error}; set TMPDIR to another directory",
        directory.display()
    );
    Refused::new(FAILURE, message)
}

/// Finds the leases that have several keys, in fixed memory.
///
/// A label costs the import one request, while a plain TTL costs none, so unshared leases should have no label. A hash
/// collision only adds a label that was not needed.
struct SharingFilter {
    seen: Vec<u8>,
    seen_again: Vec<u8>,
}

impl SharingFilter {
    /// Among a million leases, 1.5% collide.
    const BYTES: usize = 8 << 20;

    fn new() -> SharingFilter {
        SharingFilter { seen: vec![0; Self::BYTES], seen_again: vec![0; Self::BYTES] }
    }

    fn insert(&mut self, lease: &str) {
        let (index, mask) = Self::bit(lease);
        if self.seen[index] & mask != 0 {
            self.seen_again[index] |= mask;
        }
        self.seen[index] |= mask;
    }

    fn may_be_shared(&self, lease: &str) -> bool {
        let (index, mask) = Self::bit(lease);
        self.seen_again[index] & mask != 0
    }

    fn bit(lease: &str) -> (usize, u8) {
        let mut hasher = DefaultHasher::new();
        lease.hash(&mut hasher);
        let hash = hasher.finish();
        ((hash >> 3) as usize % Self::BYTES, 1 << (hash & 7))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::connection::request::tests::serve;
    use crate::flags::AskArgs;

    #[test]
    fn a_listing_whose_version_expires_continues_after_its_last_key() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        let leased = |key, lease| json!({"key": key, "ttl": "9s", "lease_hash": lease});
        let first = [leased("a", "x"), leased("b", "gone"), leased("d", "y")];
        let responses = [
            Some((200, json!({"version": "1", "leases": first, "cursor": "c"}))),
            Some((409, json!({"code": "transaction_too_old"}))),
            Some((
                200,
                json!({"version": "2", "leases": [leased("e", "x"), leased("g", "later")]}),
            )),
        ];
        let mut spool = std::thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, &responses));
            let pool = GatewayPool::new(&ask).unwrap();
            let spool = LeaseSpool::fetch(&pool, &Key::default(), &mut Progress::new(false));
            assert!(server.join().unwrap()[2].contains("from=d%00&"));
            spool.unwrap()
        });
        assert_eq!((spool.version, &spool.newer_from), (Version(1), &Some("d\0".into())));
        let (ttl, shared) = (Ttl::new(9), Some("x"));
        // The lease of `f` has ended before the second page, and `g` has got one.
        for (key, ttl, lease) in [
            ("a", ttl, shared),
            ("c", None, None),
            ("d", ttl, None),
            ("e", ttl, shared),
            ("f", Some(Ttl::SHORTEST), None),
            ("g", None, None),
        ] {
            let mut record = Record::new(key.into(), Value::default());
            spool.attach(&mut record, ttl.is_some(), Version(1)).unwrap();
            assert_eq!((record.ttl, record.lease.as_deref()), (ttl, lease), "{key}");
        }
    }
}
