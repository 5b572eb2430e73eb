//! The calls of the Maintenance service that compare members and move the leadership.

use super::kv::ResponseHeader;

messages! {
    /// Asks for a hash of a member's keys at the latest revision.
    HashRequest {}

    /// The result of a [`HashRequest`].
    HashResponse {
        /// Carries the latest revision.
        1 header: ResponseHeader,
        /// Equal at all members that have the same data.
        2 hash: uint32,
    }

    /// Asks for a hash of a member's keys.
    HashKvRequest {
        /// The revision to hash, or 0 for the latest.
        1 revision: int64,
    }

    /// The result of a [`HashKvRequest`].
    HashKvResponse {
        /// Carries the latest revision.
        1 header: ResponseHeader,
        /// Equal at all members that have the same data.
        2 hash: uint32,
        /// The revision of the last compaction, or -1 if there was none.
        3 compact_revision: int64,
        /// The revision that was hashed. etcd has this field from 3.6 on.
        4 hash_revision: int64,
    }

    /// Makes another member the leader.
    MoveLeaderRequest {
        /// The id of that member.
        1 target_id: uint64 as "targetID",
    }

    /// The result of a [`MoveLeaderRequest`].
    MoveLeaderResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
    }
}
