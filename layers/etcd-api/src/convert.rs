//! Maps etcd's ranges, revisions and rows to Plinth's, and back. No I/O.

use plinth_data::lease_ids::etcd_lease_id;
use plinth_etcd::{KeyValue, ResponseHeader};
use plinth_types::{KEY_LIMIT, Key, KeyRange, Row, SYSTEM_KEYSPACE, Version};

/// The revision of a key that was last written before the cluster recorded keys' versions.
const EARLIEST_REVISION: i64 = 1;

/// Returns the users' keys that `key` and `range_end` select. The result may be empty, but is never inverted.
pub(crate) fn etcd_key_range(key: &[u8], range_end: &[u8]) -> KeyRange {
    // Most ranges are a single key, whose bounds can share their memory.
    if range_end.is_empty() && key.len() <= KEY_LIMIT && key < SYSTEM_KEYSPACE {
        let to = Key::from([key, &[0]].concat());
        return KeyRange::new(Key(to.0.slice(..key.len())), to);
    }

    let from = bound(key);
    let to = match range_end {
        [] => from.clone(),
        [0] => Key::from_static(SYSTEM_KEYSPACE),
        end => bound(end),
    };
    let to = to.max(from.clone());
    KeyRange::new(from, to)
}

/// Returns a short key that separates the same users' keys as `bytes`.
fn bound(bytes: &[u8]) -> Key {
    match bytes.get(..KEY_LIMIT) {
        _ if bytes >= SYSTEM_KEYSPACE => Key::from_static(SYSTEM_KEYSPACE),
        Some(longest) if bytes.len() > KEY_LIMIT => Key::from(longest).successor(),
        _ => Key::from(bytes),
    }
}

pub(crate) fn etcd_revision(version: Version) -> i64 {
    i64::try_from(version.0).unwrap_or(i64::MAX)
}

/// Returns the version that a request's `revision` names, or `None` for the latest.
pub(super) fn requested_version(revision: i64) -> Option<Version> {
    u64::try_from(revision).ok().filter(|revision| *revision > 0).map(Version)
}

pub(super) fn header(version: Version) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: etcd_revision(version), ..ResponseHeader::default() })
}

pub(crate) fn etcd_key_value(key: Key, row: Row) -> KeyValue {
    KeyValue {
        key: key.0,
        create_revision: row.created.map_or(EARLIEST_REVISION, etcd_revision),
        mod_revision: row.changed.map_or(EARLIEST_REVISION, etcd_revision),
        version: i64::try_from(row.count).unwrap_or(i64::MAX),
        value: row.value.0,
        lease: row.lease.map_or(0, etcd_lease_id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_selects_only_users_keys() {
        let range = |from: &[u8], to: &[u8]| KeyRange::new(from.into(), to.into());
        assert_eq!(etcd_key_range(b"a", b""), range(b"a", b"a\0"));
        assert_eq!(etcd_key_range(b"a", b"c"), range(b"a", b"c"));
        assert_eq!(etcd_key_range(b"a", b"\0"), range(b"a", b"\xff"));
        assert_eq!(etcd_key_range(b"a", b"\xff\xff"), range(b"a", b"\xff"));
        assert_eq!(etcd_key_range(b"c", b"a"), range(b"c", b"c"));
        assert!(etcd_key_range(b"\xff/system/config", b"").is_empty());
    }

    #[test]
    fn a_bound_longer_than_any_key_is_shortened() {
        let (longest, longer) = ([b'k'; KEY_LIMIT], [b'k'; 2 * KEY_LIMIT]);
        assert_eq!(etcd_key_range(&longest, b""), KeyRange::single(&longest[..].into()));
        assert!(etcd_key_range(&longer, b"").is_empty());
        assert!(etcd_key_range(b"a", &longer).contains(&longest));
        let after = etcd_key_range(&longer, b"z");
        assert!(!after.contains(&longest) && after.from.0.len() == KEY_LIMIT + 1);
    }
}
