//! Reads the response to a Txn that has committed, or that writes nothing.
//!
//! A response is normally read into memory. If it turns out to be large, it is built again without any rows, which
//! are [read while it is sent](super::pieces).

use plinth_api::ErrorCode;
use plinth_data::memory::Reservation;
use plinth_data::reader::{At, Reader};
use plinth_etcd::{
    DeleteRangeResponse, KeyValue, PutResponse, RangeRequest, RangeResponse, Response, ResponseOp,
    SortTarget, TxnResponse,
};
use plinth_types::{Key, KeyRange, Value, Version};

use super::lookahead::KeyBatch;
use super::overlay::Overlay;
use super::pieces::DeferredRows;
use super::range_cursor::Query;
use super::scan;
use super::selection::{Selection, size};
use super::steps::{Deletion, Delivery, Step};
use crate::convert::{etcd_key_range, etcd_key_value, header, requested_version};
use crate::error::Error;

/// A response that needs more memory than this is sent in pieces.
const WHOLE_BYTES: usize = 16 << 20;

/// The rows of a response.
pub(super) enum Rows {
    /// The response has its rows, which take this memory.
    Included(Reservation),
    Deferred(Box<DeferredRows>),
}

pub(super) struct Results<'a> {
    reader: Reader<'a>,
    delivery: Delivery,
    /// The version that the Txn has read.
    before: Version,
    /// The version of its commit, or the same if it writes nothing.
    after: Version,
    /// The last change up to `after`.
    revision: Version,
}

