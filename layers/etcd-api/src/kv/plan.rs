//! One attempt at a Txn: takes its branches and buffers its writes.
//!
//! Only what decides the writes is read before the commit at version V: compares, the keys of deletes, leases, and the
//! keys of puts with `ignore_value` or `ignore_lease`. These are the conflict ranges. Ranges and a put's `prev_kv` are
//! read afterwards at V − 1, under the Txn's earlier writes. Otherwise the contenders for a lock, each of which puts its
//! own key and reads all the others, would conflict.
//!
//! Single keys are read together: once for the compares, once for the branch that they select, and once for the response.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_api::leases::LeaseId;
use plinth_data::engine::Scoped;
use plinth_data::errors::BodyError;
use plinth_data::lease_ids::stored_lease_id;
use plinth_data::leases::authorize_attachments;
use plinth_data::reader::{At, PAGE_ROWS, ROW_OVERHEAD, Reader};
use plinth_data::timeline::note_contention;
use plinth_data::transaction::Transaction;
use plinth_data::view::View;
use plinth_data::{ClientError, numbered_leases};
use plinth_etcd::{
    Code, CompareTarget, PutRequest, RangeRequest, RangeResponse, Request, RequestOp, Status,
    TxnRequest, TxnResponse,
};
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, RangeSet, Value, Version};
use tokio::time::Instant;

use super::compare::{holds, survives_overwrites};
use super::contention::Stage;
use super::lookahead::{KeyBatch, named_leases, range_of, reads_values, requests};
use super::overlay::Overlay;
use super::range::past_range;
use super::results::{Results, Rows};
use super::scan;
use super::selection::Selection;
use super::steps::{Deletion, Delivery, Step};
use crate::convert::{etcd_key_range, etcd_key_value, requested_version};
use crate::error::Error;

/// The memory of the keys that one Txn clears one by one, as a response counts it. That is about 50,000 short keys, and
/// keeps the commit within the limits on its bytes and parts.
const CLEARED_BYTES: usize = 7 << 20;
/// A delete of more keys is committed as a range, which the storages expand, and its keys are counted instead of read.
const LISTED_KEYS: i64 = 256;
/// A commit is refused 5 s after its read version, so a delete that took longer than this to read is not checked.
const CHECKED_TIME: Duration = Duration::from_secs(3);
/// Every storage keeps the history of a transaction that deletes at most so many keys, with so many bytes of keys and
/// copied values. See "Large deletions" in `docs/reference/limits.md`.
const KEPT_KEYS: usize = 128_000;
const KEPT_BYTES: usize = 30 << 20;
/// The history refers to longer values instead of copying them.
const COPIED_VALUE_BYTES: usize = 2 << 10;
/// A shorter history may expire while a large response is sent, in milliseconds.
const SENDING_MS: u64 = 30_000;
/// gRPC's limit on a message.
const RESPONSE_BYTES: u64 = i32::MAX as u64;

pub(super) struct Plan<'a, 'r> {
    scoped: &'a Scoped<'a>,
    transaction: Transaction<'a>,
    reader: Reader<'a>,
    steps: Vec<Step<'r>>,
    stage: Stage,
    delivery: Delivery,
    /// The single keys whose rows the commit proves to be unchanged at V − 1.
    checked: Vec<Key>,
    /// The stored ids of the leases that puts have named.
    leases: BTreeMap<i64, LeaseId>,
    /// The last change up to the read version, if the Txn writes nothing.
    last_change: Option<Version>,
}

impl<'a, 'r> Plan<'a, 'r> {
    /// Reads what decides the Txn's writes, and buffers them in `transaction`.
    pub(super) async fn new(
        view: &'a View<'a>,
        transaction: Transaction<'a>,
        request: &'r TxnRequest,
        stage: Stage,
        needs_event: bool,
        delivery: Delivery,
    ) -> Result<Plan<'a, 'r>, Error> {
        let began = Instant::now();
        let scoped = view.scoped();
        let reader = Reader::new(view).await?;
        let (steps, checked, leases, last_change) = Default::default();
        let mut plan = Plan {
            scoped,
            transaction,
            reader,
            steps,
            stage,
            delivery,
            checked,
            leases,
            last_change,
        };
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
        if delivery == Delivery::InPieces {
            Box::pin(plan.check_deleted_rows_are_kept()).await?;
        }
        if needs_event && began.elapsed() < CHECKED_TIME {
            plan.guard_event()?;
        }
        plan.buffer_writes()?;

        // An attempt at a cached version that writes nothing is repeated, and needs no header.
        if !plan.writes() && stage != Stage::Cached {
            let version = plan.transaction.read_version().await?;
            let last_change = scoped.last_change(version, scoped.deadline());
            plan.last_change = Some(last_change.await?);
        }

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
        let stored = |id| stored_lease_id(self.scoped.principal().etcd_lease_owner(), id);
        KeyBatch {
            leases: named_leases(branch).into_iter().map(stored).collect(),
            ..KeyBatch::default()
        }
    }

