//! Errors in setting up and flushing telemetry.

/// Why telemetry could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// A process has one telemetry set-up, and it has it already.
    #[error("telemetry is already set up in this process; init must be called only once")]
    AlreadyInitialised,
    /// The filter has no valid form.
    #[error(
        "the log filter {filter:?} is not a level or a list of directives like info,plinth_log=debug"
    )]
    Filter {
        /// What was given.
        filter: String,
        /// What is wrong with it.
        source: tracing_subscriber::filter::ParseError,
    },
    /// The ratio is no share.
    #[error("the share of traced requests must be between 0 and 1, and {0} is not")]
    Ratio(f64),
    /// The endpoint is no URL that traces can be sent to.
    #[error("the OTLP endpoint {endpoint:?} is not a URL like http://host:4318")]
    Endpoint {
        /// What was given.
        endpoint: String,
    },
    /// The thread that writes the log could not be started.
    #[error("cannot start the thread that writes the log")]
    LogThread(#[source] std::io::Error),
    /// The exporter could not be built.
    #[error("the trace exporter can't be started")]
    Exporter(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Why some spans may not have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FlushError {
    /// The endpoint did not take everything in time.
    #[error("the trace endpoint did not take all spans in time")]
    TimedOut,
    /// The endpoint refused or was not there.
    #[error("the trace endpoint can't be reached or refuses spans")]
    Undelivered,
    /// It was shut down before.
    #[error("telemetry is already shut down")]
    ShutDown,
}
