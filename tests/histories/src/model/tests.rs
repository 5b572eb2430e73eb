//! Small histories, each checked with a right and a wrong response.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::gateway::{KeyFields, RangeChanges, WatchedChange};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::{Value, Version};

use super::check::{End, check};
use super::log::{Call, Commit, Condition, Event, Mutation, Route, Snapshot, Start, Write};

const LEASE: LeaseId = LeaseId(1);

/// Returns the broken rule, if any, of calls that follow each other at the given milliseconds.
fn broken(events: Vec<(u64, Event)>) -> Option<String> {
    broken_with(events, false)
}

fn broken_with(events: Vec<(u64, Event)>, has_fields: bool) -> Option<String> {
    let (mut calls, mut floor) = (Vec::new(), Version::ZERO);
    for (ms, event) in events {
        let time = Duration::from_millis(ms);
        let call = Call { start: Start { time, floor }, ended: time, event };
        floor = floor.max(call.version().unwrap_or_default());
        calls.push(call);
    }
    let end = End {
        version: floor,
        healthy: Duration::ZERO,
        lease_slack: Duration::from_secs(1),
        has_fields,
    };
    check(&calls, &end).err().map(|anomaly| anomaly.name.replace("model: ", ""))
}

fn write(number: u64, condition: Option<Condition>, mutation: Mutation) -> Arc<Write> {
    let condition = condition.map(|condition| ("k".into(), condition));
    let mutations = vec![mutation];
    Arc::new(Write { number, route: Route::Single, condition, read: None, mutations })
}

fn set(value: &str) -> Mutation {
    Mutation::Set("k".into(), value.into())
}

fn committed(version: u64, write: Arc<Write>) -> Event {
    let lease = matches!(write.mutations[0], Mutation::SetWithTtl(..)).then_some(LEASE);
    Event::Committed(write, Commit { version: Version(version), lease, ..Commit::default() })
}

fn snapshot(version: u64, value: Option<&str>) -> Snapshot {
    Snapshot::of_key(&"k".into(), Version(version), value.map(Value::from), KeyFields::default())
}

fn read(version: u64, value: Option<&str>, is_strict: bool) -> Event {
    Event::Read { snapshot: snapshot(version, value), is_strict }
}

/// Checks an event after `k` was set to `a` at version 10 and to `b` at version 20.
fn after_two_writes(event: Event) -> Option<String> {
    let first = committed(10, write(1, None, set("a")));
    let second = committed(20, write(2, None, set("b")));
    let mut events = vec![(1, first), (2, second), (3, event)];
    if !matches!(events[2].1, Event::Committed(..)) {
        events.push((4, read(40, Some("b"), true)));
    }
    broken(events)
}

#[test]
fn a_read_has_the_state_at_its_version() {
    assert_eq!(after_two_writes(read(9, None, false)), None);
    assert_eq!(after_two_writes(read(19, Some("a"), false)), None);
    assert_eq!(after_two_writes(read(19, Some("b"), false)).unwrap(), "old read");
    assert_eq!(after_two_writes(read(19, Some("a"), true)).unwrap(), "real time");
}

#[test]
fn a_condition_passes_exactly_if_it_holds() {
    let if_match = |version| write(3, Some(Condition::ModVersion(Version(version))), set("c"));
    assert_eq!(after_two_writes(committed(30, if_match(20))), None);
    assert_eq!(after_two_writes(committed(30, if_match(10))).unwrap(), "condition");
    assert_eq!(after_two_writes(Event::ConditionFailed(if_match(10))), None);
    assert_eq!(after_two_writes(Event::ConditionFailed(if_match(20))).unwrap(), "condition");
}

#[test]
fn a_write_has_one_version_and_a_version_one_write() {
    assert_eq!(
        after_two_writes(committed(20, write(3, None, set("c")))).unwrap(),
        "shared version"
    );
    assert_eq!(after_two_writes(committed(30, write(2, None, set("b")))).unwrap(), "idempotency");
    let retry = Event::ConditionFailed(write(1, Some(Condition::Absent), set("a")));
    assert_eq!(after_two_writes(retry).unwrap(), "idempotency");
}

fn change(version: u64, previous: Option<&str>, value: Option<&str>) -> WatchedChange {
    WatchedChange {
        version: Version(version),
        key: "k".into(),
        value: value.map(Value::from),
        previous: previous.map(Value::from),
        to: None,
        fields: KeyFields::default(),
    }
}

