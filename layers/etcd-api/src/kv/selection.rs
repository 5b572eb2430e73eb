//! Filters, sorts and limits the rows of a Range while they are read. No I/O.
//!
//! In key order the scan stops one row after the limit. Any other order needs every row, but keeps only about twice
//! the limit in memory.

use std::cmp::Ordering;

use plinth_data::reader::ROW_OVERHEAD;
use plinth_etcd::{KeyValue, RangeRequest, RangeResponse, SortOrder, SortTarget};

/// The response to a Range, as far as its rows have been read.
pub(super) struct Selection<'a> {
    request: &'a RangeRequest,
    limit: usize,
    /// In key order, the selection also ends once it takes this much memory.
    byte_limit: usize,
    kvs: Vec<KeyValue>,
    bytes: usize,
    /// The rows that were pushed, whether or not they were kept.
    seen: u64,
}

impl<'a> Selection<'a> {
    pub(super) fn new(request: &'a RangeRequest) -> Selection<'a> {
        let limit =
            usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        Selection { request, limit, byte_limit: usize::MAX, kvs: Vec::new(), bytes: 0, seen: 0 }
    }

    pub(super) fn with_byte_limit(self, byte_limit: usize) -> Selection<'a> {
        Selection { byte_limit, ..self }
    }

    /// Returns true if rows must be pushed from the last key to the first.
    pub(super) fn is_reverse(&self) -> bool {
        self.is_in_key_order() && self.request.sort_order() == SortOrder::Descend
    }

    /// Returns true if the response is the first keys of the range, so that a client can continue after the last one.
    pub(super) fn is_page(&self) -> bool {
        self.is_in_key_order() && !self.is_reverse() && !self.is_filtered()
    }

    /// Returns true if further rows would only be counted.
    pub(super) fn is_complete(&self) -> bool {
        self.request.count_only || (self.is_in_key_order() && self.is_over_limit())
    }

    pub(super) fn needs_values(&self) -> bool {
        !self.is_complete()
            && (!self.request.keys_only || self.request.sort_target() == SortTarget::Value)
    }

    /// Returns the most rows that are worth reading next.
    pub(super) fn wanted_rows(&self) -> usize {
        if self.is_complete() || !self.is_in_key_order() || self.is_filtered() {
            return usize::MAX;
        }
        (self.limit - self.kvs.len()).saturating_add(1)
    }

    pub(super) fn seen(&self) -> u64 {
        self.seen
    }

    /// Returns the memory that the kept rows take.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, kv: KeyValue) {
        self.seen += 1;
        if self.is_complete() || !self.passes_filters(&kv) {
            return;
        }
        self.bytes += size(&kv);
        self.kvs.push(kv);
        if !self.is_in_key_order() && self.kvs.len() / 2 > self.limit {
            self.sort();
            // One more than the limit remains, as the evidence for `more`.
            self.bytes -= self.kvs.drain(self.limit + 1..).map(|kv| size(&kv)).sum::<usize>();
        }
    }

    /// Returns the response without its header. `count` is the number of keys in the whole range.
    pub(super) fn finish(mut self, count: u64) -> RangeResponse {
        if !self.is_in_key_order() {
            self.sort();
        }
        let more = self.is_over_limit();
        self.kvs.truncate(self.limit);
        if self.request.keys_only {
            self.kvs.iter_mut().for_each(|kv| kv.value = bytes::Bytes::new());
        }
        RangeResponse {
            header: None,
            kvs: self.kvs,
            more,
            count: i64::try_from(count).unwrap_or(i64::MAX),
        }
    }

    pub(super) fn is_in_key_order(&self) -> bool {
        self.request.sort_target() == SortTarget::Key
    }

    fn is_over_limit(&self) -> bool {
        self.kvs.len() > self.limit || self.bytes > self.byte_limit
    }

    pub(super) fn is_filtered(&self) -> bool {
        let it = self.request;
        [it.min_mod_revision, it.max_mod_revision, it.min_create_revision, it.max_create_revision]
            != [0; 4]
    }

    pub(super) fn passes_filters(&self, kv: &KeyValue) -> bool {
        let within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
        let it = self.request;
        within(kv.mod_revision, it.min_mod_revision, it.max_mod_revision)
            && within(kv.create_revision, it.min_create_revision, it.max_create_revision)
    }

    /// The sort is stable, so rows that tie stay in key order.
    fn sort(&mut self) {
        let mut kvs = std::mem::take(&mut self.kvs);
        kvs.sort_by(|a, b| self.order(a, b));
        self.kvs = kvs;
    }

    pub(super) fn order(&self, a: &KeyValue, b: &KeyValue) -> Ordering {
        match self.request.sort_order() {
            SortOrder::Descend => ascending(self.request.sort_target(), b, a),
            SortOrder::Ascend | SortOrder::None => ascending(self.request.sort_target(), a, b),
        }
    }

    /// Returns the most rows of the response.
    pub(super) fn limit(&self) -> usize {
        self.limit
    }
}

