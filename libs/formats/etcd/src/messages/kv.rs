//! The KV service.

use bytes::Bytes;

enumerations! {
    /// The direction in which a range is sorted.
    SortOrder {
        /// Ascending by key, unless another target is given.
        0 None = "NONE",
        /// Lowest first.
        1 Ascend = "ASCEND",
        /// Highest first.
        2 Descend = "DESCEND",
    }

    /// The field by which a range is sorted.
    SortTarget {
        /// The key.
        0 Key = "KEY",
        /// The number of writes.
        1 Version = "VERSION",
        /// The create revision.
        2 Create = "CREATE",
        /// The mod revision.
        3 Mod = "MOD",
        /// The value.
        4 Value = "VALUE",
    }

    /// The relation that a compare requires between a key's field and the operand.
    CompareResult {
        /// The field equals the operand.
        0 Equal = "EQUAL",
        /// The field is above the operand.
        1 Greater = "GREATER",
        /// The field is below the operand.
        2 Less = "LESS",
        /// The field differs from the operand.
        3 NotEqual = "NOT_EQUAL",
    }

    /// The field that a compare tests.
    CompareTarget {
        /// The number of writes.
        0 Version = "VERSION",
        /// The create revision.
        1 Create = "CREATE",
        /// The mod revision.
        2 Mod = "MOD",
        /// The value.
        3 Value = "VALUE",
        /// The lease.
        4 Lease = "LEASE",
    }
}

