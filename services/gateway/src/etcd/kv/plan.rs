//! One attempt at a Txn: takes its branches, buffers its writes, and builds its response after the commit.
//!
//! Only what decides the writes is read before the commit at version V: compares, the keys of deletes, leases, and the
//! keys of puts with `ignore_value` or `ignore_lease`. These are the conflict ranges. Ranges and a put's `prev_kv` are
//! read afterwards at V − 1, under the Txn's earlier writes. Otherwise the contenders for a lock, each of which puts its
//! own key and reads all the others, would conflict.
//!
//! Single keys are read together: once for the compares, once for the branch that they select, and once for the response.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_api::ErrorCode;
use plinth_api::leases::LeaseId;
use plinth_client::{ClientError, Feature, Lease, Transaction};
use plinth_etcd::{
    Compare, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, Request, RequestOp, Response, ResponseOp, Status, TxnRequest,
    TxnResponse,
};
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, Value, Version};
use tokio::time::Instant;

use super::compare::survives_overwrites;
use super::lookahead::{KeyBatch, named_leases, range_of, reads_values, requests};
use super::overlay::Overlay;
use super::range::past_range;
use super::scan;
use super::selection::{Selection, size};
use crate::core::engine::Scoped;
use crate::core::lease_ids::stored_lease_id;
use crate::core::memory::Reservation;
use crate::core::reader::{At, Reader};
use crate::etcd::convert::{etcd_key_range, etcd_key_value, header, requested_version};
use crate::etcd::error::Error;
use crate::etcd::lease::requests::find_lease;

/// The memory of the keys that one Txn clears one by one, as [`size`] counts it. That is about 50,000 short keys, and
/// keeps the commit within the limits on its bytes and parts.
const CLEARED_BYTES: usize = 7 << 20;
/// A delete of more keys is committed as a range, which the storages expand, and its keys are counted instead of read.
const LISTED_KEYS: i64 = 256;
/// A commit is refused 5 s after its read version, so a delete that took longer than this to read is not checked.
const CHECKED_TIME: Duration = Duration::from_secs(3);

/// How an attempt treats concurrent writers. A Txn moves to the next stage after each conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Reads at a cached version, so the attempt counts only if it commits.
    Cached,
    /// Reads at the latest version.
    Latest,
    /// Conflicts with the keys themselves, because a large deletion has removal conflicts with keys that it leaves alone.
    Exact,
    /// Also leaves deletes unchecked, so that they finish while others keep writing their keys.
    Contended,
}

/// An element of the path that a Txn takes, in the order of execution.
enum Step<'r> {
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

struct Deletion<'r> {
    request: &'r DeleteRangeRequest,
    range: KeyRange,
    /// The keys of the range at the read version.
    found: RangeResponse,
    /// True if the commit conflicts with any change to the range since then.
    is_checked: bool,
    /// True if each key is cleared by itself. Storages then report every key, whatever their limits on range deletions.
    is_by_key: bool,
    /// True if the keys of the Txn's deletes, up to this one, exceed [`CLEARED_BYTES`].
    is_large: bool,
}

impl Deletion<'_> {
    /// Estimates the memory of all the keys from those that were read.
    fn key_bytes(&self) -> usize {
        let RangeResponse { kvs, count, .. } = &self.found;
        let read: usize = kvs.iter().map(|kv| size(kv) - kv.value.len()).sum();
        read.saturating_mul(*count as usize) / kvs.len().max(1)
    }
}

pub(super) struct Plan<'a, 'r> {
    scoped: &'a Scoped<'a>,
    transaction: Transaction,
    reader: Reader<'a>,
    steps: Vec<Step<'r>>,
    stage: Stage,
    /// The single keys whose rows the commit proves to be unchanged at V − 1.
    checked: BTreeSet<Key>,
    /// The stored ids of the leases that puts have named.
    leases: BTreeMap<i64, LeaseId>,
}