fn watched(changes: Vec<WatchedChange>, has_previous: bool) -> Option<String> {
    let response = RangeChanges { changes, version: Version(25) };
    after_two_writes(Event::Changes { cache: snapshot(5, None), response, has_previous })
}

#[test]
fn an_event_runs_from_the_value_before_its_transaction_to_the_one_after_it() {
    let (a, b) = (Some("a"), Some("b"));
    assert_eq!(watched(vec![change(10, None, a), change(20, a, b)], true), None);
    assert_eq!(watched(vec![change(10, None, a), change(20, None, b)], true).unwrap(), "watch");

    let twice = vec![change(10, None, a), change(20, None, None), change(20, None, b)];
    assert_eq!(watched(twice, false).unwrap(), "watch");
    let never_existed = vec![change(7, None, None), change(10, None, a), change(20, a, b)];
    assert_eq!(watched(never_existed, true).unwrap(), "watch");
}

#[test]
fn a_watch_reports_each_change_once() {
    let watch = |events: &[(u64, &str)]| {
        let changes = events.iter().map(|&(version, value)| change(version, None, Some(value)));
        watched(changes.collect(), false)
    };
    assert_eq!(watch(&[(10, "a"), (20, "b")]), None);
    for wrong in [
        &[(20, "b")][..],
        &[(10, "a")],
        &[(20, "b"), (10, "a")],
        &[(10, "a"), (10, "a"), (20, "b")],
        &[(11, "a"), (20, "b")],
    ] {
        assert_eq!(watch(wrong).unwrap(), "watch", "{wrong:?}");
    }
}

#[test]
fn a_lease_ends_once_and_on_time() {
    let leased = |rest: Vec<(u64, Event)>| {
        let put = write(1, None, Mutation::SetWithTtl("k".into(), "a".into(), Ttl::SHORTEST));
        broken([vec![(0, committed(10, put))], rest].concat())
    };
    let (there, gone) = (|at| read(at, Some("a"), true), |at| read(at, None, true));
    assert_eq!(leased(vec![(1_900, there(20)), (1_950, gone(30))]), None);
    assert_eq!(leased(vec![(900, gone(20))]).unwrap(), "early lease");
    assert_eq!(leased(vec![(800, Event::RevocationSent(LEASE)), (900, gone(20))]), None);
    let renewal = (800, Event::Renewed(LEASE, Some(Version(15))));
    assert_eq!(leased(vec![renewal, (1_500, gone(20))]).unwrap(), "early lease");
    assert_eq!(leased(vec![(2_100, there(20))]).unwrap(), "late lease");
    assert_eq!(leased(vec![(1_100, gone(20)), (1_200, there(30))]).unwrap(), "read");
}

/// A read of `k`, whose value is `b`, with its create version, change count and lease hash.
fn read_fields(version: u64, (created, count, hash): (u64, u64, Option<&str>)) -> Event {
    let fields = KeyFields {
        mod_version: None,
        create_version: Some(Version(created)),
        change_count: Some(count),
        lease_hash: hash.map(str::to_owned),
    };
    let snapshot = Snapshot::of_key(&"k".into(), Version(version), Some("b".into()), fields);
    Event::Read { snapshot, is_strict: true }
}

#[test]
fn fields_count_the_writes_since_the_key_was_created() {
    let is_accepted = |first: Mutation, read: Event| {
        let (first, second) = (write(1, None, first), write(2, None, set("b")));
        let events = vec![(0, committed(10, first)), (1_500, committed(20, second)), (1_600, read)];
        broken_with(events, true).is_none()
    };
    let (continued, restarted) = (read_fields(30, (10, 2, None)), read_fields(30, (20, 1, None)));
    assert!(is_accepted(set("a"), continued.clone()));
    assert!(!is_accepted(set("a"), restarted.clone()));
    assert!(!is_accepted(set("a"), read(30, Some("b"), true)), "fields are missing");
    for wrong in [(10, 1, None), (20, 2, None), (10, 3, None), (10, 2, Some("1"))] {
        assert!(!is_accepted(set("a"), read_fields(30, wrong)), "{wrong:?}");
    }
    assert!(!is_accepted(Mutation::Clear("k".into()), continued.clone()));
    // The first write's lease may or may not have ended before the second.
    for read in [continued, restarted] {
        let leased = Mutation::SetWithTtl("k".into(), "a".into(), Ttl::SHORTEST);
        assert!(is_accepted(leased, read));
    }
}
