//! Compares the record with the oracle, and stops at the first contradiction.
//!
//! | rule | what holds |
//! |---|---|
//! | `outcome` | A write commits at most once. A response that reports no write, such as a failed compare, is true. |
//! | `revision` | A write's header is the revision of all that it wrote. No header is older than an earlier header, progress or write. |
//! | `compare` | The branch that ran is the one that the revision before it selects. |
//! | `response`, `read` | Every result is the oracle's, with all fields of each key. |
//! | `watch` | Each revision arrives once, whole and in order, with one event for each key, in key order. |
//! | `progress` | Progress at a revision follows all events up to it. |

use std::collections::BTreeMap;

use plinth_etcd::{
    Event, KeyValue, PutRequest, Request, Response, ResponseHeader, TxnRequest, TxnResponse,
};

use super::oracle::{Store, contains};
use super::{Body, Floor, Outcome, RECEIPTS, Read, Record, SUCCESS, Watch, Write};
use crate::Anomaly;

pub(super) fn anomaly(rule: &str, seen: String) -> Anomaly {
    Anomaly::new(format!("etcd: {rule}"), seen)
}

pub(super) fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// The keys after each commit, and its events.
#[derive(Default)]
struct History(BTreeMap<i64, (Store, Vec<Event>)>);

/// `receipts` were listed at revision `end`, after every response in the record had arrived.
pub(super) fn check(record: &Record, receipts: &[KeyValue], end: i64) -> Result<(), Anomaly> {
    let mut found = vec![None; record.writes.len()];
    for receipt in receipts {
        let number =
            str::from_utf8(&receipt.key[RECEIPTS.len()..]).ok().and_then(|text| text.parse().ok());
        let slot = number.and_then(|number: usize| found.get_mut(number));
        *slot.ok_or_else(|| anomaly("outcome", format!("nobody wrote {receipt:?}")))? =
            Some(receipt);
    }
    let mut commits = BTreeMap::new();
    for (write, receipt) in record.writes.iter().zip(&found) {
        check_outcome(write, *receipt)?;
        if let Some(receipt) = receipt
            && let Some((other, _)) = commits.insert(receipt.mod_revision, (write, *receipt))
        {
            return Err(anomaly(
                "revision",
                format!("{write:?} shares its revision with {other:?}"),
            ));
        }
    }
    let mut history = History::default();
    commits.into_values().try_for_each(|(write, receipt)| history.replay(write, receipt))?;
    let mut unwritten = record.writes.iter().zip(&found).filter(|(_, receipt)| receipt.is_none());
    unwritten.try_for_each(|(write, _)| history.check_read_only(write))?;
    record.reads.iter().try_for_each(|read| history.check_read(read))?;
    record.watches.iter().try_for_each(|watch| history.check_watch(watch, end))
}

fn check_outcome(write: &Write, receipt: Option<&KeyValue>) -> Result<(), Anomaly> {
    let (is_reported, header) = match (&write.outcome, &write.body) {
        (Outcome::Txn(response), Body::Txn(txn)) => {
            (has_receipt(txn, response.succeeded), Some(revision(response.header.as_ref())))
        }
        (Outcome::Native { revision }, _) => (true, Some(*revision)),
        (Outcome::Unknown, _) => (receipt.is_some(), None),
        _ => (false, None),
    };
    let seen = || format!("{write:?} has the receipt {receipt:?}");
    if is_reported != receipt.is_some() || receipt.is_some_and(|it| it.version != 1) {
        return Err(anomaly("outcome", seen()));
    }
    let is_in_order = receipt.is_none_or(|it| {
        it.mod_revision > write.floor.version
            && header.is_none_or(|header| header == it.mod_revision)
    });
    if is_in_order { Ok(()) } else { Err(anomaly("revision", seen())) }
}

fn has_receipt(txn: &TxnRequest, succeeded: bool) -> bool {
    let branch = if succeeded { &txn.success } else { &txn.failure };
    branch.iter().any(|it| matches!(&it.request, Some(Request::Put(put)) if put.key.starts_with(RECEIPTS.as_bytes())))
}

/// Removes the headers that the oracle leaves out.
fn without_read_headers(mut txn: TxnResponse) -> TxnResponse {
    txn.header = None;
    for response in txn.responses.iter_mut().filter_map(|it| it.response.as_mut()) {
        match response {
            Response::Range(range) => range.header = None,
            Response::DeleteRange(delete) if delete.deleted == 0 => delete.header = None,
            Response::Txn(nested) => *nested = without_read_headers(std::mem::take(nested)),
            Response::Put(_) | Response::DeleteRange(_) => {}
        }
    }
    txn
}