impl<'a, 'r> Plan<'a, 'r> {
    /// Reads what decides the Txn's writes, and buffers them in `transaction`.
    pub(super) async fn new(
        scoped: &'a Scoped<'a>,
        transaction: Transaction,
        request: &'r TxnRequest,
        stage: Stage,
    ) -> Result<Plan<'a, 'r>, Error> {
        let began = Instant::now();
        let reader = Reader::new(scoped).await?;
        let (steps, checked, leases) = Default::default();
        let mut plan = Plan { scoped, transaction, reader, steps, stage, checked, leases };
        plan.take_branch(request).await?;

        // As in etcd, all compares and checks see the state before the Txn's first write.
        let (mut steps, mut deleted, mut room) =
            (std::mem::take(&mut plan.steps), Overlay::default(), CLEARED_BYTES);
        for step in &mut steps {
            match step {
                Step::Branch { .. } => {}
                Step::Range { request, past } => *past = plan.read_past(request).await?,
                Step::Put { request, value, lease } => {
                    (*value, *lease) = plan.complete_put(request).await?
                }
                Step::Delete(deletion) => {
                    Box::pin(plan.find_keys(deletion, &deleted, &mut room)).await?;
                    deleted.delete(&deletion.range);
                    deletion.is_checked =
                        stage < Stage::Contended && began.elapsed() < CHECKED_TIME;
                    deletion.is_by_key &= deletion.is_checked;
                    plan.checked.extend(
                        deletion.range.as_single().filter(|_| deletion.is_checked).cloned(),
                    );
                }
            }
        }
        plan.steps = steps;
        plan.buffer_writes()?;

        // The commit may take long, and other requests may be waiting for memory.
        plan.reader.release_surplus();
        Ok(plan)
    }

    /// Returns true if the Txn changes any key.
    pub(super) fn writes(&self) -> bool {
        self.steps.iter().any(|step| match step {
            Step::Put { .. } => true,
            Step::Delete(deletion) => deletion.found.count > 0,
            Step::Branch { .. } | Step::Range { .. } => false,
        })
    }

    async fn recent(&self) -> Result<At, ClientError> {
        self.transaction.read_version().await.map(At::Recent)
    }

    fn take_branch<'s>(&'s mut self, txn: &'r TxnRequest) -> BoxFuture<'s, Result<(), Error>> {
        Box::pin(async move {
            let succeeded = txn.compare.is_empty() || self.all_hold(txn).await?;
            let branch = if succeeded { &txn.success } else { &txn.failure };
            self.steps.push(Step::Branch { succeeded, operations: branch.len() });

            let mut batch = self.lease_records(branch);
            batch.add_branch(branch);
            self.prefetch(batch).await?;

            for request in requests(branch) {
                let step = match request {
                    Request::Range(request) => Step::Range { request, past: None },
                    Request::Put(request) => {
                        Step::Put { request, value: Value::default(), lease: None }
                    }
                    Request::DeleteRange(request) => Step::Delete(Deletion {
                        request,
                        range: etcd_key_range(&request.key, &request.range_end),
                        found: RangeResponse::default(),
                        is_checked: false,
                        is_by_key: false,
                        is_large: false,
                    }),
                    Request::Txn(nested) => {
                        self.take_branch(nested).await?;
                        continue;
                    }
                };
                self.steps.push(step);
            }
            Ok(())
        })
    }

    /// Returns the records of the caller's leases that a branch names.
    fn lease_records(&self, branch: &[RequestOp]) -> KeyBatch {
        let record = |id| Lease::record_key(stored_lease_id(self.scoped.principal().owner(), id));
        KeyBatch {
            keys: named_leases(branch).into_iter().map(record).collect(),
            with_values: false,
        }
    }

    async fn prefetch(&mut self, batch: KeyBatch) -> Result<(), Error> {
        // A blind write needs no read version.
        if !batch.keys.is_empty() {
            let version = self.transaction.read_version().await?;
            self.reader.prefetch(batch.keys, version, batch.with_values).await?;
        }
        Ok(())
    }

