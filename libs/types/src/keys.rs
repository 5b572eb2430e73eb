//! Keys, values and ranges: any bytes.

use std::fmt;
use std::ops::Bound;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The longest key that a user may write, in bytes.
pub const KEY_LIMIT: usize = 10_000;
/// The longest value below format level 13, and the longest that `append_if_fits` makes at any level, in bytes.
pub const VALUE_LIMIT: usize = 100_000;
/// The longest value that a user may write from format level 13 on, in bytes.
pub const LARGE_VALUE_LIMIT: usize = 3 << 19;
/// The most that one user transaction may carry, in bytes of keys, values and conflict ranges.
pub const TRANSACTION_LIMIT: usize = 10_000_000;

/// The most mutations and conflict ranges of one user transaction.
pub const TRANSACTION_PARTS: usize = 100_000;
/// The most `append_if_fits` operations of one user transaction. Each is short to send, but may
/// leave the largest value there is, which every replica keeps in memory until it is on disk.
pub const TRANSACTION_APPENDS: usize = 1_000;

/// Keys from here on belong to the system; users read and write below.
pub const SYSTEM_KEYSPACE: &[u8] = b"\xff";
/// First key of the shard that holds the configuration.
pub const SYSTEM_SHARD: &[u8] = b"\xff/system/";
/// First key after that shard (its last byte raised by one).
pub const SYSTEM_SHARD_END: &[u8] = b"\xff/system0";

/// The prefix of the rows in which backups and restores record their progress.
pub const BACKUP_KEYS: &[u8] = b"\xff/backup/";
/// The first key after them.
const BACKUP_KEYS_END: &[u8] = b"\xff/backup0";
/// The prefix of the rows in which gateways record the oldest version that their long reads need. Backups omit them.
pub const HOLD_KEYS: &[u8] = b"\xff/hold/";
/// The first key after them.
const HOLD_KEYS_END: &[u8] = b"\xff/hold0";
/// The prefix of the rows that services keep for the etcd API. Backups omit them.
pub const ETCD_KEYS: &[u8] = b"\xff/etcd/";
/// The first key after them.
const ETCD_KEYS_END: &[u8] = b"\xff/etcd0";
/// The row with the oldest revision that the etcd API still serves.
pub const COMPACTED_KEY: &[u8] = b"\xff/etcd/compacted";
/// The row with the version of the last commit that changed a user's key. Commit proxies write it from format level 19 on.
pub const LAST_CHANGE_KEY: &[u8] = b"\xff/etcd/last_change";
/// The first idempotency record that outlives a request. The markers of commit attempts precede it.
const IDEMPOTENCY_RECORDS: &[u8] = b"\xff/idempotency/expiry/";
/// First key of the outcomes that idempotency ids stand for. They are the system's, but no part of
/// the configuration: they lie in the shards of users' data, written by services for users.
pub const IDEMPOTENCY_KEYS: &[u8] = b"\xff/idempotency/";
/// First key after them (its last byte raised by one).
pub const IDEMPOTENCY_KEYS_END: &[u8] = b"\xff/idempotency0";
/// First key of the leases, which services write for users as they do [`IDEMPOTENCY_KEYS`].
pub const LEASE_KEYS: &[u8] = b"\xff/leases/";
/// First key after them (its last byte raised by one).
pub const LEASE_KEYS_END: &[u8] = b"\xff/leases0";
/// What a user's key is put after, to make the row that says which lease the key has.
pub const LEASED_KEYS: &[u8] = b"\xff/leases/of/";

/// In JSON, bytes are a string where they are text, else `{"b64": "…"}`. Control characters are no
/// text: JSON would make six bytes of each. Binary formats take them as they are.
#[derive(Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "expected text, or {\"b64\": \"…\"} for other bytes"
)]
enum JsonBytes {
    Text(String),
    Base64 { b64: String },
}

/// Returns the bytes as text, unless they are not UTF-8 or have control characters. Counters and the fingerprints of
/// idempotency keys depend on this rule, so it must not change.
pub(crate) fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_control = |byte: &u8| *byte < b' ' && !matches!(byte, b'\t' | b'\n' | b'\r');
    std::str::from_utf8(bytes).ok().filter(|_| !bytes.iter().any(is_control))
}

