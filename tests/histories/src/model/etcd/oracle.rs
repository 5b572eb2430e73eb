//! etcd's semantics on a map, in the most direct way. It shares no code with the gateway.

use std::collections::BTreeMap;

use bytes::Bytes;
use plinth_etcd::{
    Compare, CompareResult, CompareTarget, DeleteRangeResponse, Event, EventType, KeyValue,
    Operand, PutRequest, PutResponse, RangeRequest, RangeResponse, Request, Response,
    ResponseHeader, ResponseOp, SortOrder, SortTarget, TxnRequest, TxnResponse,
};

use super::KEYS;

/// The keys at one revision. Receipts are left out.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Store(BTreeMap<Bytes, KeyValue>);

pub(super) fn contains(key: &Bytes, range_end: &Bytes, candidate: &Bytes) -> bool {
    if range_end.is_empty() { candidate == key } else { key <= candidate && candidate < range_end }
}

impl Store {
    fn select(&self, key: &Bytes, range_end: &Bytes) -> Vec<KeyValue> {
        self.0.values().filter(|kv| contains(key, range_end, &kv.key)).cloned().collect()
    }

    /// Returns the response without its header. The request's revision is ignored.
    pub(super) fn range(&self, request: &RangeRequest) -> RangeResponse {
        let mut kvs = self.select(&request.key, &request.range_end);
        let count = kvs.len() as i64;
        let sign = if request.sort_order() == SortOrder::Descend { -1 } else { 1 };
        match request.sort_target() {
            SortTarget::Key if sign < 0 => kvs.reverse(),
            SortTarget::Key => {}
            SortTarget::Create => kvs.sort_by_key(|kv| sign * kv.create_revision),
            other => unreachable!("no client sorts by {other:?}"),
        }
        let more = (1..count).contains(&request.limit);
        kvs.truncate(if more { request.limit } else { count } as usize);
        RangeResponse { header: None, kvs, more, count }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut kvs = self.select(&compare.key, &compare.range_end);
        if kvs.is_empty() && compare.target() == CompareTarget::Value {
            return false;
        }
        kvs.resize(kvs.len().max(1), KeyValue::default());
        kvs.iter().all(|kv| {
            let ordering = match &compare.operand {
                Some(Operand::Version(number)) => kv.version.cmp(number),
                Some(Operand::CreateRevision(number)) => kv.create_revision.cmp(number),
                Some(Operand::ModRevision(number)) => kv.mod_revision.cmp(number),
                Some(Operand::Lease(number)) => kv.lease.cmp(number),
                Some(Operand::Value(value)) => kv.value.cmp(value),
                None => unreachable!("every compare has an operand"),
            };
            match compare.result() {
                CompareResult::Equal => ordering.is_eq(),
                CompareResult::NotEqual => ordering.is_ne(),
                CompareResult::Greater => ordering.is_gt(),
                CompareResult::Less => ordering.is_lt(),
            }
        })
    }

    /// Runs a Txn that commits at `revision`. Only the responses of operations that wrote something have headers.
    pub(super) fn txn(
        &mut self,
        request: &TxnRequest,
        revision: i64,
    ) -> Result<TxnResponse, String> {
        self.branch(request, &self.clone(), revision)
    }

    fn branch(
        &mut self,
        txn: &TxnRequest,
        before: &Store,
        revision: i64,
    ) -> Result<TxnResponse, String> {
        let succeeded = txn.compare.iter().all(|compare| before.holds(compare));
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        let mut responses = Vec::new();
        let operations = if succeeded { &txn.success } else { &txn.failure };
        for request in operations.iter().filter_map(|operation| operation.request.as_ref()) {
            let response = match request {
                Request::Range(range) => Response::Range(self.range(range)),
                Request::Txn(nested) => Response::Txn(self.branch(nested, before, revision)?),
                Request::Put(put) => {
                    let prev_kv = self.put(put, revision)?.filter(|_| put.prev_kv);
                    Response::Put(PutResponse { header: header.clone(), prev_kv })
                }
                Request::DeleteRange(delete) => {
                    let gone = self.select(&delete.key, &delete.range_end);
                    gone.iter().for_each(|kv| self.delete(&kv.key));
                    Response::DeleteRange(DeleteRangeResponse {
                        header: header.clone().filter(|_| !gone.is_empty()),
                        deleted: gone.len() as i64,
                        prev_kvs: if delete.prev_kv { gone } else { Vec::new() },
                    })
                }
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: None, succeeded, responses })
    }

    /// Returns the previous row. A key's version rises once for each revision.
    pub(super) fn put(
        &mut self,
        put: &PutRequest,
        revision: i64,
    ) -> Result<Option<KeyValue>, String> {
        if !put.key.starts_with(KEYS.as_bytes()) {
            return Ok(None);
        }
        let previous = self.0.get(&put.key).cloned();
        if previous.is_none() && (put.ignore_value || put.ignore_lease) {
            return Err(format!("{put:?} needs a key that did not exist"));
        }
        let old = previous
            .clone()
            .unwrap_or(KeyValue { create_revision: revision, ..KeyValue::default() });
        let new = KeyValue {
            key: put.key.clone(),
            create_revision: old.create_revision,
            mod_revision: revision,
            version: old.version + i64::from(old.mod_revision != revision),
            value: if put.ignore_value { old.value } else { put.value.clone() },
            lease: if put.ignore_lease { old.lease } else { put.lease },
        };
        self.0.insert(put.key.clone(), new);
        Ok(previous)
    }

    pub(super) fn delete(&mut self, key: &Bytes) {
        self.0.remove(key);
    }

    /// Returns the events of the revision that made this store from `before`, with their previous rows. A creation has none.
    pub(super) fn events(&self, before: &Store, revision: i64) -> Vec<Event> {
        let puts = self
            .0
            .values()
            .filter(|kv| kv.mod_revision == revision)
            .map(|kv| (EventType::Put, kv.clone()));
        let deleted = before.0.keys().filter(|key| !self.0.contains_key(*key));
        let tombstone = |key: &Bytes| KeyValue {
            key: key.clone(),
            mod_revision: revision,
            ..KeyValue::default()
        };
        let event = |(kind, kv): (EventType, KeyValue)| Event {
            kind: kind.into(),
            prev_kv: before.0.get(&kv.key).filter(|_| kv.create_revision != revision).cloned(),
            kv: Some(kv),
        };
        puts.chain(deleted.map(|key| (EventType::Delete, tombstone(key)))).map(event).collect()
    }
}
