//! Planned stops: the rule that the coordinators and the director share.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_system_config::{Coordinator, Layout, NodeState, SystemConfig};
use plinth_types::{NodeId, ServiceKind, ServiceRef};

use crate::foreman::NodeReport;

pub use crate::foreman::Handover;

/// The longest handover.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the stopping nodes, whose leadership and roles are to move to the other nodes in `reports`.
///
/// # Errors
/// The reason why the others cannot take over. Nothing moves then, so the logs stay spread when a whole cluster stops.
pub fn nodes_to_vacate(
    config: &SystemConfig<ServiceRef>,
    reports: &[&NodeReport],
) -> Result<BTreeSet<NodeId>, String> {
    let (stopping, mut staying): (Vec<&NodeReport>, Vec<&NodeReport>) =
        reports.iter().partition(|report| report.stopping);
    if stopping.is_empty() {
        return Ok(BTreeSet::new());
    }

    staying.retain(|report| config.node_state(&report.node) != NodeState::Removed);

    // A recovery needs both majorities.
    let stays = |service: &ServiceRef| staying.iter().any(|report| report.node == service.node);
    let lacks_quorum = |all: &[Coordinator]| {
        !all.is_empty() && 2 * all.iter().filter(|it| stays(&it.service)).count() <= all.len()
    };
    if lacks_quorum(&config.coordinators) || lacks_quorum(&config.next_coordinators) {
        return Err("no majority of the coordinators would remain".to_owned());
    }
    let team = config.layout.config_team();
    if 2 * team.iter().filter(|member| stays(&member.service)).count() <= team.len() {
        return Err("no majority of the config team would remain".to_owned());
    }

    // Never gather several logs on the last node: the next start would be impossible without it.
    for (kind, needed) in [
        (ServiceKind::Log, config.layout.logs.len().min(2)),
        (ServiceKind::Director, 1),
        (ServiceKind::Sequencer, 1),
        (ServiceKind::CommitProxy, 1),
        (ServiceKind::Resolver, 1),
    ] {
        let hosts = staying.iter().filter(|report| {
            report.kinds.contains(&kind) || report.workers.iter().any(|it| it.name.kind == kind)
        });
        if hosts.count() < needed {
            return Err(format!("too few of the remaining nodes can run a {kind}"));
        }
    }

    Ok(stopping.into_iter().map(|report| report.node.clone()).collect())
}

/// Returns true if a handover must move a service off the node. Its log counts even if commits wait for only a majority,
/// because they would have no log to spare. Storages do not count: they stay, and catch up after a restart.
#[must_use]
pub fn has_role(layout: &Layout<ServiceRef>, node: &NodeId) -> bool {
    layout.services().any(|(kind, service)| kind != ServiceKind::Storage && service.node == *node)
}
