//! The buckets and records of etcd 3.4 and later. No I/O.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | a [`Revision`] | a `KeyValue`; a deletion has only its key |
//! | `lease` | the id, big-endian | a [`LeaseRecord`] |
//! | `meta` | [`COMPACTION_KEYS`] and others | a [`Revision`] |
//! | `meta` | [`SAVED_KEY`], which etcd ignores | the revision and the Unix time in milliseconds of a snapshot of Plinth, big-endian |
//! | `alarm` | an [`AlarmRecord`] | empty |
//! | `auth` | [`AUTH_ENABLED_KEY`] | the byte 0 or 1 |
//! | `auth` | [`AUTH_REVISION_KEY`] | a count of the changes of users and roles, big-endian |
//! | `authUsers`, `authRoles` | the name | a [`UserRecord`] or [`RoleRecord`] |

use plinth_etcd::{RolePermission, UserAddOptions};

pub(crate) const KEYS: &str = "key";
pub(crate) const LEASES: &str = "lease";
pub(crate) const META: &str = "meta";
pub(crate) const ALARMS: &str = "alarm";
pub(crate) const AUTH: &str = "auth";
pub(crate) const USERS: &str = "authUsers";
pub(crate) const ROLES: &str = "authRoles";
/// The buckets that describe a cluster, which a restore fills.
pub(crate) const CLUSTER_BUCKETS: [&str; 4] = [ALARMS, "cluster", "members", "members_removed"];

pub(crate) const COMPACTION_KEYS: [&[u8]; 2] = [b"finishedCompactRev", b"scheduledCompactRev"];
pub(crate) const SAVED_KEY: &[u8] = b"plinthSaved";
/// Every etcd writes this key of `meta`, and Plinth never does.
pub(crate) const INDEX_KEY: &[u8] = b"consistent_index";
pub(crate) const AUTH_ENABLED_KEY: &[u8] = b"authEnabled";
pub(crate) const AUTH_REVISION_KEY: &[u8] = b"authRevision";

/// The size of the SHA-256 that ends a snapshot.
pub(crate) const CHECKSUM_BYTES: u64 = 32;

/// The position of one change in etcd's history.
#[derive(Clone, Copy)]
pub(crate) struct Revision {
    /// The revision that clients see.
    pub(crate) main: i64,
    /// Orders the changes of one transaction.
    pub(crate) sub: i64,
    pub(crate) is_deletion: bool,
}

impl Revision {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mark: &[u8] = if self.is_deletion { b"t" } else { b"" };
        [&self.main.to_be_bytes()[..], b"_", &self.sub.to_be_bytes(), mark].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Revision> {
        let (main, rest) = bytes.split_first_chunk()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let (main, sub) = (i64::from_be_bytes(*main), i64::from_be_bytes(*sub));
        (main >= 0 && matches!(mark, b"" | b"t")).then_some(Revision {
            main,
            sub,
            is_deletion: mark == b"t",
        })
    }
}

/// A lease.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LeaseRecord {
    /// The lease's id.
    #[prost(int64, tag = 1)]
    pub id: i64,
    /// The seconds that it lasts after a renewal.
    #[prost(int64, tag = 2)]
    pub ttl: i64,
    /// The seconds that were left at its last checkpoint, or 0. By default etcd makes no checkpoints.
    #[prost(int64, tag = 3)]
    pub remaining_ttl: i64,
}

impl LeaseRecord {
    /// Stands in for a lease that only its keys name, so that they expire at once.
    pub(crate) fn ended(id: i64) -> LeaseRecord {
        LeaseRecord { id, ttl: 1, remaining_ttl: 0 }
    }
}

/// An alarm that etcd has raised.
#[derive(Clone, Copy, prost::Message)]
pub(crate) struct AlarmRecord {
    #[prost(uint64, tag = 1)]
    pub(crate) member: u64,
    #[prost(int32, tag = 2)]
    pub(crate) kind: i32,
}

impl AlarmRecord {
    /// The kind for members whose data differs.
    pub(crate) const CORRUPT: i32 = 2;
}

/// A user.
#[derive(Clone, PartialEq, prost::Message)]
pub struct UserRecord {
    /// The user's name.
    #[prost(bytes = "vec", tag = 1)]
    pub name: Vec<u8>,
    /// The bcrypt hash of its password. If this is empty, no password is accepted.
    #[prost(bytes = "vec", tag = 2)]
    pub password: Vec<u8>,
    /// The names of its roles. etcd needs them sorted.
    #[prost(bytes = "vec", repeated, tag = 3)]
    pub roles: Vec<Vec<u8>>,
    /// The options with which it was added. Users from before etcd 3.4 have none.
    #[prost(message, optional, tag = 4)]
    pub options: Option<UserAddOptions>,
    /// True if `password` is the hash of the Plinth token with which this user saved a snapshot. etcd ignores this field,
    /// and drops it when the password changes.
    #[prost(bool, tag = 1000)]
    pub password_is_token: bool,
}

/// A role.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RoleRecord {
    /// The role's name.
    #[prost(bytes = "vec", tag = 1)]
    pub name: Vec<u8>,
    /// The keys that its users may use. etcd needs them sorted by their first key.
    #[prost(message, repeated, tag = 2)]
    pub permissions: Vec<RolePermission>,
}

/// The users and roles of an etcd.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Accounts {
    /// True if callers must authenticate.
    pub is_enabled: bool,
    /// The users.
    pub users: Vec<UserRecord>,
    /// The roles. The role `root` allows everything, and may be missing here.
    pub roles: Vec<RoleRecord>,
}
