//! Evaluates a Txn that uses only one key against that key's row. No I/O.
//!
//! Such a Txn compares no revisions, so its branch can be chosen before the puts ahead of it have their versions.

use plinth_etcd::{
    Compare, CompareTarget, PutRequest, PutResponse, RangeRequest, RangeResponse, Request,
    RequestOp, Response, ResponseOp, TxnRequest, TxnResponse,
};
use plinth_types::{Key, Row, Value, Version};

use super::compare::{holds, holds_without_key};
use super::lookahead::requests;
use crate::etcd::convert::{etcd_key_range, etcd_key_value, header};

/// The maximum size of a key, and of a value that is put or stored. Responses then need no reserved memory.
pub(super) const VALUE_BYTES: usize = 2 << 10;
/// The maximum number of operations in a branch: a put and a get.
const OPERATIONS: usize = 2;

/// Returns the key of a validated Txn that compares it, may put it without a lease, and otherwise only gets it.
pub(super) fn key_of(txn: &TxnRequest) -> Option<Key> {
    let key = &txn.compare.first()?.key;
    let is_plain_compare = |it: &Compare| {
        it.key == *key
            && it.range_end.is_empty()
            && !matches!(it.target(), CompareTarget::Create | CompareTarget::Mod)
    };
    let is_plain_operation = |request: &Request| match request {
        Request::Put(put) => {
            put.key == *key
                && put.value.len() <= VALUE_BYTES
                && put.lease == 0
                && !put.ignore_value
                && !put.ignore_lease
        }
        Request::Range(range) => {
            *range == RangeRequest { key: key.clone(), ..RangeRequest::default() }
        }
        Request::DeleteRange(_) | Request::Txn(_) => false,
    };

    let branches = [&txn.success, &txn.failure];
    let is_single = key.len() <= VALUE_BYTES
        && txn.compare.iter().all(is_plain_compare)
        && branches.iter().all(|it| it.len() <= OPERATIONS && requests(it).all(is_plain_operation))
        && branches.iter().any(|it| put_in(it).is_some());
    is_single.then(|| etcd_key_range(key, &[]))?.as_single().cloned()
}

/// Returns true if all compares hold for the row.
pub(super) fn succeeds(txn: &TxnRequest, row: Option<&Row>) -> bool {
    match row.map(|row| etcd_key_value(Key::default(), row.clone())) {
        Some(stored) => txn.compare.iter().all(|compare| holds(compare, &stored)),
        None => txn.compare.iter().all(holds_without_key),
    }
}

/// Returns the value that a branch puts, if it has a put.
pub(super) fn written(txn: &TxnRequest, succeeded: bool) -> Option<Value> {
    put_in(branch(txn, succeeded)).map(|put| Value(put.value.clone()))
}

fn branch(txn: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Validation allows at most one put of a key in a branch.
fn put_in(branch: &[RequestOp]) -> Option<&PutRequest> {
    requests(branch).find_map(|request| match request {
        Request::Put(put) => Some(put),
        _ => None,
    })
}

/// A key at a revision.
pub(super) struct KeyState<'k> {
    pub(super) key: &'k Key,
    pub(super) row: Option<Row>,
    pub(super) revision: Version,
}

impl KeyState<'_> {
    /// Runs a branch and returns the Txn's response. A put takes the next revision.
    pub(super) fn apply(&mut self, txn: &TxnRequest, succeeded: bool) -> TxnResponse {
        let mut responses = Vec::new();
        for request in requests(branch(txn, succeeded)) {
            let stored = self.row.clone().map(|row| etcd_key_value(self.key.clone(), row));
            let response = if let Request::Put(put) = request {
                self.revision = self.revision.plus(1);
                let value = Value(put.value.clone());
                self.row = Some(Row::replacing(self.row.as_ref(), value, self.revision, None));

                let prev_kv = stored.filter(|_| put.prev_kv);
                Response::Put(PutResponse { header: header(self.revision), prev_kv })
            } else {
                Response::Range(RangeResponse {
                    header: header(self.revision),
                    count: i64::from(stored.is_some()),
                    kvs: Vec::from_iter(stored),
                    ..RangeResponse::default()
                })
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        TxnResponse { header: header(self.revision), succeeded, responses }
    }
}
