//! The supported calls of the Cluster and Maintenance services.

use super::kv::ResponseHeader;

enumerations! {
    /// The operation of an [`AlarmRequest`].
    AlarmAction {
        /// Lists the alarms.
        0 Get = "GET",
        /// Raises an alarm.
        1 Activate = "ACTIVATE",
        /// Clears an alarm.
        2 Deactivate = "DEACTIVATE",
    }

    /// The cause of an alarm.
    AlarmType {
        /// Selects all alarms in a request.
        0 Any = "NONE",
        /// A disk is full.
        1 NoSpace = "NOSPACE",
        /// Data is damaged.
        2 Corrupt = "CORRUPT",
    }
}

messages! {
    /// A server that clients may use.
    Member {
        /// The id in its response headers.
        1 id: uint64 as "ID",
        /// A name for people.
        2 name: string,
        /// Where other members reach it.
        3 peer_urls: [string] as "peerURLs",
        /// Where clients reach it.
        4 client_urls: [string] as "clientURLs",
    }

    /// Lists the members.
    MemberListRequest {
        /// Asks for a list that is not stale.
        1 linearizable: bool,
    }

    /// The result of a [`MemberListRequest`].
    MemberListResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
        /// The members.
        2 members: [Member],
    }

    /// Asks for a member's state.
    StatusRequest {}

    /// The result of a [`StatusRequest`].
    StatusResponse {
        /// Carries the latest revision.
        1 header: ResponseHeader,
        /// The release of etcd, by which clients choose features.
        2 version: string,
        /// The allocated size of the data in bytes.
        3 db_size: int64 as "dbSize",
        /// The id of the leading member, or 0 if there is none.
        4 leader: uint64,
        /// The position of the last commit.
        5 raft_index: uint64 as "raftIndex",
        /// As [`ResponseHeader::raft_term`].
        6 raft_term: uint64 as "raftTerm",
        /// The position of the last applied commit.
        7 raft_applied_index: uint64 as "raftAppliedIndex",
        /// The member's problems.
        8 errors: [string],
        /// The used size of the data in bytes.
        9 db_size_in_use: int64 as "dbSizeInUse",
    }

    /// Lists or changes alarms.
    AlarmRequest {
        /// The operation.
        1 action: (enum AlarmAction),
        /// The member whose alarm is raised or disarmed.
        2 member_id: uint64 as "memberID",
        /// The alarms that it applies to.
        3 alarm: (enum AlarmType),
    }

    /// An alarm of one member.
    AlarmMember {
        /// The member's id.
        1 member_id: uint64 as "memberID",
        /// The cause.
        2 alarm: (enum AlarmType),
    }

    /// The result of an [`AlarmRequest`].
    AlarmResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
        /// The alarms that were listed or changed.
        2 alarms: [AlarmMember],
    }

    /// Asks a member to return free space to its file system.
    DefragmentRequest {}

    /// The result of a [`DefragmentRequest`].
    DefragmentResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
    }

    /// Asks for a file with all keys and leases.
    SnapshotRequest {}

    /// A part of that file.
    SnapshotResponse {
        /// Carries the file's revision.
        1 header: ResponseHeader,
        /// The bytes that follow this part.
        2 remaining_bytes: uint64,
        /// The part.
        3 blob: bytes,
    }
}
