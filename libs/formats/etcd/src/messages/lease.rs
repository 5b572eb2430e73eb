//! The Lease service.

use super::kv::ResponseHeader;

messages! {
    /// Creates a lease.
    LeaseGrantRequest {
        /// The lifetime in seconds.
        1 ttl: int64 as "TTL",
        /// The id for the lease; 0 lets the server choose.
        2 id: int64 as "ID",
    }

    /// The result of a [`LeaseGrantRequest`].
    LeaseGrantResponse {
        /// Carries the latest revision.
        1 header: ResponseHeader,
        /// The lease.
        2 id: int64 as "ID",
        /// The granted lifetime in seconds.
        3 ttl: int64 as "TTL",
        /// Always empty: errors are returned as statuses.
        4 error: string,
    }

    /// Ends a lease and deletes its keys.
    LeaseRevokeRequest {
        /// The lease.
        1 id: int64 as "ID",
    }

    /// The result of a [`LeaseRevokeRequest`].
    LeaseRevokeResponse {
        /// Carries the latest revision.
        1 header: ResponseHeader,
    }

    /// Renews a lease.
    LeaseKeepAliveRequest {
        /// The lease.
        1 id: int64 as "ID",
    }

    /// The result of a [`LeaseKeepAliveRequest`].
    LeaseKeepAliveResponse {
        /// Carries the latest revision.
        1 header: ResponseHeader,
        /// The lease.
        2 id: int64 as "ID",
        /// The new lifetime in seconds, or 0 if the lease has ended.
        3 ttl: int64 as "TTL",
    }

    /// Inspects a lease.
    LeaseTimeToLiveRequest {
        /// The lease.
        1 id: int64 as "ID",
        /// Requests the attached keys.
        2 keys: bool,
    }

    /// The result of a [`LeaseTimeToLiveRequest`].
    LeaseTimeToLiveResponse {
        /// Carries the latest revision.
        1 header: ResponseHeader,
        /// The lease.
        2 id: int64 as "ID",
        /// The remaining lifetime in seconds, or −1 if the lease has ended.
        3 ttl: int64 as "TTL",
        /// The lifetime after each renewal, in seconds.
        4 granted_ttl: int64 as "grantedTTL",
        /// The attached keys, if requested.
        5 keys: [bytes],
    }

    /// Lists the leases.
    LeaseLeasesRequest {}

    /// One entry of a [`LeaseLeasesResponse`].
    LeaseStatus {
        /// The lease.
        1 id: int64 as "ID",
    }

    /// The result of a [`LeaseLeasesRequest`].
    LeaseLeasesResponse {
        /// Carries the latest revision.
        1 header: ResponseHeader,
        /// The leases.
        2 leases: [LeaseStatus],
    }
}