    async fn prefetch(&mut self, batch: KeyBatch) -> Result<(), Error> {
        // A blind write needs no read version.
        if !batch.keys.is_empty() || !batch.leases.is_empty() {
            let version = self.transaction.read_version().await?;
            self.reader.prefetch(batch.keys, &batch.leases, version, batch.with_values).await?;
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
            // A single key has just been fetched, though without its value if that is large.
            let known = range.as_single().and_then(|key| self.reader.known_row(key));
            let known = known
                .filter(|row| compare.target() != CompareTarget::Value || !row.is_value_omitted());
            let known = known.map(|row| etcd_key_value(Key::default(), row.clone()));

            self.guard_compare(
                &range,
                known.as_ref().is_some_and(|kv| survives_overwrites(compare, kv)),
            )?;
            let is_true = match known {
                Some(kv) => holds(compare, &kv),
                None => scan::compare(&mut self.reader, compare, range, at).await?,
            };
            if !is_true {
                // A cached version may only lack the caller's own previous write.
                if self.stage > Stage::Cached {
                    note_contention(&Key(compare.key.clone()));
                }
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes the commit conflict with the writes that could change a compare's result.
    fn guard_compare(
        &mut self,
        range: &KeyRange,
        survives_overwrites: bool,
    ) -> Result<(), BodyError> {
        if self.scoped.context().runtime().fault("gateway.etcd_compare_without_conflict") {
            return Ok(());
        }
        if survives_overwrites && (self.stage < Stage::Exact || self.lacks_reservation(range)) {
            return self.transaction.add_removal_conflict(&range.from);
        }
        self.guard(range)
    }

    /// Returns true if this attempt protects other keys against overwrites, but not these.
    fn lacks_reservation(&self, range: &KeyRange) -> bool {
        self.stage == Stage::Contended
            && self.scoped.principal().may(Permission::Write, range).is_err()
    }

    /// Makes the commit conflict with every write to `range`.
    fn guard(&mut self, range: &KeyRange) -> Result<(), BodyError> {
        self.checked.extend(range.as_single().cloned());
        self.transaction.add_read_conflict(range)
    }

    /// Makes a Txn that only deletes conflict with the removal of one of its keys. It would otherwise advance the revision
    /// without an event if others removed all of them first.
    fn guard_event(&self) -> Result<(), BodyError> {
        let mut witness = None;
        for step in &self.steps {
            match step {
                Step::Put { .. } => return Ok(()),
                // The consumers of a queue remove its first keys.
                Step::Delete(deletion) => witness = deletion.found.kvs.last().or(witness),
                Step::Branch { .. } | Step::Range { .. } => {}
            }
        }
        witness.map_or(Ok(()), |kv| self.transaction.add_removal_conflict(&Key(kv.key.clone())))
    }

    /// Returns true if a lease is open. The commit then conflicts with its end, but not with its renewals.
    async fn guard_lease(&mut self, id: LeaseId) -> Result<bool, Error> {
        self.prefetch(KeyBatch { leases: vec![id], ..KeyBatch::default() }).await?;

        let is_open = self.reader.knows_open_lease(id);
        if is_open {
            self.transaction.add_lease_conflict(id)?;
        }
        Ok(is_open)
    }

    /// Returns the stored id of the lease that a put names.
    async fn resolve_lease(&mut self, id: i64) -> Result<LeaseId, Error> {
        let mut stored = stored_lease_id(self.scoped.principal().etcd_lease_owner(), id);
        if !self.guard_lease(stored).await? {
            let found =
                Box::pin(numbered_leases::resolve(self.scoped, &self.transaction, id)).await?;
            stored = found.ok_or(Status::LEASE_NOT_FOUND)?;
        }
        // The commit would allow a lease that the key has already, but naming one needs the right.
        authorize_attachments(self.scoped, &[stored]).await?;
        self.leases.insert(id, stored);
        Ok(stored)
    }

    async fn read_past(&mut self, request: &RangeRequest) -> Result<Option<RangeResponse>, Error> {
        let Some(version) = requested_version(request.revision) else { return Ok(None) };
        let (range, latest) = (
            etcd_key_range(&request.key, &request.range_end),
            self.transaction.read_version().await?,
        );
        let request = self.delivery.first_read(request);
        Box::pin(past_range(&mut self.reader, &request, &range, version, latest)).await.map(Some)
    }

    /// Returns the value and the lease that a put writes.
    async fn complete_put(
        &mut self,
        request: &PutRequest,
    ) -> Result<(Value, Option<LeaseId>), Error> {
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
            && !Box::pin(self.transaction.has_lease(kept)).await?
        {
            return Err(Status::LEASE_NOT_FOUND.into());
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
        // Unless the response needs the rows, keys are read only while they can be cleared one by one, and then counted.
        let keys_only = !deletion.keeps_rows(self.delivery);
        let (limit, bytes) = if keys_only { (LISTED_KEYS, *room) } else { (0, usize::MAX) };
        let request = RangeRequest { keys_only, limit, ..RangeRequest::default() };
        let (selection, at) =
            (Selection::new(&request).with_byte_limit(bytes), self.recent().await?);
        deletion.found =
            scan::select(&mut self.reader, selection, &deletion.range, at, earlier).await?;

        let (found, bytes) = (&deletion.found, deletion.key_bytes());
        deletion.is_large = bytes > *room;
        deletion.is_by_key = !found.more && found.count <= LISTED_KEYS && !deletion.is_large;
        *room = room.saturating_sub(bytes);
        Ok(())
    }

    /// Refuses deletes whose rows must be read from the history, if the storages might not keep them there.
    async fn check_deleted_rows_are_kept(&mut self) -> Result<(), Error> {
        let deletions = || {
            self.steps.iter().filter_map(|step| match step {
                Step::Delete(deletion) => Some(deletion),
                _ => None,
            })
        };
        if !deletions().any(|it| it.request.prev_kv) {
            return Ok(());
        }
        let ranges: RangeSet = deletions().map(|it| &it.range).collect();

        let topology = self.scoped.topology().await?;
        let parameters = &topology.live.config.parameters;
        // The other half is left for concurrent changes.
        let history_bytes =
            if parameters.history_ms < SENDING_MS { 0 } else { parameters.history_bytes / 2 };

        let (at, mut keys, mut bytes, mut all_bytes) = (self.recent().await?, 0, 0, 0);
        let mut unread = Vec::from_iter(ranges);
        while let Some(range) = unread.pop() {
            let page = self.reader.page(&range, at, PAGE_ROWS, false, false, 0).await?;
            unread.extend(page.rest);
            keys += page.rows.len();
            for it in page.rows {
                let is_copied = it.row.value_bytes() <= COPIED_VALUE_BYTES;
                bytes += it.key.0.len() + if is_copied { it.row.value_bytes() } else { 0 };
                all_bytes += (ROW_OVERHEAD + it.key.0.len() + it.row.value_bytes()) as u64;
            }

            if keys > KEPT_KEYS
                || bytes > KEPT_BYTES
                || all_bytes > history_bytes.min(RESPONSE_BYTES)
            {
                let message = "plinth: the previous values are too large to return; delete the keys in parts, or without prev_kv";
                return Err(Status::new(Code::ResourceExhausted, message).into());
            }
        }
        Ok(())
    }

    fn buffer_writes(&self) -> Result<(), BodyError> {
        if !self.writes() {
            return Ok(());
        }

        // Nothing reads through the transaction from here on, so it need not index its writes.
        let transaction = &self.transaction;
        transaction.ignore_own_writes();
        for step in &self.steps {
            match step {
                Step::Put { request, value, lease: None } => {
                    transaction.set(&Key(request.key.clone()), value)?;
                }
                Step::Put { request, value, lease: Some(lease) } => {
                    transaction.set_with_lease(&Key(request.key.clone()), value, *lease)?;
                }
                Step::Delete(Deletion { range, found, is_checked, is_by_key, .. }) => {
                    if *is_checked {
                        transaction.add_read_conflict(range)?;
                    }
                    match range.as_single() {
                        _ if *is_by_key => {
                            let mut keys = found.kvs.iter().map(|kv| Key(kv.key.clone()));
                            keys.try_for_each(|key| transaction.clear(&key))?;
                        }
                        Some(key) => transaction.clear(key)?,
                        None => transaction.clear_range(range)?,
                    }
                }
                Step::Branch { .. } | Step::Range { .. } => {}
            }
        }
        Ok(())
    }

    /// Builds the response. Call this after the commit if the Txn [writes](Plan::writes).
    pub(super) async fn respond(mut self) -> Result<(TxnResponse, Rows), Error> {
        let committed = self.transaction.versionstamp().map(|stamp| stamp.version);
        debug_assert_eq!(committed.is_some(), self.writes(), "responding before the commit");
        let (before, after) = match committed {
            Some(version) => (version.minus(1), version),
            None => self.transaction.read_version().await.map(|version| (version, version))?,
        };

        if committed.is_some() && self.steps.iter().any(Step::reads_result) {
            self.checked.sort_unstable();
            self.reader.retain_known(|key| self.checked.binary_search(key).is_ok());
        }
        let revision = self.last_change.unwrap_or(after);
        Results::new(self.reader, self.delivery, before, after, revision).respond(self.steps).await
    }
}