messages! {
    /// The first field of every response.
    ResponseHeader {
        /// The cluster that responded.
        1 cluster_id: uint64,
        /// The member that responded.
        2 member_id: uint64,
        /// The revision of a write, or else the latest revision.
        3 revision: int64,
        /// Clients reject a member whose term is below one that they have seen.
        4 raft_term: uint64,
    }

    /// A key at one revision.
    KeyValue {
        /// The key, never empty.
        1 key: bytes,
        /// The revision of the first write since the key was last absent.
        2 create_revision: int64,
        /// The revision of the last write.
        3 mod_revision: int64,
        /// The number of writes since the key was last absent.
        4 version: int64,
        /// The value.
        5 value: bytes,
        /// The lease whose end deletes the key, or 0.
        6 lease: int64,
    }

    /// Reads a key or a range.
    RangeRequest {
        /// The key, or the start of the range.
        1 key: bytes,
        /// The exclusive end. Empty selects `key` alone, and `\0` all keys from `key` on.
        2 range_end: bytes,
        /// The most keys to return; 0 for all.
        3 limit: int64,
        /// The revision to read; 0 or less for the latest.
        4 revision: int64,
        /// The direction of sorting.
        5 sort_order: (enum SortOrder),
        /// The field to sort by.
        6 sort_target: (enum SortTarget),
        /// Permits a stale result.
        7 serializable: bool,
        /// Omits the values.
        8 keys_only: bool,
        /// Returns only the count.
        9 count_only: bool,
        /// Omits keys with a lower mod revision.
        10 min_mod_revision: int64,
        /// Omits keys with a higher mod revision, unless 0.
        11 max_mod_revision: int64,
        /// Omits keys with a lower create revision.
        12 min_create_revision: int64,
        /// Omits keys with a higher create revision, unless 0.
        13 max_create_revision: int64,
    }

    /// The result of a [`RangeRequest`].
    RangeResponse {
        /// Carries the latest revision, also after a read of an earlier one.
        1 header: ResponseHeader,
        /// The matching keys.
        2 kvs: [KeyValue],
        /// True if the limit omitted keys.
        3 more: bool,
        /// The number of keys in the range, regardless of limit and filters.
        4 count: int64,
    }

    /// One message of a RangeStream call.
    RangeStreamResponse {
        /// The next keys. Only the last message has the other fields.
        1 range_response: RangeResponse,
    }

    /// Writes a key.
    PutRequest {
        /// The key, not empty.
        1 key: bytes,
        /// The value.
        2 value: bytes,
        /// The lease to attach the key to, or 0.
        3 lease: int64,
        /// Requests the replaced key.
        4 prev_kv: bool,
        /// Keeps the value of the key, which must exist.
        5 ignore_value: bool,
        /// Keeps the lease of the key, which must exist.
        6 ignore_lease: bool,
    }

    /// The result of a [`PutRequest`].
    PutResponse {
        /// Carries the revision of the write.
        1 header: ResponseHeader,
        /// The replaced key, if it existed and was requested.
        2 prev_kv: KeyValue,
    }

    /// Deletes a key or a range.
    DeleteRangeRequest {
        /// The key, or the start of the range.
        1 key: bytes,
        /// As [`RangeRequest::range_end`].
        2 range_end: bytes,
        /// Requests the deleted keys.
        3 prev_kv: bool,
    }

    /// The result of a [`DeleteRangeRequest`].
    DeleteRangeResponse {
        /// Carries the revision of the deletion.
        1 header: ResponseHeader,
        /// The number of deleted keys.
        2 deleted: int64,
        /// The deleted keys, if requested.
        3 prev_kvs: [KeyValue],
    }

    /// A condition on a key, or on every key of a range.
    Compare {
        /// The required relation.
        1 result: (enum CompareResult),
        /// The tested field.
        2 target: (enum CompareTarget),
        /// The key, or the start of the range.
        3 key: bytes,
        /// Counts as zero or empty if it is absent or does not match `target`.
        "4, 5, 6, 7, 8" operand: (oneof Operand),
        /// As [`RangeRequest::range_end`].
        64 range_end: bytes,
    }

    /// One operation of a transaction.
    RequestOp {
        /// The operation.
        "1, 2, 3, 4" request: (oneof Request),
    }

    /// The result of a [`RequestOp`].
    ResponseOp {
        /// The result.
        "1, 2, 3, 4" response: (oneof Response),
    }

    /// Runs one of two lists of operations atomically.
    TxnRequest {
        /// The conditions.
        1 compare: [Compare],
        /// The operations to run if all conditions hold.
        2 success: [RequestOp],
        /// The operations to run otherwise.
        3 failure: [RequestOp],
    }

    /// The result of a [`TxnRequest`].
    TxnResponse {
        /// Carries the revision of the transaction's writes, or else the latest one.
        1 header: ResponseHeader,
        /// True if all conditions held.
        2 succeeded: bool,
        /// One result for each operation that ran.
        3 responses: [ResponseOp],
    }

    /// Makes earlier revisions unreadable.
    CompactionRequest {
        /// The oldest revision that stays readable.
        1 revision: int64,
        /// Asks to wait until the space is freed.
        2 physical: bool,
    }

    /// The result of a [`CompactionRequest`].
    CompactionResponse {
        /// Carries the latest revision.
        1 header: ResponseHeader,
    }
}

oneof! {
    /// The right-hand side of a [`Compare`].
    Operand {
        /// A number of writes.
        4 Version(i64) = "version" [int64],
        /// A create revision.
        5 CreateRevision(i64) = "create_revision" [int64],
        /// A mod revision.
        6 ModRevision(i64) = "mod_revision" [int64],
        /// A value.
        7 Value(Bytes) = "value" [bytes = "bytes"],
        /// A lease.
        8 Lease(i64) = "lease" [int64],
    }
}

oneof! {
    /// The content of a [`RequestOp`].
    Request {
        /// A read.
        1 Range(RangeRequest) = "request_range" [message],
        /// A write.
        2 Put(PutRequest) = "request_put" [message],
        /// A deletion.
        3 DeleteRange(DeleteRangeRequest) = "request_delete_range" [message],
        /// A nested transaction.
        4 Txn(TxnRequest) = "request_txn" [message],
    }
}

oneof! {
    /// The content of a [`ResponseOp`].
    Response {
        /// The result of a read.
        1 Range(RangeResponse) = "response_range" [message],
        /// The result of a write.
        2 Put(PutResponse) = "response_put" [message],
        /// The result of a deletion.
        3 DeleteRange(DeleteRangeResponse) = "response_delete_range" [message],
        /// The result of a nested transaction.
        4 Txn(TxnResponse) = "response_txn" [message],
    }
}
