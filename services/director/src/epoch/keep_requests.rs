//! The two forms in which a plan's configuration is sent, each prepared once for all logs and storages.

use std::sync::OnceLock;

use plinth_api::CallError;
use plinth_api::log::KeepDeltaRequest;
use serde_json::value::RawValue;

/// The requests that carry one configuration.
#[derive(Debug, Default)]
pub(crate) struct KeepRequests {
    /// `None` for the epoch's first configuration.
    pub(super) delta: Option<KeepDeltaRequest>,
    /// The `KeepRequest`. Encoding megabytes for each of 50 storages would keep the director from its heartbeats.
    pub(super) whole: OnceLock<Result<Box<RawValue>, CallError>>,
}

impl KeepRequests {
    pub(crate) const fn with_delta(delta: KeepDeltaRequest) -> KeepRequests {
        KeepRequests { delta: Some(delta), whole: OnceLock::new() }
    }
}