impl History {
    fn at(&self, revision: i64) -> Store {
        self.0
            .range(..=revision)
            .next_back()
            .map(|(_, (store, _))| store.clone())
            .unwrap_or_default()
    }

    /// Returns true if the header of a response that wrote nothing includes all that was seen before its request.
    fn is_current(&self, header: i64, floor: Floor) -> bool {
        let next_write = self.0.range(header + 1..).next();
        header >= floor.revision && next_write.is_none_or(|(next, _)| *next > floor.version)
    }

    fn replay(&mut self, write: &Write, receipt: &KeyValue) -> Result<(), Anomaly> {
        let revision = receipt.mod_revision;
        let before = self.at(revision);
        let mut store = before.clone();
        let broken = |rule, why| {
            anomaly(rule, format!("at {revision}, {why}; in {write:?} after {before:?}"))
        };
        match &write.body {
            Body::Txn(txn) => {
                let expected = store.txn(txn, revision).map_err(|why| broken("compare", why))?;
                if expected.succeeded != (receipt.value == SUCCESS) {
                    return Err(broken("compare", format!("the branch {:?} ran", receipt.value)));
                }
                if let Outcome::Txn(response) = &write.outcome
                    && without_read_headers(response.clone()) != expected
                {
                    return Err(broken("response", format!("the oracle has {expected:?}")));
                }
            }
            Body::Native(changes) => {
                for (key, value) in changes.iter().cloned() {
                    let Some(value) = value else {
                        store.delete(&key);
                        continue;
                    };
                    let put = PutRequest { key, value, ..PutRequest::default() };
                    store.put(&put, revision).map_err(|why| broken("response", why))?;
                }
            }
        }
        let events = store.events(&before, revision);
        self.0.insert(revision, (store, events));
        Ok(())
    }

    /// A Txn that wrote nothing must show the state at its header.
    fn check_read_only(&self, write: &Write) -> Result<(), Anomaly> {
        let (Body::Txn(txn), Outcome::Txn(response)) = (&write.body, &write.outcome) else {
            return Ok(());
        };
        let header = revision(response.header.as_ref());
        if !self.is_current(header, write.floor) {
            return Err(anomaly("revision", format!("{write:?}")));
        }
        let expected = self.at(header).txn(txn, 0);
        match expected {
            Ok(expected) if expected == without_read_headers(response.clone()) => Ok(()),
            _ => Err(anomaly("response", format!("the oracle has {expected:?} for {write:?}"))),
        }
    }

    fn check_read(&self, read: &Read) -> Result<(), Anomaly> {
        let header = revision(read.response.header.as_ref());
        if !self.is_current(header, read.floor) {
            return Err(anomaly("revision", format!("{read:?}")));
        }
        let at = if read.request.revision > 0 { read.request.revision } else { header };
        let mut expected = self.at(at).range(&read.request);
        expected.header.clone_from(&read.response.header);
        if expected != read.response {
            return Err(anomaly("read", format!("the oracle has {expected:?} for {read:?}")));
        }
        Ok(())
    }