fn serialize_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    use serde::ser::SerializeMap as _;
    if !serializer.is_human_readable() {
        return serializer.serialize_bytes(bytes);
    }
    match as_text(bytes) {
        Some(text) => serializer.serialize_str(text),
        None => {
            let mut map = serializer.serialize_map(Some(1))?;
            map.serialize_entry("b64", &STANDARD.encode(bytes))?;
            map.end()
        }
    }
}

fn deserialize_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    if !deserializer.is_human_readable() {
        return Bytes::deserialize(deserializer);
    }
    match JsonBytes::deserialize(deserializer)? {
        JsonBytes::Text(text) => Ok(Bytes::from(text.into_bytes())),
        JsonBytes::Base64 { b64 } => {
            STANDARD.decode(b64).map(Bytes::from).map_err(serde::de::Error::custom)
        }
    }
}

/// What base64 looks like, padding and all.
const BASE64: &str =
    "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";

fn bytes_schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
    use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Type};
    OneOfBuilder::new()
        .item(ObjectBuilder::new().schema_type(Type::String))
        .item(
            ObjectBuilder::new()
                .title(Some("Base64"))
                .schema_type(Type::Object)
                .property(
                    "b64",
                    ObjectBuilder::new()
                        .description(Some("The bytes, in base64 with padding."))
                        .schema_type(Type::String)
                        .pattern(Some(BASE64)),
                )
                .required("b64"),
        )
        .into()
}

macro_rules! bytes_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub Bytes);

        impl $name {
            /// The bytes.
            #[must_use]
            pub fn as_bytes(&self) -> &[u8] {
                &self.0
            }
            /// Bytes that live as long as the program.
            #[must_use]
            pub const fn from_static(bytes: &'static [u8]) -> Self {
                $name(Bytes::from_static(bytes))
            }
        }
        impl From<Vec<u8>> for $name {
            fn from(bytes: Vec<u8>) -> Self {
                $name(Bytes::from(bytes))
            }
        }
        impl From<Bytes> for $name {
            fn from(bytes: Bytes) -> Self {
                $name(bytes)
            }
        }
        impl From<&[u8]> for $name {
            fn from(bytes: &[u8]) -> Self {
                $name(Bytes::copy_from_slice(bytes))
            }
        }
        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                $name(Bytes::copy_from_slice(text.as_bytes()))
            }
        }
        impl AsRef<[u8]> for $name {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        impl std::borrow::Borrow<[u8]> for $name {
            fn borrow(&self) -> &[u8] {
                &self.0
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "\"{}\"", self.0.escape_ascii())
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0.escape_ascii())
            }
        }
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serialize_bytes(&self.0, serializer)
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserialize_bytes(deserializer).map($name)
            }
        }
        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
                bytes_schema()
            }
        }
        impl utoipa::ToSchema for $name {}
    };
}

bytes_type!(
    /// A key: any bytes, ordered bytewise.
    Key
);
bytes_type!(
    /// A value: any bytes.
    Value
);

/// [`Value`] under a name that the OpenAPI documents' generator does not take for any JSON at all.
pub type ValueBytes = Value;

impl Key {
    /// The first key after this one.
    #[must_use]
    pub fn successor(&self) -> Key {
        let mut bytes = Vec::with_capacity(self.0.len() + 1);
        bytes.extend_from_slice(&self.0);
        bytes.push(0);
        Key::from(bytes)
    }

    /// The row that says which lease this user's key has. From format level 25 on it is not stored: a read of this key
    /// returns the lease in the header of the user's key, and a read of a range omits it.
    #[must_use]
    pub fn lease_row(&self) -> Key {
        Key::from([LEASED_KEYS, self.as_bytes()].concat())
    }

    /// Returns the user's key whose [`Key::lease_row`] this is.
    #[must_use]
    pub fn of_lease_row(&self) -> Option<Key> {
        self.0.starts_with(LEASED_KEYS).then(|| Key(self.0.slice(LEASED_KEYS.len()..)))
    }

