//! The Watch service.

use super::kv::{KeyValue, ResponseHeader};

enumerations! {
    /// The kind of an [`Event`].
    EventType {
        /// The key was written.
        0 Put = "PUT",
        /// The key was deleted, or its lease ended.
        1 Delete = "DELETE",
    }

    /// Events that a watch omits.
    FilterType {
        /// Omits writes.
        0 NoPut = "NOPUT",
        /// Omits deletions.
        1 NoDelete = "NODELETE",
    }
}

messages! {
    /// A change of one key.
    Event {
        /// Whether the key was written or deleted.
        1 kind: (enum EventType) as "type",
        /// The new state. After a deletion it has only the key and the mod revision.
        2 kv: KeyValue,
        /// The previous state, if the key existed and the watch requested it.
        3 prev_kv: KeyValue,
    }

    /// One message from the client on a watch stream.
    WatchRequest {
        /// The requested action.
        "1, 2, 3" request: (oneof WatchAction),
    }

    /// Adds a watch to the stream.
    WatchCreateRequest {
        /// The key, or the start of the range.
        1 key: bytes,
        /// As [`RangeRequest::range_end`](crate::RangeRequest::range_end).
        2 range_end: bytes,
        /// The first revision to deliver; 0 for the next one.
        3 start_revision: int64,
        /// Requests periodic responses without events.
        4 progress_notify: bool,
        /// The kinds of events to omit.
        5 filters: [enum FilterType],
        /// Requests the previous state with each event.
        6 prev_kv: bool,
        /// The id for the watch; 0 lets the server choose.
        7 watch_id: int64,
        /// Permits splitting a large response.
        8 fragment: bool,
    }

    /// Removes a watch from the stream.
    WatchCancelRequest {
        /// The watch.
        1 watch_id: int64,
    }

    /// Requests the revision up to which all watches of the stream have been served.
    WatchProgressRequest {}

    /// One message from the server on a watch stream.
    WatchResponse {
        /// In a response without events, carries the revision up to which all events were sent.
        1 header: ResponseHeader,
        /// The watch, or −1 for the whole stream.
        2 watch_id: int64,
        /// True in the response to a [`WatchCreateRequest`].
        3 created: bool,
        /// True if no more events follow for this watch.
        4 canceled: bool,
        /// The oldest available revision, if the watch needed an earlier one.
        5 compact_revision: int64,
        /// Why the watch was cancelled.
        6 cancel_reason: string,
        /// True if the next response continues this one.
        7 fragment: bool,
        /// The changes, in the order of revisions.
        11 events: [Event],
    }
}

oneof! {
    /// The content of a [`WatchRequest`].
    WatchAction {
        /// Adds a watch.
        1 Create(WatchCreateRequest) = "create_request" [message],
        /// Removes a watch.
        2 Cancel(WatchCancelRequest) = "cancel_request" [message],
        /// Requests progress.
        3 Progress(WatchProgressRequest) = "progress_request" [message],
    }
}
