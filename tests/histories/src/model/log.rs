//! The record of requests and responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::gateway::{Item, KeyCount, KeyFields, RangeChanges, WatchedChange};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::{Key, KeyRange, Value, Version, Versionstamp};
use tokio::time::Instant;

use super::{Missing, Refusal};
use crate::Anomaly;

/// A value as a response shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ShownRow {
    pub(super) value: Value,
    pub(super) fields: KeyFields,
}

pub(super) type Rows = BTreeMap<Key, ShownRow>;

pub(super) fn rows(items: Vec<Item>) -> Rows {
    let row = |Item { key, value, fields }| (key, ShownRow { value, fields });
    items.into_iter().map(row).collect()
}

/// All keys of a range at one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Snapshot {
    pub(super) range: KeyRange,
    pub(super) version: Version,
    pub(super) rows: Rows,
}

impl Snapshot {
    pub(super) fn of_key(
        key: &Key,
        version: Version,
        value: Option<Value>,
        fields: KeyFields,
    ) -> Snapshot {
        let rows =
            value.map(|value| (key.clone(), ShownRow { value, fields })).into_iter().collect();
        Snapshot { range: KeyRange::single(key), version, rows }
    }

    pub(super) fn value(&self, key: &Key) -> Option<&Value> {
        self.rows.get(key).map(|row| &row.value)
    }

    /// Applies a watch event to the rows, as a cache would.
    pub(super) fn apply(&mut self, change: &WatchedChange) {
        match (&change.value, &change.to) {
            (_, Some(to)) => self.rows.retain(|key, _| !(&change.key..to).contains(&key)),
            (Some(value), None) => {
                let row = ShownRow { value: value.clone(), fields: change.fields.clone() };
                self.rows.insert(change.key.clone(), row);
            }
            (None, None) => _ = self.rows.remove(&change.key),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum Condition {
    Absent,
    Present,
    ModVersion(Version),
    Value(Value),
}

#[derive(Clone, Debug)]
pub(super) enum Mutation {
    Set(Key, Value),
    SetWithTtl(Key, Value, Ttl),
    SetWithLease(Key, Value, LeaseId),
    /// Never applied to a key that can have a lease, so no value depends on the version of an expiry.
    Append(Key, Value),
    Clear(Key),
    ClearRange(KeyRange),
    Grant(Ttl),
}

/// The request that carries a write, and the way to learn its outcome if the response is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// The route of the only mutation, with conditional headers and an idempotency key.
    Single,
    /// A transaction with an idempotency key.
    Transaction,
    /// A transaction without one, which the gateway runs differently. It stores its versionstamp as a receipt.
    Receipted,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    /// Unique among writes.
    pub(super) number: u64,
    pub(super) route: Route,
    pub(super) condition: Option<(Key, Condition)>,
    /// A range that a transaction reads before its mutations.
    pub(super) read: Option<KeyRange>,
    pub(super) mutations: Vec<Mutation>,
}

/// The response to a committed write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Commit {
    pub(super) version: Version,
    pub(super) stamp: Option<Versionstamp>,
    pub(super) lease: Option<LeaseId>,
    pub(super) rows: Option<Rows>,
}

/// The claim that a response makes.
#[derive(Clone, Debug)]
pub(super) enum Event {
    /// Recorded for each successful attempt, with the start of the first one.
    Committed(Arc<Write>, Commit),
    ConditionFailed(Arc<Write>),
    /// `is_strict` is false for reads that may miss the latest commits.
    Read {
        snapshot: Snapshot,
        is_strict: bool,
    },
    /// The number of keys in a range at a version.
    Counted(KeyRange, KeyCount),
    /// A watch that continued from a snapshot. It asked for previous values, or else for removed ranges.
    Changes {
        cache: Snapshot,
        response: RangeChanges,
        has_previous: bool,
    },
    /// Without a version, the outcome is unknown.
    Renewed(LeaseId, Option<Version>),
    /// Recorded for each revocation that may have taken effect.
    RevocationSent(LeaseId),
    /// The lease existed at some time during the call, with these keys if they were requested.
    LeaseFound(LeaseId, Option<Vec<Key>>),
    /// The lease had ended by the end of the call.
    LeaseEnded(LeaseId),
}

/// The moment before a request is sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Start {
    pub(super) time: Duration,
    /// The highest version that any client had seen.
    pub(super) floor: Version,
}