    /// Whether the key belongs to the system and not to users.
    #[must_use]
    pub fn is_system(&self) -> bool {
        self.0.starts_with(SYSTEM_KEYSPACE)
    }
}

/// The keys from `from` (inclusive) to `to` (exclusive).
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
pub struct KeyRange {
    /// The first key of the range.
    pub from: Key,
    /// The first key after the range; null for the end of the key space.
    pub to: Option<Key>,
}

impl KeyRange {
    /// Every key there is.
    #[must_use]
    pub fn all() -> KeyRange {
        KeyRange { from: Key::default(), to: None }
    }

    /// From `from` up to `to`.
    #[must_use]
    pub fn new(from: Key, to: Key) -> KeyRange {
        KeyRange { from, to: Some(to) }
    }

    /// Just one key.
    #[must_use]
    pub fn single(key: &Key) -> KeyRange {
        KeyRange { from: key.clone(), to: Some(key.successor()) }
    }

    /// The keys that begin with this; all users' keys where it is empty.
    #[must_use]
    pub fn of_prefix(prefix: &Key) -> KeyRange {
        if prefix.as_bytes().is_empty() {
            return KeyRange::user_keys();
        }
        let mut next = prefix.as_bytes().to_vec();
        while next.last() == Some(&0xff) {
            next.pop();
        }
        let to = next.last_mut().map(|last| *last += 1).map(|()| Key::from(next));
        KeyRange { from: prefix.clone(), to }
    }

    /// The shard that holds the configuration.
    #[must_use]
    pub fn system_shard() -> KeyRange {
        KeyRange::new(Key::from_static(SYSTEM_SHARD), Key::from_static(SYSTEM_SHARD_END))
    }

    /// The outcomes that idempotency ids stand for.
    #[must_use]
    pub fn idempotency_keys() -> KeyRange {
        KeyRange::new(Key::from_static(IDEMPOTENCY_KEYS), Key::from_static(IDEMPOTENCY_KEYS_END))
    }

    /// The leases.
    #[must_use]
    pub fn lease_keys() -> KeyRange {
        KeyRange::new(Key::from_static(LEASE_KEYS), Key::from_static(LEASE_KEYS_END))
    }

    /// Returns the range in which backups and restores record their progress.
    #[must_use]
    pub fn backup_keys() -> KeyRange {
        KeyRange::new(Key::from_static(BACKUP_KEYS), Key::from_static(BACKUP_KEYS_END))
    }

    /// Returns the range in which gateways record their holds on the history.
    #[must_use]
    pub fn hold_keys() -> KeyRange {
        KeyRange::new(Key::from_static(HOLD_KEYS), Key::from_static(HOLD_KEYS_END))
    }

    /// Returns the system keys that a backup contains beside users' keys: idempotency records and leases.
    #[must_use]
    pub const fn backed_up_system_keys() -> KeyRange {
        let to = Some(Key::from_static(LEASE_KEYS_END));
        KeyRange { from: Key::from_static(IDEMPOTENCY_RECORDS), to }
    }

    /// Returns true if services keep all of these keys beside users' data: idempotency records, leases, the progress
    /// of backups, holds on the history, or the state of the etcd API.
    #[must_use]
    pub fn is_kept_by_services(&self) -> bool {
        KeyRange::idempotency_keys().covers(self)
            || KeyRange::lease_keys().covers(self)
            || KeyRange::backup_keys().covers(self)
            || KeyRange::hold_keys().covers(self)
            || KeyRange::new(Key::from_static(ETCD_KEYS), Key::from_static(ETCD_KEYS_END))
                .covers(self)
    }

    /// The keys of users.
    #[must_use]
    pub fn user_keys() -> KeyRange {
        KeyRange::new(Key::default(), Key::from_static(SYSTEM_KEYSPACE))
    }

