//! Turns a Txn that uses only one key into an update that can share its read and its commit (ADR 44). No I/O.

use plinth_api::leases::LeaseId;
use plinth_data::{KeyUpdate, KeyWrite};
use plinth_etcd::{
    Compare, CompareResult, CompareTarget, DeleteRangeResponse, Operand, PutResponse, RangeRequest,
    RangeResponse, Request, RequestOp, Response, ResponseOp, TxnRequest, TxnResponse,
};
use plinth_types::{Key, Row, Value, Version};

use super::compare::{holds, holds_without_key};
use super::lookahead::{reads_values, requests};
use crate::convert::{etcd_key_value, header, requested_version};

/// The maximum number of operations in a branch: a write and a get.
const OPERATIONS: usize = 2;

/// Returns the update for a validated Txn that compares one key, may write it, and otherwise only gets it. `lease` is the
/// stored id of the only lease that it names.
pub(super) fn update_of(txn: &TxnRequest, lease: Option<LeaseId>) -> Option<KeyUpdate> {
    let key = &txn.compare.first()?.key;
    let is_on_key = |compare: &Compare| compare.key == *key && compare.range_end.is_empty();
    let compares_value = txn.compare.iter().any(|compare| compare.target() == CompareTarget::Value);

    // Alone, a compare such as `version > 0` conflicts only with removals. In a group it would conflict with every write.
    let is_exact = |compare: &Compare| {
        compare.result() == CompareResult::Equal || compare.target() == CompareTarget::Lease
    };
    if !txn.compare.iter().all(is_on_key) || !(compares_value || txn.compare.iter().any(is_exact)) {
        return None;
    }

    let mut value_bytes = None;
    let mut may_clear = false;
    let mut reads_value = compares_value;
    for branch in [&txn.success, &txn.failure] {
        if branch.len() > OPERATIONS {
            return None;
        }
        for request in requests(branch) {
            match request {
                Request::Put(put) if put.key == *key && !put.ignore_value && !put.ignore_lease => {
                    value_bytes = value_bytes.max(Some(put.value.len()));
                }
                Request::DeleteRange(delete)
                    if delete.key == *key && delete.range_end.is_empty() =>
                {
                    may_clear = true;
                }
                Request::Range(range)
                    if *range == (RangeRequest { key: key.clone(), ..RangeRequest::default() }) =>
                {
                    continue;
                }
                _ => return None,
            }
            reads_value |= reads_values(branch);
        }
    }
    if value_bytes.is_none() && !may_clear {
        return None;
    }

    let revisions = txn.compare.iter().filter_map(|compare| match compare.operand {
        Some(Operand::ModRevision(revision) | Operand::CreateRevision(revision)) => {
            requested_version(revision)
        }
        _ => None,
    });
    let request = txn.clone();
    Some(KeyUpdate {
        key: Key(key.clone()),
        value_bytes: value_bytes.unwrap_or(0),
        lease,
        may_clear,
        reads_value,
        compared_version: revisions.max().unwrap_or(Version::ZERO),
        decide: Box::new(move |row| {
            let (_, branch) = choose_branch(&request, row);
            requests(branch).find_map(|request| write_of(request, row, lease))
        }),
        observers: Vec::new(),
    })
}

/// Returns whether all compares hold for the row, and the branch that this selects.
fn choose_branch<'t>(txn: &'t TxnRequest, row: Option<&Row>) -> (bool, &'t [RequestOp]) {
    let succeeded = match row.map(|row| etcd_key_value(Key::default(), row.clone())) {
        Some(stored) => txn.compare.iter().all(|compare| holds(compare, &stored)),
        None => txn.compare.iter().all(holds_without_key),
    };
    (succeeded, if succeeded { &txn.success } else { &txn.failure })
}

/// Validation allows no put beside another write of its key, so at most one operation of a branch changes the key.
fn write_of(request: &Request, row: Option<&Row>, lease: Option<LeaseId>) -> Option<KeyWrite> {
    match request {
        Request::Put(put) => {
            Some(KeyWrite::Set(Value(put.value.clone()), lease.filter(|_| put.lease != 0)))
        }
        Request::DeleteRange(_) if row.is_some() => Some(KeyWrite::Clear),
        _ => None,
    }
}

/// Returns the response of a Txn whose update has found `row` at `revision`. Its write has the next revision.
pub(super) fn respond(
    txn: &TxnRequest,
    key: &Key,
    lease: Option<LeaseId>,
    mut row: Option<Row>,
    mut revision: Version,
) -> TxnResponse {
    let (succeeded, branch) = choose_branch(txn, row.as_ref());
    let mut responses = Vec::with_capacity(branch.len());
    for request in requests(branch) {
        let stored = row.clone().map(|row| etcd_key_value(key.clone(), row));
        let count = i64::from(stored.is_some());
        if let Some(write) = write_of(request, row.as_ref(), lease) {
            revision = revision.plus(1);
            row = write.applied_to(row.as_ref(), revision);
        }

        let header = header(revision);
        let response = match request {
            Request::Put(put) => {
                Response::Put(PutResponse { header, prev_kv: stored.filter(|_| put.prev_kv) })
            }
            Request::DeleteRange(delete) => {
                let prev_kvs = Vec::from_iter(stored.filter(|_| delete.prev_kv));
                Response::DeleteRange(DeleteRangeResponse { header, deleted: count, prev_kvs })
            }
            Request::Range(_) | Request::Txn(_) => {
                let kvs = Vec::from_iter(stored);
                Response::Range(RangeResponse { header, count, kvs, ..RangeResponse::default() })
            }
        };
        responses.push(ResponseOp { response: Some(response) });
    }
    TxnResponse { header: header(revision), succeeded, responses }
}
