//! The Lock and Election services.

use super::kv::{KeyValue, ResponseHeader};

messages! {
    /// Waits for a lock.
    LockRequest {
        /// The name of the lock.
        1 name: bytes,
        /// The lease whose end releases the lock.
        2 lease: int64,
    }

    /// The result of a [`LockRequest`].
    LockResponse {
        /// Carries a revision at which the lock was held.
        1 header: ResponseHeader,
        /// A key that exists while the caller holds the lock.
        2 key: bytes,
    }

    /// Releases a lock.
    UnlockRequest {
        /// The key from the [`LockResponse`].
        1 key: bytes,
    }

    /// The result of an [`UnlockRequest`].
    UnlockResponse {
        /// Carries the revision of the release.
        1 header: ResponseHeader,
    }

    /// Identifies one term of leadership.
    LeaderKey {
        /// The name of the election.
        1 name: bytes,
        /// A key that exists during the term.
        2 key: bytes,
        /// The create revision of the key.
        3 rev: int64,
        /// The lease whose end finishes the term.
        4 lease: int64,
    }

    /// Waits to become the leader.
    CampaignRequest {
        /// The name of the election.
        1 name: bytes,
        /// The lease whose end withdraws the candidate.
        2 lease: int64,
        /// The value to announce as the leader.
        3 value: bytes,
    }

    /// The result of a [`CampaignRequest`].
    CampaignResponse {
        /// Carries a revision at which the caller was the leader.
        1 header: ResponseHeader,
        /// The caller's term.
        2 leader: LeaderKey,
    }

    /// Asks for the leader, once or as a stream.
    LeaderRequest {
        /// The name of the election.
        1 name: bytes,
    }

    /// The result of a [`LeaderRequest`].
    LeaderResponse {
        /// Carries a revision at which this was the leader.
        1 header: ResponseHeader,
        /// The leader's key and announced value.
        2 kv: KeyValue,
    }

    /// Changes the leader's announced value.
    ProclaimRequest {
        /// The caller's term.
        1 leader: LeaderKey,
        /// The new value.
        2 value: bytes,
    }

    /// The result of a [`ProclaimRequest`].
    ProclaimResponse {
        /// Carries the revision of the change.
        1 header: ResponseHeader,
    }

    /// Ends a term.
    ResignRequest {
        /// The caller's term.
        1 leader: LeaderKey,
    }

    /// The result of a [`ResignRequest`].
    ResignResponse {
        /// Carries the revision of the resignation.
        1 header: ResponseHeader,
    }
}