    async fn all_hold(&mut self, txn: &TxnRequest) -> Result<bool, Error> {
        let ranges: Vec<KeyRange> = txn.compare.iter().map(range_of).collect();

        // Compares usually hold, so that branch's leases are read beside them. A cached attempt that writes nothing is
        // repeated, so it has no use for the value that a lost compare-and-swap returns.
        let mut batch = self.lease_records(&txn.success);
        let with_values = reads_values(&txn.success)
            || (self.stage > Stage::Cached && reads_values(&txn.failure));
        for (compare, range) in txn.compare.iter().zip(&ranges) {
            batch.add(range, with_values || compare.target() == CompareTarget::Value);
        }
        self.prefetch(batch).await?;

        let at = self.recent().await?;
        for (compare, range) in txn.compare.iter().zip(ranges) {
            self.guard_compare(compare, &range)?;
            if !scan::compare(&mut self.reader, compare, range, at).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes the commit conflict with the writes that could change a compare's result.
    fn guard_compare(&mut self, compare: &Compare, range: &KeyRange) -> Result<(), ClientError> {
        if self.scoped.context().runtime().fault("gateway.etcd_compare_without_conflict") {
            return Ok(());
        }
        if let Some(key) = range.as_single()
            && let Some(row) = self.reader.known_row(key)
            && survives_overwrites(compare, &etcd_key_value(key.clone(), row.clone()))
            && (self.stage < Stage::Exact || self.lacks_reservation(range))
        {
            return self.transaction.add_removal_conflict(key);
        }
        self.guard(range)
    }

    /// Returns true if overwrites could starve this attempt, because its caller may not reserve the keys.
    fn lacks_reservation(&self, range: &KeyRange) -> bool {
        self.stage == Stage::Contended
            && self.scoped.principal().may(Permission::Write, range).is_err()
    }

    /// Makes the commit conflict with every write to `range`.
    fn guard(&mut self, range: &KeyRange) -> Result<(), ClientError> {
        self.checked.extend(range.as_single().cloned());
        self.transaction.add_read_conflict(range)
    }

    /// Returns true if a lease is open. The commit then conflicts with its end, but not with its renewals.
    async fn guard_lease(&mut self, id: LeaseId) -> Result<bool, Error> {
        let record = Lease::record_key(id);
        self.prefetch(KeyBatch { keys: vec![record.clone()], with_values: false }).await?;

        let is_open = self.reader.known_row(&record).is_some();
        if is_open {
            self.transaction.add_removal_conflict(&record)?;
        }
        Ok(is_open)
    }

    /// Returns the stored id of the lease that a put names.
    async fn resolve_lease(&mut self, id: i64) -> Result<LeaseId, Error> {
        let mut stored = stored_lease_id(self.scoped.principal().owner(), id);
        if !self.guard_lease(stored).await? {
            let found = Box::pin(find_lease(self.scoped, &self.transaction, id)).await?;
            stored = found.ok_or(Status::LEASE_NOT_FOUND)?.0;
        }
        self.leases.insert(id, stored);
        Ok(stored)
    }

    async fn read_past(&mut self, request: &RangeRequest) -> Result<Option<RangeResponse>, Error> {
        let Some(version) = requested_version(request.revision) else { return Ok(None) };
        let (range, latest) = (
            etcd_key_range(&request.key, &request.range_end),
            self.transaction.read_version().await?,
        );
        Box::pin(past_range(self.scoped, &mut self.reader, request, &range, version, latest))
            .await
            .map(Some)
    }

    /// Returns the value and the lease that a put writes.
    async fn complete_put(
        &mut self,
        request: &PutRequest,
    ) -> Result<(Value, Option<LeaseId>), Error> {
        self.scoped.principal().may_store()?;
        let (mut value, mut lease) = (Value(request.value.clone()), None);
        if request.ignore_value || request.ignore_lease {
            let (key, at) = (Key(request.key.clone()), self.recent().await?);
            self.guard(&KeyRange::single(&key))?;
            let row = Box::pin(self.reader.row(&key, at, request.ignore_value))
                .await?
                .ok_or(Status::KEY_NOT_FOUND)?;
            if request.ignore_value {
                self.reader.keep(row.value.0.len()).await?;
                value = row.value;
            }
            lease = row.lease.filter(|_| request.ignore_lease);
        }

        // A large lease ends before its last keys are removed. Such a key must not be attached to it again.
        if let Some(kept) = lease
            && !Box::pin(self.guard_lease(kept)).await?
        {
            Box::pin(self.transaction.lease(kept)).await?.ok_or(Status::LEASE_NOT_FOUND)?;
        }

        if request.lease != 0 {
            lease = Some(match self.leases.get(&request.lease) {
                Some(stored) => *stored,
                None => Box::pin(self.resolve_lease(request.lease)).await?,
            });
        }
        Ok((value, lease))
    }

    /// Reads the keys that a delete removes. `room` is what remains of [`CLEARED_BYTES`].
    async fn find_keys(
        &mut self,
        deletion: &mut Deletion<'_>,
        earlier: &Overlay,
        room: &mut usize,
    ) -> Result<(), Error> {
        let at = self.recent().await?;
        deletion.found = self.read_deleted(deletion, at, earlier, *room).await?;

        let (found, bytes) = (&deletion.found, deletion.key_bytes());
        deletion.is_large = bytes > *room;
        deletion.is_by_key = !found.more && found.count <= self.listed_keys() && !deletion.is_large;
        *room = room.saturating_sub(bytes);
        Ok(())
    }

    /// Returns the maximum number of keys that a delete clears one by one.
    fn listed_keys(&self) -> i64 {
        // Below this level, storages may report even a small range without its keys.
        if self.scoped.database().supports(Feature::PartialBatches) {
            LISTED_KEYS
        } else {
            i64::MAX
        }
    }

    /// Counts the keys of a delete. Returns all their rows for `prev_kv`, and otherwise up to about `bytes` of the keys.
    async fn read_deleted(
        &mut self,
        deletion: &Deletion<'_>,
        at: At,
        earlier: &Overlay,
        bytes: usize,
    ) -> Result<RangeResponse, Error> {
        let keys_only = !deletion.request.prev_kv;
        let (limit, bytes) = if keys_only { (self.listed_keys(), bytes) } else { (0, usize::MAX) };
        let request = RangeRequest { keys_only, limit, ..RangeRequest::default() };
        let selection = Selection::new(&request).with_byte_limit(bytes);
        scan::select(&mut self.reader, selection, &deletion.range, at, earlier).await
    }

    fn buffer_writes(&self) -> Result<(), ClientError> {
        if !self.writes() {
            return Ok(());
        }
        let transaction = &self.transaction;
        self.steps.iter().try_for_each(|step| match step {
            Step::Put { request, value, lease: None } => {
                transaction.set(&Key(request.key.clone()), value)
            }
            Step::Put { request, value, lease: Some(lease) } => {
                transaction.set_with_lease(&Key(request.key.clone()), value, *lease)
            }
            Step::Delete(Deletion { range, found, is_checked, is_by_key, .. }) => {
                if *is_checked {
                    transaction.add_read_conflict(range)?;
                }
                match range.as_single() {
                    _ if *is_by_key => {
                        found.kvs.iter().try_for_each(|kv| transaction.clear(&Key(kv.key.clone())))
                    }
                    Some(key) => transaction.clear(key),
                    None => transaction.clear_range(range),
                }
            }
            Step::Branch { .. } | Step::Range { .. } => Ok(()),
        })
    }

    /// Builds the response. Call this after the commit if the Txn [writes](Plan::writes).
    pub(super) async fn respond(mut self) -> Result<(TxnResponse, Reservation), Error> {
        let committed = self.transaction.versionstamp().map(|stamp| stamp.version);
        debug_assert_eq!(committed.is_some(), self.writes(), "responding before the commit");
        let (before, after) = match committed {
            Some(version) => (version.minus(1), version),
            None => self.transaction.read_version().await.map(|version| (version, version))?,
        };

        if committed.is_some() {
            self.reader.retain_known(|key| self.checked.contains(key));
        }
        // The outermost Txn is a step too, and a single operation gains nothing.
        if self.steps.len() > 2 {
            Box::pin(self.prefetch_results(before)).await?;
        }

        let (at, mut overlay, mut responses) = (At::Recent(before), Overlay::at(after), Vec::new());
        // The version whose state an operation's response shows.
        let mut current = before;
        for step in std::mem::take(&mut self.steps) {
            responses.push(match step {
                Step::Branch { succeeded, operations } => {
                    let responses = vec![ResponseOp::default(); operations];
                    Response::Txn(TxnResponse { header: header(after), succeeded, responses })
                }
                Step::Range { past: Some(past), .. } => {
                    Response::Range(RangeResponse { header: header(current), ..past })
                }
                Step::Range { request, past: None } => {
                    let range = etcd_key_range(&request.key, &request.range_end);
                    let read = Box::pin(scan::select(
                        &mut self.reader,
                        Selection::new(request),
                        &range,
                        at,
                        &overlay,
                    ))
                    .await?;
                    Response::Range(RangeResponse { header: header(current), ..read })
                }
                Step::Put { request, value, lease } => {
                    let key = Key(request.key.clone());
                    let previous = if request.prev_kv {
                        Box::pin(self.reader.row(&key, at, true)).await?
                    } else {
                        None
                    };
                    let prev_kv = previous.map(|row| etcd_key_value(key.clone(), row));
                    self.reader.keep(prev_kv.as_ref().map_or(0, size)).await?;
                    overlay.put(key, value, lease);
                    current = after;
                    Response::Put(PutResponse { header: header(after), prev_kv })
                }
                Step::Delete(mut deletion) => {
                    if committed.is_some() && !deletion.is_checked {
                        Box::pin(self.read_again(&mut deletion, before, &overlay)).await?;
                    }
                    overlay.delete(&deletion.range);
                    let RangeResponse { count: deleted, kvs, .. } = deletion.found;
                    current = if deleted > 0 { after } else { current };
                    let prev_kvs = if deletion.request.prev_kv { kvs } else { Vec::new() };
                    Response::DeleteRange(DeleteRangeResponse {
                        header: header(current),
                        deleted,
                        prev_kvs,
                    })
                }
            });
        }
        Ok((assemble(responses), self.reader.finish()))
    }

    /// Reads the single keys that the response shows.
    async fn prefetch_results(&mut self, version: Version) -> Result<(), Error> {
        let mut batch = KeyBatch::default();
        for step in &self.steps {
            match step {
                Step::Range { request, past: None } => {
                    let range = etcd_key_range(&request.key, &request.range_end);
                    batch.add(&range, !request.keys_only && !request.count_only);
                }
                Step::Put { request, .. } if request.prev_kv => {
                    batch.add(&etcd_key_range(&request.key, &[]), true);
                }
                Step::Delete(it) if !it.is_checked => batch.add(&it.range, it.request.prev_kv),
                _ => {}
            }
        }

        match self.reader.prefetch(batch.keys, version, batch.with_values).await {
            // After a recovery, each key is read from the history.
            Err(failure) if failure.0.code == ErrorCode::TransactionTooOld => Ok(()),
            result => Ok(result?),
        }
    }

    /// Finds the keys that an unchecked delete has really removed.
    async fn read_again(
        &mut self,
        deletion: &mut Deletion<'_>,
        before: Version,
        earlier: &Overlay,
    ) -> Result<(), Error> {
        match self.read_deleted(deletion, At::Recent(before), earlier, 0).await {
            Ok(found) => deletion.found = found,
            // Storages forget a cleared range of this size before it can be counted. The earlier count is the best there is.
            Err(error)
                if deletion.is_large
                    && deletion.found.more
                    && error.has_cause(ErrorCode::TransactionTooOld) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Nests the responses of a path. Each Txn among them has an empty element for each of its operations.
fn assemble(responses: Vec<Response>) -> TxnResponse {
    let mut following = Vec::new();
    // From the end, so that each Txn finds its operations complete on top of the stack.
    for mut response in responses.into_iter().rev() {
        if let Response::Txn(txn) = &mut response {
            txn.responses.iter_mut().for_each(|operation| operation.response = following.pop());
        }
        following.push(response);
    }
    debug_assert_eq!(following.len(), 1, "a path has one outermost Txn");
    match following.pop() {
        Some(Response::Txn(txn)) => txn,
        _ => TxnResponse::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_nested_in_the_order_of_the_path() {
        let leaf = |count| Response::Range(RangeResponse { count, ..RangeResponse::default() });
        let txn = |responses: Vec<Option<Response>>| TxnResponse {
            responses: responses.into_iter().map(|response| ResponseOp { response }).collect(),
            ..TxnResponse::default()
        };
        let open = |operations| Response::Txn(txn(vec![None; operations]));
        let nested = Response::Txn(txn(vec![Some(open(0)), Some(leaf(2))]));
        assert_eq!(
            assemble(vec![open(3), leaf(1), open(2), open(0), leaf(2), leaf(3)]),
            txn(vec![Some(leaf(1)), Some(nested), Some(leaf(3))])
        );
    }
}
