//! Deliberate bugs, which the simulation's checks must notice. The real runtime has none of them.
//!
//! The faults of nodes, which are real, are in `epochs::faults`.

use plinth_api::ErrorCode;
use plinth_runtime::Runtime;
use plinth_service::{Context, Failure};
use plinth_system_config::bootstrap::{ForemanReport, Inputs, Known};
use plinth_types::NodeId;

use crate::consensus::Group;

/// The bootstrap takes a silent coordinator for one without a store, and every node for an empty one.
pub(crate) fn on_inputs(runtime: &Runtime, inputs: &mut Inputs) {
    if !runtime.fault("coordinator.unknown_is_none") {
        return;
    }

    for state in inputs.peers.values_mut() {
        if *state == Known::Unknown {
            *state = Known::None;
        }
    }

    let empty = || ForemanReport { cluster_id: None, workers: Vec::new() };
    inputs.foremen = inputs.initial_nodes.iter().map(|node| (node.clone(), empty())).collect();
    inputs.workers.clear();
}

/// A bootstrap that takes every node for an empty one also takes it for a prepared one.
pub(crate) fn on_preparation(runtime: &Runtime, is_prepared: bool) -> bool {
    is_prepared || runtime.fault("coordinator.unknown_is_none")
}

/// The node of every other coordinator seems silent, so that the leader appoints a director beside itself.
pub(crate) fn on_silent_nodes(context: &Context, group: &Group, silent: &mut Vec<NodeId>) {
    if context.runtime().fault("coordinator.appoints_locally") {
        *silent = group.members().into_iter().map(|member| member.service.node).collect();
        silent.retain(|node| *node != context.service().node);
    }
}

/// Requests for a vote never reach Raft, so a running majority elects nobody.
pub(crate) fn on_vote_request(runtime: &Runtime) -> Result<(), Failure> {
    if runtime.fault("coordinator.drops_votes") {
        return Err(Failure::new(ErrorCode::NotReady, "the request for a vote was dropped"));
    }
    Ok(())
}
