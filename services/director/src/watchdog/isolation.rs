//! Ends a stalled recovery whose director cannot call a running node that it waits for.
//!
//! The fault may be at either end. If it is at this one, a director on another node can use the log that this one lacks, and
//! nothing else would end the wait.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use plinth_system_config::RecoveryPhase;
use plinth_types::NodeId;
use tokio::time::sleep;

use super::PERIOD;
use crate::config::PROBE_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Evidence, Fatal};
use crate::epoch::standby::{Contact, contact};

/// The probes in a row that a node must miss. They outlast the last report of a node that has gone down.
const MISSED_PROBES: u32 = 5;

/// Runs until the epoch accepts commits.
pub(super) async fn watch(ctx: EpochContext) {
    let own = &ctx.service.service().node;
    let mut misses: BTreeMap<NodeId, u32> = BTreeMap::new();
    loop {
        sleep(PERIOD).await;
        if ctx.progress.has_entered(RecoveryPhase::AcceptingCommits) {
            return;
        }

        // If no node can call the awaited one, directors keep changing. That costs nothing, since none of them can recover.
        let unreachable = unreachable_nodes(&ctx, &ctx.progress.awaited_nodes()).await;
        misses.retain(|node, _| unreachable.contains(node));
        for node in unreachable {
            let count = misses.entry(node.clone()).or_default();
            *count += 1;
            if *count >= MISSED_PROBES {
                ctx.mark("director.gives_up_when_cut_off");
                let reason = format!("it cannot call {node}");
                let fatal = Fatal::new(format!("{own} cannot call {node}")).blaming([own, &node]);
                return ctx.fail(fatal.with(Evidence::Nodes { nodes: vec![own.clone()], reason }));
            }
        }
    }
}

/// Returns those of the `awaited` other nodes that report to the coordinators, but whose foremen do not respond to this director.
async fn unreachable_nodes(ctx: &EpochContext, awaited: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let nodes = ctx.nodes();
    let mut probes = Vec::new();
    let others = awaited.iter().filter(|node| **node != ctx.service.service().node);
    for report in others.filter_map(|node| nodes.node(node)) {
        probes.push(async {
            let response = contact(ctx, &report.foreman, ctx.lengthened(PROBE_LIMIT)).await;
            (response != Contact::Responds).then(|| report.node.clone())
        });
    }
    join_all(probes).await.into_iter().flatten().collect()
}
