//! Finds the keys that a Txn will read, so that one request can fetch them. No I/O.

use plinth_api::leases::LeaseId;
use plinth_etcd::{Compare, CompareTarget, Request, RequestOp, TxnRequest};
use plinth_types::{Key, KeyRange};

use crate::convert::etcd_key_range;

/// Single keys to read together.
#[derive(Debug, Default)]
pub(super) struct KeyBatch {
    pub(super) keys: Vec<Key>,
    /// The leases whose records are read beside the keys.
    pub(super) leases: Vec<LeaseId>,
    /// False if the headers are enough.
    pub(super) with_values: bool,
}

impl KeyBatch {
    /// Adds a range if it is a single key.
    pub(super) fn add(&mut self, range: &KeyRange, with_value: bool) {
        if let Some(key) = range.as_single() {
            self.keys.push(key.clone());
            self.with_values |= with_value;
        }
    }

    /// Adds the keys that are read before the commit once this branch is taken, except for leases.
    pub(super) fn add_branch(&mut self, branch: &[RequestOp]) {
        for request in requests(branch) {
            match request {
                Request::Put(put) if put.ignore_value || put.ignore_lease => {
                    self.add(&etcd_key_range(&put.key, &[]), put.ignore_value || put.prev_kv);
                }
                Request::DeleteRange(delete) => {
                    self.add(&etcd_key_range(&delete.key, &delete.range_end), delete.prev_kv);
                }
                Request::Txn(nested) => {
                    for compare in &nested.compare {
                        self.add(&range_of(compare), compare.target() == CompareTarget::Value);
                    }
                }
                Request::Put(_) | Request::Range(_) => {}
            }
        }
    }
}

pub(super) fn requests(branch: &[RequestOp]) -> impl Iterator<Item = &Request> {
    branch.iter().filter_map(|operation| operation.request.as_ref())
}

pub(super) fn range_of(compare: &Compare) -> KeyRange {
    etcd_key_range(&compare.key, &compare.range_end)
}

/// Returns the leases that a branch's own puts name, without consecutive repeats.
pub(super) fn named_leases(branch: &[RequestOp]) -> Vec<i64> {
    let leases = requests(branch).filter_map(|request| match request {
        Request::Put(put) if put.lease != 0 => Some(put.lease),
        _ => None,
    });
    let mut leases: Vec<i64> = leases.collect();
    leases.dedup();
    leases
}

/// Returns true if a branch's own operations need any stored value.
pub(super) fn reads_values(branch: &[RequestOp]) -> bool {
    requests(branch).any(|request| match request {
        Request::Range(range) => !range.keys_only && !range.count_only,
        Request::Put(put) => put.prev_kv || put.ignore_value,
        Request::DeleteRange(delete) => delete.prev_kv,
        Request::Txn(_) => false,
    })
}

/// Returns the keys of the compares at all levels of a Txn.
pub(super) fn compared_ranges(txn: &TxnRequest) -> Vec<KeyRange> {
    let mut ranges: Vec<KeyRange> = txn.compare.iter().map(range_of).collect();
    for request in requests(&txn.success).chain(requests(&txn.failure)) {
        if let Request::Txn(nested) = request {
            ranges.extend(compared_ranges(nested));
        }
    }
    ranges
}