impl<'a> Results<'a> {
    /// The rows that `reader` knows must be valid at `before`, unless no step [reads its result](Step::reads_result).
    pub(super) fn new(
        reader: Reader<'a>,
        delivery: Delivery,
        before: Version,
        after: Version,
        revision: Version,
    ) -> Results<'a> {
        Results { reader, delivery, before, after, revision }
    }

    pub(super) async fn respond(
        mut self,
        mut steps: Vec<Step<'_>>,
    ) -> Result<(TxnResponse, Rows), Error> {
        if self.delivery == Delivery::Whole {
            if !steps.iter().any(prefers_memory) {
                self.reader.set_limit(WHOLE_BYTES);
            }
            match self.read(&mut steps).await {
                Err(error) if error.is_response_too_large() => {}
                responses => {
                    return Ok((assemble(responses?), Rows::Included(self.reader.finish())));
                }
            }
        }
        Box::pin(self.respond_in_pieces(steps)).await
    }

    async fn respond_in_pieces(
        mut self,
        mut steps: Vec<Step<'_>>,
    ) -> Result<(TxnResponse, Rows), Error> {
        // No rows stay in memory, because responses that hold some while they wait for more could block each other.
        for step in &mut steps {
            match step {
                Step::Range { past: Some(found), .. } | Step::Delete(Deletion { found, .. }) => {
                    found.kvs = Vec::new()
                }
                Step::Put { request, value, .. } if request.ignore_value => {
                    *value = Value::default()
                }
                _ => {}
            }
        }
        let view = self.reader.view();
        (self.delivery, self.reader) = (Delivery::InPieces, Reader::new(view).await?);
        let mut responses = self.read(&mut steps).await?;
        let Results { reader, before, after, .. } = self;
        drop(reader);

        let mut rows = DeferredRows::new((after > before).then_some(after));
        let previous =
            |range| Query { request: RangeRequest::default(), range, at: At::Recent(before) };
        for (step, response) in steps.into_iter().zip(&mut responses) {
            match (step, response) {
                (Step::Range { request, .. }, Response::Range(response)) => {
                    let query = (!request.count_only && response.count > 0).then(|| Query {
                        request: request.clone(),
                        range: etcd_key_range(&request.key, &request.range_end),
                        at: requested_version(request.revision)
                            .map_or(At::Recent(before), At::Past),
                    });
                    response.more = rows.add_operation(view, query).await?;
                }
                (Step::Put { request, value, lease }, _) => {
                    let key = Key(request.key.clone());
                    let query = request.prev_kv.then(|| previous(KeyRange::single(&key)));
                    rows.add_operation(view, query).await?;
                    rows.put(key, (!request.ignore_value).then_some(value), lease);
                }
                (Step::Delete(Deletion { request, range, .. }), _) => {
                    let query = request.prev_kv.then(|| previous(range.clone()));
                    rows.add_operation(view, query).await?;
                    rows.delete(range);
                }
                _ => {}
            }
        }
        Ok((assemble(responses), Rows::Deferred(Box::new(rows))))
    }

    /// Returns a response for each step, and moves the steps' rows there.
    async fn read(&mut self, steps: &mut [Step<'_>]) -> Result<Vec<Response>, Error> {
        // The outermost Txn is a step too, and a single operation gains nothing.
        if steps.len() > 2 {
            Box::pin(self.prefetch(steps)).await?;
        }

        let (at, after) = (At::Recent(self.before), self.after);
        let (mut overlay, mut responses) = (Overlay::at(after), Vec::with_capacity(steps.len()));
        let last_reader = steps.iter().rposition(Step::sees_earlier_writes).unwrap_or(0);
        // The revision whose state an operation's response shows. Before the Txn's first write, that is the version before
        // its commit: finding the previous change would take a read.
        let revision = self.revision;
        let mut current = self.before.min(revision);

        for (index, step) in steps.iter_mut().enumerate() {
            responses.push(match step {
                &mut Step::Branch { succeeded, operations } => {
                    let responses = vec![ResponseOp::default(); operations];
                    Response::Txn(TxnResponse { header: header(revision), succeeded, responses })
                }
                Step::Range { past: Some(past), .. } => {
                    let kvs = std::mem::take(&mut past.kvs);
                    Response::Range(RangeResponse { header: header(current), kvs, ..*past })
                }
                Step::Range { request, past: None } => {
                    let range = etcd_key_range(&request.key, &request.range_end);
                    let request = self.delivery.first_read(request);
                    let selection = Selection::new(&request);
                    let read =
                        Box::pin(scan::select(&mut self.reader, selection, &range, at, &overlay))
                            .await?;
                    Response::Range(RangeResponse { header: header(current), ..read })
                }
                Step::Put { request, value, lease } => {
                    let key = || Key(request.key.clone());
                    let mut prev_kv = None;
                    if request.prev_kv && self.delivery == Delivery::Whole {
                        prev_kv = Box::pin(self.read_previous(key())).await?;
                    }
                    if index < last_reader {
                        overlay.put(key(), (!request.ignore_value).then(|| value.clone()), *lease);
                    }
                    current = after;
                    Response::Put(PutResponse { header: header(after), prev_kv })
                }
                Step::Delete(deletion) => {
                    if after > self.before && !deletion.is_checked {
                        Box::pin(self.read_again(deletion, &overlay)).await?;
                    }
                    if index < last_reader {
                        overlay.delete(&deletion.range);
                    }
                    let (deleted, kvs) =
                        (deletion.found.count, std::mem::take(&mut deletion.found.kvs));
                    let prev_kvs =
                        if deletion.keeps_rows(self.delivery) { kvs } else { Vec::new() };
                    current = if deleted > 0 { after } else { current };
                    Response::DeleteRange(DeleteRangeResponse {
                        header: header(current),
                        deleted,
                        prev_kvs,
                    })
                }
            });
        }
        Ok(responses)
    }

    /// Reads the single keys that the response shows.
    async fn prefetch(&mut self, steps: &[Step<'_>]) -> Result<(), Error> {
        let mut batch = KeyBatch::default();
        for step in steps {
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

        let with_values = batch.with_values && self.delivery == Delivery::Whole;
        match self.reader.prefetch(batch.keys, &[], self.before, with_values).await {
            // After a recovery, each key is read from the history.
            Err(failure) if failure.0.code == ErrorCode::TransactionTooOld => Ok(()),
            result => Ok(result?),
        }
    }

    async fn read_previous(&mut self, key: Key) -> Result<Option<KeyValue>, Error> {
        let row = self.reader.row(&key, At::Recent(self.before), true).await?;
        let previous = row.map(|row| etcd_key_value(key, row));
        self.reader.keep(previous.as_ref().map_or(0, size)).await?;
        Ok(previous)
    }

    /// Finds the keys that an unchecked delete has really removed.
    async fn read_again(
        &mut self,
        deletion: &mut Deletion<'_>,
        earlier: &Overlay,
    ) -> Result<(), Error> {
        let request = RangeRequest {
            count_only: !deletion.keeps_rows(self.delivery),
            ..RangeRequest::default()
        };
        let (selection, at) = (Selection::new(&request), At::Recent(self.before));
        match scan::select(&mut self.reader, selection, &deletion.range, at, earlier).await {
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

/// Returns true if a step's rows should stay in memory for as long as they fit. Sorted rows take a read each when they are
/// sent in pieces, and deleted ones may not be in the history.
fn prefers_memory(step: &Step<'_>) -> bool {
    match step {
        Step::Range { request, .. } => request.sort_target() != SortTarget::Key,
        Step::Delete(deletion) => deletion.request.prev_kv,
        Step::Branch { .. } | Step::Put { .. } => false,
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
