//! Sends a configuration to the logs and storages that keep it: as a delta if they have the previous one, otherwise whole.

use plinth_api::commit_proxy::Peer;
use plinth_api::log::{KEEP_DELTA, KeepRequest};
use plinth_api::{CallError, Endpoint, Nothing, Target};
use serde_json::value::{RawValue, to_raw_value};

use crate::config::ASSIGN_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::plan::Plan;

type EncodedRequest = Box<RawValue>;

/// [`plinth_api::log::KEEP`] for a request that is already encoded.
const KEEP_ENCODED: Endpoint<EncodedRequest, Nothing> = Endpoint::put("/v1/system_config");

/// Logs of release 0.4 and earlier ignore the query, and sync before they respond.
const BEFORE_NEXT_ENTRY: &str = "/v1/system_config?before_next_entry=true";

/// Has a log or storage keep the plan's configuration on disk.
pub(crate) async fn keep(ctx: &EpochContext, plan: &Plan, peer: &Peer) -> Result<(), CallError> {
    if let Some(delta) = &plan.keep_requests.delta {
        match ctx.call(peer, KEEP_DELTA, delta, ASSIGN_LIMIT).await {
            Ok(_) => return Ok(()),
            Err(error @ CallError::Transport(_)) => return Err(error),
            // The peer has missed the previous configuration. Any other refusal is repeated below.
            Err(error) => tracing::debug!(service = %peer.service, %error, "a delta was refused"),
        }
    }
    ctx.call(peer, KEEP_ENCODED, whole(plan)?, ASSIGN_LIMIT).await.map(drop)
}

/// Has a log write the plan's configuration, which is then durable no later than its next entry.
pub(crate) async fn keep_before_next_entry(
    ctx: &EpochContext,
    plan: &Plan,
    log: &Peer,
) -> Result<(), CallError> {
    let (peers, target) = (ctx.service.peers(), Target::from(&log.pid));
    let epoch = Some(ctx.epoch);
    peers
        .call_at(&target, &KEEP_ENCODED, BEFORE_NEXT_ENTRY, whole(plan)?, epoch, ASSIGN_LIMIT)
        .await
        .map(drop)
}

fn whole(plan: &Plan) -> Result<&EncodedRequest, CallError> {
    let encode = || {
        to_raw_value::<KeepRequest>(&plan.keep_request())
            .map_err(|error| CallError::Request(error.to_string()))
    };
    plan.keep_requests.whole.get_or_init(encode).as_ref().map_err(Clone::clone)
}