    fn check_watch(&self, Watch { request, messages }: &Watch, end: i64) -> Result<(), Anomaly> {
        let position_of = |event: &Event| {
            event.kv.as_ref().map(|kv| (kv.mod_revision, kv.key.clone())).unwrap_or_default()
        };
        // The revision up to which the client has everything.
        let mut delivered = request.start_revision - 1;
        for message in messages.iter().filter(|message| !message.created && !message.canceled) {
            let header = revision(message.header.as_ref());
            let through = message.events.last().map_or(header, |event| position_of(event).0);
            if through > end {
                return Ok(());
            }
            let due =
                self.0.range(delivered + 1..).take_while(|(revision, _)| **revision <= through);
            let mut expected: Vec<Event> =
                due.flat_map(|(_, (_, events))| events.clone()).collect();
            expected
                .retain(|event| contains(&request.key, &request.range_end, &position_of(event).1));
            expected.iter_mut().filter(|_| !request.prev_kv).for_each(|event| event.prev_kv = None);
            expected.sort_by_key(position_of);
            if message.events != expected || header < through {
                let rule = if message.events.is_empty() { "progress" } else { "watch" };
                let seen = format!(
                    "after {delivered}, {request:?} got {message:?}, and the oracle has {expected:?}"
                );
                return Err(anomaly(rule, seen));
            }
            delivered = delivered.max(through);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use plinth_etcd::{
        Compare, CompareTarget, Operand, RequestOp, WatchCreateRequest, WatchResponse,
    };

    use super::super::{FAILURE, KEYS};
    use super::*;

    fn header(revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }

    fn receipt(number: usize, revision: i64) -> KeyValue {
        let key = format!("{RECEIPTS}{number}").into();
        KeyValue {
            key,
            mod_revision: revision,
            version: 1,
            value: SUCCESS.into(),
            ..KeyValue::default()
        }
    }

    /// Creates the keys `a` and `b` unless `a` exists.
    fn create(number: usize, outcome: Outcome) -> Write {
        let keys = [format!("{KEYS}a"), format!("{KEYS}b"), format!("{RECEIPTS}{number}")];
        let compare = Compare {
            key: keys[0].clone().into(),
            target: CompareTarget::Create.into(),
            operand: Some(Operand::CreateRevision(0)),
            ..Compare::default()
        };
        let put = |key: String| RequestOp {
            request: Some(Request::Put(PutRequest { key: key.into(), ..PutRequest::default() })),
        };
        let txn = TxnRequest {
            compare: vec![compare],
            success: keys.map(put).into(),
            failure: Vec::new(),
        };
        Write { floor: Floor::default(), body: Body::Txn(txn), outcome }
    }

    fn broken_rule(record: &Record, receipts: &[KeyValue]) -> Option<String> {
        check(record, receipts, 100).err().map(|anomaly| anomaly.name)
    }

    #[test]
    fn a_commit_that_is_repeated_or_denied_is_noticed() {
        let rule = |outcome, receipt| {
            broken_rule(
                &Record { writes: vec![create(0, outcome)], ..Record::default() },
                &[receipt],
            )
        };
        let failed = Outcome::Txn(TxnResponse {
            header: header(11),
            succeeded: false,
            responses: Vec::new(),
        });
        assert_eq!(rule(Outcome::Unknown, receipt(0, 10)), None);
        assert_eq!(rule(failed, receipt(0, 10)).unwrap(), "etcd: outcome");
        assert_eq!(rule(Outcome::Refused, receipt(0, 10)).unwrap(), "etcd: outcome");
        assert_eq!(
            rule(Outcome::Unknown, KeyValue { version: 2, ..receipt(0, 10) }).unwrap(),
            "etcd: outcome"
        );
        assert_eq!(
            rule(Outcome::Unknown, KeyValue { value: FAILURE.into(), ..receipt(0, 10) }).unwrap(),
            "etcd: compare"
        );
    }

    #[test]
    fn a_header_may_lie_below_a_version_but_not_below_a_write_or_a_revision() {
        let mut history = History::default();
        history.replay(&create(0, Outcome::Unknown), &receipt(0, 10)).unwrap();
        let is_current =
            |header, version, revision| history.is_current(header, Floor { version, revision });
        assert!(is_current(10, 50, 10) && is_current(5, 9, 5));
        assert!(!is_current(5, 10, 5) && !is_current(10, 50, 20));
    }

    #[test]
    fn a_revision_must_arrive_once_whole_and_before_its_progress() {
        let (writes, receipts) = (vec![create(0, Outcome::Unknown)], [receipt(0, 10)]);
        let mut history = History::default();
        history.replay(&writes[0], &receipts[0]).unwrap();
        let events = &history.0[&10].1;
        let rule = |parts: &[&[Event]]| {
            let message = |events: &&[Event]| WatchResponse {
                header: header(12),
                events: events.to_vec(),
                ..WatchResponse::default()
            };
            let request = WatchCreateRequest {
                key: KEYS.into(),
                range_end: "f".into(),
                start_revision: 1,
                ..WatchCreateRequest::default()
            };
            let watches = vec![Watch { request, messages: parts.iter().map(message).collect() }];
            broken_rule(&Record { writes: writes.clone(), watches, ..Record::default() }, &receipts)
        };
        assert_eq!(rule(&[events, &[]]), None);
        assert_eq!(rule(&[&[], events]).unwrap(), "etcd: progress");
        assert_eq!(rule(&[&events[..1], &events[1..]]).unwrap(), "etcd: watch");
        assert_eq!(rule(&[&[events[1].clone(), events[0].clone()]]).unwrap(), "etcd: watch");
        assert_eq!(rule(&[events, events]).unwrap(), "etcd: watch");
    }
}
