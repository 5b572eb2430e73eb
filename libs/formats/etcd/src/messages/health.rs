//! gRPC's standard Health service, which etcd also serves.

enumerations! {
    /// The state of a service.
    ServingStatus {
        /// Not reported.
        0 Unknown = "UNKNOWN",
        /// It accepts calls.
        1 Serving = "SERVING",
        /// It accepts no calls.
        2 NotServing = "NOT_SERVING",
        /// The server has no such service. Only a stream reports this.
        3 ServiceUnknown = "SERVICE_UNKNOWN",
    }
}

messages! {
    /// Asks for the state of a service.
    HealthCheckRequest {
        /// The service's name, or empty for the whole server.
        1 service: string,
    }

    /// The result of a [`HealthCheckRequest`].
    HealthCheckResponse {
        /// The state.
        1 status: (enum ServingStatus),
    }
}