fn ascending(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}

/// Returns the memory that a row takes in a response.
pub(super) fn size(kv: &KeyValue) -> usize {
    ROW_OVERHEAD + kv.key.len() + kv.value.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Selects from the keys 0 to 99. Key n was created at revision 100 - n and changed at 200 + n % 10.
    /// Returns the selected keys, `more`, and the number of rows that had to be read.
    fn select(request: RangeRequest) -> (Vec<u8>, bool, u64) {
        let mut selection = Selection::new(&request);
        let is_reverse = selection.is_reverse();
        for number in (0..100_u8).map(|number| if is_reverse { 99 - number } else { number }) {
            if selection.is_complete() {
                break;
            }
            selection.push(KeyValue {
                key: vec![number].into(),
                value: vec![!number].into(),
                create_revision: 100 - i64::from(number),
                mod_revision: 200 + i64::from(number % 10),
                ..KeyValue::default()
            });
            assert!(
                request.limit == 0
                    || selection.bytes() <= (2 * request.limit as usize + 2) * (ROW_OVERHEAD + 2)
            );
        }
        let seen = selection.seen();
        let response = selection.finish(100);
        assert!(response.kvs.iter().all(|kv| kv.value.is_empty() == request.keys_only));
        (response.kvs.iter().map(|kv| kv.key[0]).collect(), response.more, seen)
    }

    fn sorted(target: SortTarget, order: SortOrder, limit: i64) -> RangeRequest {
        RangeRequest {
            sort_target: target.into(),
            sort_order: order.into(),
            limit,
            ..RangeRequest::default()
        }
    }

    #[test]
    fn key_order_reads_one_row_beyond_the_limit() {
        assert_eq!(select(sorted(SortTarget::Key, SortOrder::None, 2)), (vec![0, 1], true, 3));
        assert_eq!(select(sorted(SortTarget::Key, SortOrder::Descend, 2)), (vec![99, 98], true, 3));
        assert_eq!(
            select(sorted(SortTarget::Key, SortOrder::Ascend, 100)),
            ((0..100).collect(), false, 100)
        );
    }

    #[test]
    fn other_orders_consider_every_row_and_keep_ties_in_key_order() {
        assert_eq!(select(sorted(SortTarget::Create, SortOrder::None, 1)), (vec![99], true, 100));
        assert_eq!(
            select(sorted(SortTarget::Mod, SortOrder::Descend, 3)),
            (vec![9, 19, 29], true, 100)
        );
        let by_value =
            RangeRequest { keys_only: true, ..sorted(SortTarget::Value, SortOrder::Ascend, 2) };
        assert_eq!(select(by_value), (vec![99, 98], true, 100));
    }

    #[test]
    fn filters_apply_before_the_limit() {
        let filtered = |limit| RangeRequest {
            min_mod_revision: 209,
            max_create_revision: 30,
            limit,
            ..RangeRequest::default()
        };
        assert_eq!(select(filtered(2)), (vec![79, 89], true, 100));
        assert_eq!(select(filtered(3)), (vec![79, 89, 99], false, 100));
    }

    #[test]
    fn a_count_needs_no_row() {
        let request = RangeRequest { count_only: true, limit: 1, ..RangeRequest::default() };
        assert_eq!(select(request), (vec![], false, 0));
    }
}
