//! The handles that the parts of a term share, and the failure timeout that they all apply.

use std::time::Duration;

use plinth_types::NodeId;
use tokio::time::Instant;

use super::faults::FaultTable;
use crate::consensus::Group;
use crate::env::Env;
use crate::registry::Registry;

/// The handles of one term of leadership. It has no state of its own.
#[derive(Clone, Copy)]
pub(super) struct TermContext<'a> {
    pub(super) env: &'a Env,
    pub(super) registry: &'a Registry,
    pub(super) faults: &'a FaultTable,
    pub(super) group: &'a Group,
}

impl TermContext<'_> {
    /// Returns `failure_timeout_ms` as recorded, or before the first epoch as the cluster file sets it, [lengthened](Self::lengthened).
    pub(super) fn failure_timeout(&self) -> Duration {
        let state = self.group.state();
        let recorded = state.recorded.as_ref().map(|it| it.config.parameters.failure_timeout_ms);
        self.lengthened(recorded.map_or(self.env.first_failure_timeout, Duration::from_millis))
    }

    /// Lengthens a timeout while several nodes keep missing theirs. That means overloaded machines rather than failures, and
    /// each recovery would add to the load.
    pub(super) fn lengthened(&self, timeout: Duration) -> Duration {
        let running = self.registry.reports().nodes(Instant::now()).count();
        self.faults.timeout(timeout, running)
    }

    /// Returns the nodes whose coordinator has not responded to this one within the failure timeout.
    pub(super) fn silent_nodes(&self) -> Vec<NodeId> {
        let responding = self.group.responding(self.failure_timeout());
        let members = self.group.members().into_iter().map(|member| member.service);
        members.filter(|it| !responding.contains(it)).map(|it| it.node).collect()
    }
}
