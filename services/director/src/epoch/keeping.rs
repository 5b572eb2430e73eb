//! Sends a configuration to the logs and storages that keep it: as a delta if they have the previous one, otherwise whole.

use plinth_api::commit_proxy::Peer;
use plinth_api::log::{KEEP_DELTA, KeepRequest};
use plinth_api::{CallError, Endpoint, Nothing};
use serde_json::value::{RawValue, to_raw_value};

use crate::config::ASSIGN_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::plan::Plan;

/// [`plinth_api::log::KEEP`] for a request that is already encoded.
const KEEP_ENCODED: Endpoint<Box<RawValue>, Nothing> = Endpoint::put("/v1/system_config");

/// Has a log or storage keep the plan's configuration on disk.
pub(crate) async fn keep(ctx: &EpochContext, plan: &Plan, peer: &Peer) -> Result<(), CallError> {
    if let Some(delta) = &plan.keep_requests.delta {
        match ctx.call(peer, KEEP_DELTA, delta, ASSIGN_LIMIT).await {
            Ok(_) => return Ok(()),
            Err(error @ CallError::Transport(_)) => return Err(error),
            // The peer has missed the previous configuration, or its release lacks the route. Any other refusal is
            // repeated below.
            Err(error) => tracing::debug!(service = %peer.service, %error, "a delta was refused"),
        }
    }
    let encode = || {
        to_raw_value::<KeepRequest>(&plan.keep_request())
            .map_err(|error| CallError::Request(error.to_string()))
    };
    let whole = plan.keep_requests.whole.get_or_init(encode).as_ref().map_err(Clone::clone)?;
    ctx.call(peer, KEEP_ENCODED, whole, ASSIGN_LIMIT).await.map(drop)
}
