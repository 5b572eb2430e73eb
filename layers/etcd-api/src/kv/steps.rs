//! The path that a Txn takes, as its plan records it for its response. No I/O.

use std::borrow::Cow;

use plinth_api::leases::LeaseId;
use plinth_etcd::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse};
use plinth_types::{KeyRange, Value};

use super::selection::size;

/// How the rows of a Txn's response reach the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// All are read into memory first.
    Whole,
    /// They are counted first, and read while the response is sent.
    InPieces,
}

impl Delivery {
    /// Returns the part of a Range that is read before the response begins.
    pub(super) fn first_read(self, request: &RangeRequest) -> Cow<'_, RangeRequest> {
        match self {
            Delivery::Whole => Cow::Borrowed(request),
            Delivery::InPieces => Cow::Owned(RangeRequest { count_only: true, ..request.clone() }),
        }
    }
}

/// An element of the path that a Txn takes, in the order of execution.
pub(super) enum Step<'r> {
    /// The Txn itself or a nested one. The next `operations` elements at its level belong to it.
    Branch {
        succeeded: bool,
        operations: usize,
    },
    /// A Range at a named revision is read before the commit, because its errors must prevent that.
    Range {
        request: &'r RangeRequest,
        past: Option<RangeResponse>,
    },
    Put {
        request: &'r PutRequest,
        value: Value,
        lease: Option<LeaseId>,
    },
    Delete(Deletion<'r>),
}

pub(super) struct Deletion<'r> {
    pub(super) request: &'r DeleteRangeRequest,
    pub(super) range: KeyRange,
    /// The keys of the range at the read version.
    pub(super) found: RangeResponse,
    /// True if the commit conflicts with any change to the range since then.
    pub(super) is_checked: bool,
    /// True if each key is cleared by itself. Storages then report every key, whatever their limits on range deletions.
    pub(super) is_by_key: bool,
    /// True if the keys of the Txn's deletes, up to this one, are too many to clear one by one.
    pub(super) is_large: bool,
}

impl Deletion<'_> {
    /// Estimates the memory of all the keys from those that were read.
    pub(super) fn key_bytes(&self) -> usize {
        let RangeResponse { kvs, count, .. } = &self.found;
        let read: usize = kvs.iter().map(|kv| size(kv) - kv.value.len()).sum();
        read.saturating_mul(*count as usize) / kvs.len().max(1)
    }

    /// Returns true if the deleted rows are held in memory.
    pub(super) fn keeps_rows(&self, delivery: Delivery) -> bool {
        self.request.prev_kv && delivery == Delivery::Whole
    }
}

impl Step<'_> {
    /// Returns true if the step's result is read after the commit, and depends on the Txn's earlier writes.
    pub(super) fn sees_earlier_writes(&self) -> bool {
        match self {
            Step::Range { past, .. } => past.is_none(),
            Step::Delete(deletion) => !deletion.is_checked,
            Step::Branch { .. } | Step::Put { .. } => false,
        }
    }

    /// Returns true if the step's result is read after the commit.
    pub(super) fn reads_result(&self) -> bool {
        self.sees_earlier_writes() || matches!(self, Step::Put { request, .. } if request.prev_kv)
    }
}
