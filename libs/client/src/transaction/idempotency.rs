//! What idempotency ids stand for, as it lies below `\xff/idempotency/`.
//!
//! | key | value |
//! |---|---|
//! | `attempt/` version | the attempts at commits that a batch committed, so that clients can tell later which took effect: see [`plinth_types::CommitAttempt`] |
//! | `attempt/` version, random | the versionstamp: the same of one attempt, in old data; it only expires |
//! | `id/` id | the versionstamp, then in JSON an [`Outcome`] and `written_ms`, the time in its expiry's key: what a caller's own id stands for |
//! | `id/\xff` owner `/` id | the same record for an id that belongs to a user; ids sent to a gateway are UTF-8, so they never begin with `\xff` |
//! | `expiry/` time, id | nothing: ids in the order in which they expire |
//!
//! Each id has one expiry: a commit that reuses an id, as may be done after it was given up, removes the
//! earlier one.
//!
//! Versions and times (milliseconds since 1970, by the wall clock of the client that committed) are
//! eight bytes, big endian. A transaction that writes such a key also reads it, so that of all
//! attempts with one key at most one is committed.

use plinth_expiry::outcomes;
use plinth_types::{Key, KeyRange, Value, Versionstamp};
use serde::{Deserialize, Serialize};

use crate::error::ClientError;

/// The longest idempotency id, in bytes.
pub const ID_LIMIT: usize = 256;

/// A caller's name for one transaction, which is committed once however often it is asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyId(Vec<u8>);

impl IdempotencyId {
    /// An id of 1 to [`ID_LIMIT`] bytes.
    ///
    /// # Errors
    /// [`ClientError::Limit`].
    pub fn new(id: impl Into<Vec<u8>>) -> Result<IdempotencyId, ClientError> {
        let id = id.into();
        if id.is_empty() || id.len() > ID_LIMIT {
            let (what, actual, limit) = ("the idempotency id", id.len(), ID_LIMIT);
            return Err(ClientError::Limit { what, actual, limit });
        }
        Ok(IdempotencyId(id))
    }

    /// The id's bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns this id in the namespace of `owner`, whose name must not contain `/`.
    #[must_use]
    pub fn owned_by(&self, owner: &str) -> IdempotencyId {
        IdempotencyId([b"\xff", owner.as_bytes(), b"/", &self.0].concat())
    }

    /// Returns the range that holds the records of all ids of `owner`.
    #[must_use]
    pub fn rows_of(owner: &str) -> KeyRange {
        KeyRange::of_prefix(&IdempotencyId(Vec::new()).owned_by(owner).key())
    }

    pub(crate) fn key(&self) -> Key {
        outcomes::record_key(&self.0)
    }

    pub(crate) fn expiry_key(&self, unix_ms: u64) -> Key {
        outcomes::expiry_key(&self.0, unix_ms)
    }
}

/// What a transaction with an id came to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Tells requests apart: another one with the same id is a mistake.
    pub fingerprint: String,
    /// What the caller was or will be answered, beside the versionstamp.
    pub answer: serde_json::Value,
}

/// The stored record of an idempotency id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutcomeRecord {
    /// The commit that wrote the record.
    pub versionstamp: Versionstamp,
    /// The result of that commit's request.
    pub outcome: Outcome,
    /// True if the record is a copy of an [owned](IdempotencyId::owned_by) id's outcome under the
    /// plain id. Only old data has such copies.
    pub is_copy: bool,
}

impl OutcomeRecord {
    pub(crate) fn from_value(value: &Value) -> Option<OutcomeRecord> {
        let (versionstamp, outcome) = Outcome::from_value(value)?;
        Some(OutcomeRecord { versionstamp, outcome, is_copy: Metadata::of(value)?.copy })
    }
}

impl Outcome {
    /// As it is written, with room for the versionstamp before it.
    pub(crate) fn to_value(&self, unix_ms: u64) -> Result<Value, serde_json::Error> {
        let mut bytes = vec![0; Versionstamp::LENGTH];
        serde_json::to_writer(&mut bytes, &Written { outcome: self, written_ms: unix_ms })?;
        Ok(Value::from(bytes))
    }

    pub(crate) fn from_value(value: &Value) -> Option<(Versionstamp, Outcome)> {
        let stamp = Versionstamp::from_prefix(value.as_bytes())?;
        let rest = value.as_bytes().get(Versionstamp::LENGTH..)?;
        Some((stamp, serde_json::from_slice(rest).ok()?))
    }
}

/// An outcome as it is written.
#[derive(Serialize)]
struct Written<'a> {
    #[serde(flatten)]
    outcome: &'a Outcome,
    written_ms: u64,
}

/// The fields stored beside an outcome. Rows of earlier releases lack them.
#[derive(Deserialize)]
struct Metadata {
    written_ms: Option<u64>,
    #[serde(default)]
    copy: bool,
}

impl Metadata {
    fn of(value: &Value) -> Option<Metadata> {
        serde_json::from_slice(value.as_bytes().get(Versionstamp::LENGTH..)?).ok()
    }
}

/// The key of the expiry that was written with what an id stands for.
pub(crate) fn expiry_of(id: &IdempotencyId, value: &Value) -> Option<Key> {
    Metadata::of(value)?.written_ms.map(|at| id.expiry_key(at))
}

#[cfg(test)]
mod tests {
    use plinth_expiry::outcomes::{expiries_before, id_of_expiry};
    use plinth_types::{CommitAttempt, Version};

    use super::*;

    #[test]
    fn keys_are_ordered_by_version_and_by_time() {
        let attempt = CommitAttempt(7).key(Version(300));
        let id = IdempotencyId::new("order-1").expect("an id");
        let expiry = id.expiry_key(70_000);
        assert!(expiries_before(70_001).contains(expiry.as_bytes()));
        assert!(!expiries_before(70_000).contains(expiry.as_bytes()));
        assert_eq!(id_of_expiry(&expiry), Some(id.key()));
        assert_eq!(id_of_expiry(&attempt), None);
        let all = KeyRange::idempotency_keys();
        assert!([attempt, expiry, id.key()].iter().all(|key| all.contains(key.as_bytes())));
        assert!(IdempotencyId::new("").is_err() && IdempotencyId::new([0; ID_LIMIT + 1]).is_err());
    }

    #[test]
    fn an_outcome_is_found_as_it_was_written() {
        let answer = serde_json::json!({"reads": []});
        let outcome = Outcome { fingerprint: "f".to_owned(), answer };
        let value = outcome.to_value(70_000).expect("json");
        let found = Some((Versionstamp::default(), outcome));
        assert_eq!(Outcome::from_value(&value), found);
        assert_eq!(Outcome::from_value(&"short".into()), None);
        let id = IdempotencyId::new("order-1").expect("an id");
        assert_eq!(expiry_of(&id, &value), Some(id.expiry_key(70_000)));
        // As earlier releases wrote it.
        let old = Value::from(
            &b"\0\0\0\0\0\0\0\0\0\0{\"fingerprint\":\"f\",\"answer\":{\"reads\":[]}}"[..],
        );
        assert_eq!((Outcome::from_value(&old), expiry_of(&id, &old)), (found, None));
    }

    #[test]
    fn a_stored_copy_is_told_from_an_original() {
        let is_copy = |fields: &str| {
            let json = format!(r#"{{"fingerprint":"f","answer":null{fields}}}"#);
            let value = Value::from([&[0; Versionstamp::LENGTH][..], json.as_bytes()].concat());
            OutcomeRecord::from_value(&value).expect("a record").is_copy
        };
        assert!(is_copy(r#","copy":true"#));
        assert!(!is_copy(""));
    }
}
