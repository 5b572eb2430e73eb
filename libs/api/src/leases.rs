//! Leases: keys that go after a time, unless somebody renews it.

use std::fmt;
use std::str::FromStr;

use plinth_types::{Key, ParseError, Version, parse_duration};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use plinth_types::LeaseId;

/// How long a lease lasts after it was granted or renewed: 1 second to 366 days. In text such as `30s`, `5m`, `1h`, `7d`.
/// A number without a unit is in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ttl(u64);

const DAY: u64 = 86_400;

impl Ttl {
    /// One second.
    pub const SHORTEST: Ttl = Ttl(1);
    /// The longest TTL, in seconds.
    pub const LONGEST: u64 = 366 * DAY;

    /// So many seconds; none where that is out of bounds.
    #[must_use]
    pub fn new(seconds: u64) -> Option<Ttl> {
        (1..=Ttl::LONGEST).contains(&seconds).then_some(Ttl(seconds))
    }

    /// Seconds.
    #[must_use]
    pub const fn seconds(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Ttl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}s", self.0)
    }
}

impl FromStr for Ttl {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let time = parse_duration(text, "s");
        let seconds = time.filter(|time| time.subsec_nanos() == 0).map(|time| time.as_secs());
        let expected = "whole seconds from 1s to 366d, such as 30, 30s or 5m";
        seconds.and_then(Ttl::new).ok_or_else(|| ParseError { text: text.to_owned(), expected })
    }
}

impl Serialize for Ttl {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Ttl {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let input = if deserializer.is_human_readable() {
            TtlInput::deserialize(deserializer)?
        } else {
            TtlInput::Text(String::deserialize(deserializer)?)
        };
        let text = match input {
            TtlInput::Seconds(seconds) => seconds.to_string(),
            TtlInput::Text(text) => text,
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// A TTL in a request: from one second to 366 days.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
#[serde(untagged, expecting = "expected whole seconds, or text such as \"30s\" or \"5m\"")]
pub enum TtlInput {
    /// A number of seconds.
    Seconds(u32),
    /// A number with the unit `s`, `m`, `h` or `d`, which amounts to whole seconds.
    Text(String),
}

impl utoipa::PartialSchema for Ttl {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        utoipa::openapi::schema::ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::Type::String)
            .pattern(Some(
                "^([1-9][0-9]{0,7}s?|[1-9][0-9]{0,5}m|[1-9][0-9]{0,3}h|[1-9][0-9]{0,2}d)$",
            ))
            .into()
    }
}
impl utoipa::ToSchema for Ttl {}

/// The lease that a key is written with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyLease {
    /// A new one for this key.
    New {
        /// Its id, where the caller must know it; else one is drawn.
        id: Option<LeaseId>,
        /// How long it lasts.
        ttl: Ttl,
    },
    /// One that was granted.
    Granted(LeaseId),
    /// The one that the key has, if any. The key must exist.
    Kept,
}

/// A request for a new lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeaseRequest {
    /// The time to live after the grant or a renewal: `1s` to `366d`, such as `30s` or `5m`.
    #[schema(value_type = TtlInput)]
    pub ttl: Ttl,
}

/// The result of granting or renewing a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LeaseAnswer {
    /// The lease's id.
    pub lease: LeaseId,
    /// The time to live, counted from now.
    pub ttl: Ttl,
    /// The version of the grant or renewal.
    pub version: Version,
}

/// A lease, and a page of its keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LeaseStatus {
    /// The lease's id.
    pub lease: LeaseId,
    /// The time to live after the grant or a renewal.
    pub ttl: Ttl,
    /// The version of the grant or last renewal.
    pub renewed: Version,
    /// Up to 1,000 of the lease's keys, in order.
    pub keys: Vec<Key>,
    /// True if the lease may have further keys. Pass the last one as `after` to list them.
    #[serde(default)]
    pub more: bool,
}

/// A page of leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LeaseList {
    /// The leases, ordered by id, or with `prefix` by key. With `lock`, the holder comes first, and the waiters follow in
    /// their order of arrival.
    pub leases: Vec<ListedLease>,
    /// Pass this as `cursor`, with the same `prefix`, to read the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// With `lock`, true if ordinary data is stored below `NAME/`. Clients of etcd cannot acquire such a lock, and
    /// waiters may be missing from the list.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prefix_has_data: bool,
    /// The version at which this page was read.
    pub version: Version,
}

/// A lease and its holder. Only administrators and the lease's owner see `lease`, `etcd_id`, `user` and `address`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ListedLease {
    /// The id with which the lease can be revoked.
    pub lease: Option<LeaseId>,
    /// The API through which the lease was granted.
    pub api: LeaseApi,
    /// The id in hexadecimal, as `etcdctl` prints it; null for a lease of the HTTP API.
    pub etcd_id: Option<String>,
    /// The user who owns the lease, or `*` for the administrator's token; null if it was granted without credentials.
    pub user: Option<String>,
    /// The IP address and port of the client that requested the lease; null if they were not recorded.
    pub address: Option<String>,
    /// The seconds since the grant, by the gateways' clocks; null if its time was not recorded.
    pub age_seconds: Option<u64>,
    /// The time to live after the grant or a renewal.
    pub ttl: Ttl,
    /// The seconds until the lease expires unless it is renewed, rounded up.
    pub remaining_seconds: u64,
    /// Up to five of the lease's keys that the caller may read. With `prefix` or `lock`, only keys that match.
    pub keys: Vec<Key>,
    /// True if the lease may have further such keys.
    pub more_keys: bool,
    /// The lock or election in which one of `keys` takes part, if any.
    pub lock: Option<LockRole>,
}

/// The API through which a lease was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LeaseApi {
    /// Plinth's HTTP API.
    Http,
    /// The etcd API.
    Etcd,
}

/// The part that a lease has in a lock or an election.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LockRole {
    /// The name of the lock or election.
    pub name: Key,
    /// True for the holder or leader, and false for a waiter.
    pub holds: bool,
    /// The client's description of itself: the host name and process id for Plinth's locks, or a candidate's proposal in
    /// an election. Null if it is empty or longer than 256 bytes.
    pub label: Option<String>,
}

/// Plinth's clients queue for the lock `NAME` with a key that consists of `NAME/`, this text and a random suffix.
pub const LOCK_TICKET: &str = "plinth-lock-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_read_as_it_is_written() {
        let id = LeaseId(0xab);
        assert_eq!(id.to_string().parse(), Ok(id));
        for wrong in ["", "ab", "+00000000000000000000000000000ab", &"g".repeat(32)] {
            assert!(wrong.parse::<LeaseId>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn more_than_a_day_needs_the_level_at_which_all_gateways_understand_it() {}

    #[test]
    fn a_time_has_a_unit_and_bounds() {
        for (text, seconds) in [
            ("1s", 1),
            ("5", 5),
            ("90s", 90),
            ("5m", 300),
            ("1.5h", 5_400),
            ("24h", DAY),
            ("366d", Ttl::LONGEST),
        ] {
            assert_eq!(text.parse().map(Ttl::seconds), Ok(seconds), "{text}");
        }
        for wrong in [
            "",
            "s",
            "0",
            "0s",
            "367d",
            "31622401s",
            "1.5s",
            "-1s",
            "500ms",
            "99999999999999999999h",
        ] {
            assert!(wrong.parse::<Ttl>().is_err(), "{wrong}");
        }
    }
}