    /// Whether every key of `other` is in it.
    #[must_use]
    pub fn covers(&self, other: &KeyRange) -> bool {
        let ends_within = match (&self.to, &other.to) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(other)) => other <= own,
        };
        (ends_within && self.from <= other.from) || other.is_empty()
    }

    /// The key, if the range has exactly one.
    #[must_use]
    pub fn as_single(&self) -> Option<&Key> {
        let before_end = self.to.as_ref()?.as_bytes().strip_suffix(&[0])?;
        (before_end == self.from.as_bytes()).then_some(&self.from)
    }

    /// Its bounds, as ordered collections take them.
    #[must_use]
    pub fn bounds(&self) -> (Bound<&Key>, Bound<&Key>) {
        (Bound::Included(&self.from), self.to.as_ref().map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// Whether no key is in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| *to <= self.from)
    }

    /// Whether `key` is in it.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.from.as_bytes() && self.to.as_ref().is_none_or(|to| key < to.as_bytes())
    }

    /// Returns the keys that follow `last` in the direction of a read, if the range has any.
    #[must_use]
    pub fn after(&self, last: &Key, reverse: bool) -> Option<KeyRange> {
        let rest = if reverse {
            KeyRange::new(self.from.clone(), last.clone())
        } else {
            KeyRange { from: last.successor(), to: self.to.clone() }
        };
        (!rest.is_empty()).then_some(rest)
    }

    /// The keys in both.
    #[must_use]
    pub fn intersection(&self, other: &KeyRange) -> Option<KeyRange> {
        let from = (&self.from).max(&other.from).clone();
        let to = match (&self.to, &other.to) {
            (None, to) | (to, None) => to.clone(),
            (Some(a), Some(b)) => Some(a.min(b).clone()),
        };
        let both = KeyRange { from, to };
        (!both.is_empty()).then_some(both)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_in_json_are_text_or_base64() {
        let text = Key::from("hello");
        assert_eq!(serde_json::to_string(&text).expect("json"), "\"hello\"");
        let number = Value::from(&b"\x01\0"[..]);
        assert_eq!(serde_json::to_string(&number).expect("json"), r#"{"b64":"AQA="}"#);
        let lines = Value::from("a\n\tb\u{7f}");
        assert_eq!(serde_json::to_string(&lines).expect("json"), "\"a\\n\\tb\u{7f}\"");
        let raw = Key::from(&b"\xff/x"[..]);
        let json = serde_json::to_string(&raw).expect("json");
        assert_eq!(json, r#"{"b64":"/y94"}"#);
        assert_eq!(serde_json::from_str::<Key>(&json).expect("json"), raw);
    }

    #[test]
    fn a_prefix_is_the_range_of_what_begins_with_it() {
        let range = |prefix: &[u8]| KeyRange::of_prefix(&Key::from(prefix));
        assert_eq!(range(b"ab"), KeyRange::new("ab".into(), "ac".into()));
        assert_eq!(range(b"a\xff"), KeyRange::new(b"a\xff"[..].into(), "b".into()));
        assert_eq!(range(b""), KeyRange::user_keys());
        assert_eq!(range(b"\xff").to, None);
    }

    #[test]
    fn ranges() {
        let range = KeyRange::new("b".into(), "d".into());
        assert!(range.contains(b"b") && range.contains(b"c\xff") && !range.contains(b"d"));
        assert_eq!(range.intersection(&KeyRange::single(&"d".into())), None);
        assert_eq!(range.intersection(&KeyRange::all()), Some(range.clone()));
        assert!(KeyRange::system_shard().contains(b"\xff/system/config"));
        assert!(!KeyRange::system_shard().contains(b"\xff/systems"));
        let users = KeyRange::user_keys();
        assert!(users.covers(&range) && users.covers(&users) && !range.covers(&users));
        assert!(!users.covers(&KeyRange::all()) && !users.covers(&KeyRange::idempotency_keys()));
        assert!(KeyRange::idempotency_keys().contains(b"\xff/idempotency/x"));
        let row = KeyRange::single(&Key::from("a").lease_row());
        assert!(row.is_kept_by_services() && !range.is_kept_by_services());
    }
}
