//! Keeps a route to the storages that run, but are silent or have not joined the epoch (ADR 46).
//!
//! Gateways read only from storages that the director has assigned. One that only the director cannot call would otherwise be
//! useless to them, although it may have the last copy that they can reach.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::registry::WorkerStatus;

const PERIOD: Duration = Duration::from_secs(1);

/// Checks routes until the epoch ends. A healthy cluster gets no probes.
pub(super) async fn keep(ctx: EpochContext, current: CurrentPlan) {
    let transport = ctx.service.transport();
    loop {
        sleep(ctx.service.runtime().until_tick(PERIOD)).await;
        // A deliberate fault: every call takes the direct route.
        if ctx.service.runtime().fault("director.uses_no_relays") {
            continue;
        }

        // A tunnel is checked too, because its relay may fail and the direct route may return.
        let mut peers = BTreeSet::from_iter(transport.relayed_peers());
        let plan = Arc::clone(&current.borrow());
        let nodes = ctx.nodes();
        let joined = ctx.live.directory();
        let silent = ctx.silent_storages.borrow().clone();
        for (store, service) in plan.storages() {
            if let WorkerStatus::Up(pid) = nodes.find(&service, store)
                && (silent.contains(&store) || joined.pid_of(&service) != Some(pid))
            {
                peers.insert(pid.address.clone());
            }
        }

        let relays = ctx.coordinators.relays();
        join_all(peers.iter().map(|peer| transport.check_route(peer, &relays))).await;
    }
}