#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) start: Start,
    pub(super) ended: Duration,
    pub(super) event: Event,
}

impl Call {
    pub(super) fn version(&self) -> Option<Version> {
        match &self.event {
            Event::Committed(_, commit) => Some(commit.version),
            Event::Read { snapshot, .. } => Some(snapshot.version),
            Event::Changes { response, .. } => Some(response.version),
            Event::Renewed(_, version) => *version,
            _ => None,
        }
    }

    /// Returns the version if it must have been the latest at some time during the call.
    pub(super) fn strict_version(&self) -> Option<Version> {
        match self.event {
            Event::Read { is_strict: false, .. } | Event::Changes { .. } => None,
            _ => self.version(),
        }
    }
}

/// Returns a time until which nothing above `version` was committed.
pub(super) fn latest_until(calls: &[Call], version: Version) -> Duration {
    let is_at_most = |call: &&Call| call.strict_version().is_some_and(|at| at <= version);
    calls.iter().filter(is_at_most).map(|call| call.start.time).max().unwrap_or_default()
}

pub(super) struct Log {
    origin: Instant,
    time: Duration,
    /// The highest version in any response.
    pub(super) latest: Version,
    pub(super) writes: u64,
    pub(super) calls: Vec<Call>,
    /// Writes that may have committed without a response that says so.
    pub(super) unsettled: Vec<(Arc<Write>, Start)>,
    /// The range deletions that were sent, each with the number of its write.
    pub(super) clears: Vec<(u64, KeyRange)>,
    /// Responses that are wrong in any state.
    pub(super) complaints: Vec<Anomaly>,
    pub(super) counts: BTreeMap<&'static str, u64>,
    /// The requests that were refused for lack of history.
    pub(super) refusals: Vec<Refusal>,
}

impl Log {
    pub(super) fn new() -> Log {
        Log {
            origin: Instant::now(),
            time: Duration::ZERO,
            latest: Version::ZERO,
            writes: 0,
            calls: Vec::new(),
            unsettled: Vec::new(),
            clears: Vec::new(),
            complaints: Vec::new(),
            counts: BTreeMap::new(),
            refusals: Vec::new(),
        }
    }

    /// Returns the time since the run began. It is never the same twice, so it also orders events.
    pub(super) fn now(&mut self) -> Duration {
        self.time = self.origin.elapsed().max(self.time + Duration::from_nanos(1));
        self.time
    }

    pub(super) fn start(&mut self) -> Start {
        Start { time: self.now(), floor: self.latest }
    }

    pub(super) fn record(&mut self, start: Start, event: Event) {
        let call = Call { start, ended: self.now(), event };
        self.latest = self.latest.max(call.version().unwrap_or_default());
        self.calls.push(call);
    }

    /// Returns true if a range deletion that overlaps `range` may have committed after `version`.
    pub(super) fn follows_clear(&self, range: &KeyRange, version: Version) -> bool {
        let is_earlier = |number: u64| {
            self.calls.iter().any(|call| match &call.event {
                Event::Committed(write, commit) => {
                    write.number == number && commit.version <= version
                }
                _ => false,
            })
        };
        self.clears
            .iter()
            .any(|(number, cleared)| cleared.intersection(range).is_some() && !is_earlier(*number))
    }

    pub(super) fn refuse(&mut self, version: Version, missing: Missing, follows_clear: bool) {
        let (latest_until, at) = (latest_until(&self.calls, version), self.now());
        self.refusals.push(Refusal { version, missing, follows_clear, latest_until, at });
    }

    pub(super) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }
}
