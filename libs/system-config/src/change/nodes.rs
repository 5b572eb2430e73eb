//! What the administrator has ordered about a node: whether it may be ordered, and what the
//! configuration is after it. Pure.
//!
//! A node is in use, is being drained, or was removed. It is removed only once nothing is on it, and
//! no configuration that names anything on it is valid after that. So whatever a removed node still
//! has, no layout names.

use plinth_types::{NodeId, ServiceKind, ServiceRef};

use super::parameters::unsatisfied;
use crate::{ChangeError, NodeEntry, NodeState, Recorded, Supply, SystemConfig};

/// The fewest members of a config team that can do without one of them: a change is confirmed by a
/// majority of the team before it and after, and by nobody who leaves.
const LEAST_TEAM: usize = 3;

/// Why a node can't be ordered to stand so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeStateError {
    /// No such node.
    #[error("no node {0} is known: it is not in the configuration and does not report")]
    Unknown(NodeId),
    /// It was removed.
    #[error("{0} was removed; DELETE /v1/nodes/{0}/drain takes it back")]
    Removed(NodeId),
    /// It must be drained first.
    #[error("{0} is in use: have it drained first, with POST /v1/nodes/{0}/drain")]
    InUse(NodeId),
    /// It is not drained yet.
    #[error("{node} is not drained: {} still there", list(.services))]
    Remaining {
        /// The node.
        node: NodeId,
        /// What is on it; never empty.
        services: Vec<ServiceRef>,
    },
    /// The other nodes could not run what is asked for.
    #[error("the cluster can't do without {node}: {}", sentences(.problems))]
    Needed {
        /// The node.
        node: NodeId,
        /// What would be lacking; never empty.
        problems: Vec<ChangeError>,
    },
    /// No other node runs one.
    #[error("the cluster can't do without {node}: no other running node can host a {kind}")]
    NoOther {
        /// The node.
        node: NodeId,
        /// What would be lacking.
        kind: ServiceKind,
    },
    /// The config team can't change its members.
    #[error(
        "{service} is one of {members} storages that hold the configuration, and fewer than 3 can't do \
         without one: raise config_team to 3 first"
    )]
    SmallTeam {
        /// The storage.
        service: ServiceRef,
        /// How many members the team has.
        members: usize,
    },
}

fn list(services: &[ServiceRef]) -> String {
    let names: Vec<String> = services.iter().map(ToString::to_string).collect();
    match names.as_slice() {
        [one] => format!("{one} is"),
        several => format!("{} are", several.join(", ")),
    }
}

fn sentences(problems: &[ChangeError]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

impl SystemConfig<ServiceRef> {
    /// What the nodes can run that nothing is ordered about.
    pub(crate) fn usable(&self, supply: &Supply) -> Supply {
        let nodes = supply.0.iter().filter(|one| self.node_state(&one.node).is_in_use());
        Supply(nodes.cloned().collect())
    }
}

impl Recorded {
    /// The configuration in which a node stands as is ordered; none where it does already. `seen` is
    /// the node as it reports, if it does; `supply` what the nodes that report can run.
    ///
    /// # Errors
    /// Why it must not be.
    pub fn ordered(
        &self,
        node: &NodeId,
        standing: NodeState,
        seen: Option<NodeEntry>,
        supply: &Supply,
    ) -> Result<Option<Recorded>, NodeStateError> {
        let known = self.config.nodes.get(node).cloned().or(seen);
        let entry = known.ok_or_else(|| NodeStateError::Unknown(node.clone()))?;
        match (entry.standing, standing) {
            (now, asked) if now == asked => return Ok(None),
            (NodeState::Removed, NodeState::Draining) => {
                return Err(NodeStateError::Removed(node.clone()));
            }
            (NodeState::InUse, NodeState::Removed) => {
                return Err(NodeStateError::InUse(node.clone()));
            }
            (_, NodeState::Removed) => self.check_drained(node)?,
            (_, NodeState::Draining) => self.check_spare(node, supply)?,
            (_, NodeState::InUse) => {}
        }
        Ok(Some(self.with_node(node, NodeEntry { standing, ..entry })))
    }

    /// The next configuration, which differs in one node alone.
    #[must_use]
    pub fn with_node(&self, node: &NodeId, entry: NodeEntry) -> Recorded {
        let mut next = self.clone();
        next.config.config_version = self.config.config_version.next();
        next.config.nodes.insert(node.clone(), entry);
        next
    }

    fn check_drained(&self, node: &NodeId) -> Result<(), NodeStateError> {
        let services = self.config.remaining_on(node);
        if services.is_empty() {
            return Ok(());
        }
        Err(NodeStateError::Remaining { node: node.clone(), services })
    }

    /// Whether the other nodes in use can run everything that is asked for.
    fn check_spare(&self, node: &NodeId, supply: &Supply) -> Result<(), NodeStateError> {
        let mut others = self.config.usable(supply);
        others.0.retain(|one| one.node != *node);
        for kind in [ServiceKind::Sequencer, ServiceKind::Director] {
            if others.nodes(kind) == 0 {
                return Err(NodeStateError::NoOther { node: node.clone(), kind });
            }
        }
        // Automatic sizes shrink as the nodes leave.
        let mut parameters = self.config.parameters.sized_for(&others);
        // Nodes that are down keep an automatic config team large, and this node's member would have nowhere to go. Draining
        // those nodes is the remedy, so that is never refused for the team's size.
        if let Some(running) = supply.0.iter().find(|it| it.node == *node) {
            let entry = NodeEntry::new(running.zone.clone(), Vec::new());
            let after = self.with_node(node, NodeEntry { standing: NodeState::Draining, ..entry });
            parameters.config_team = after.resized(supply).config_team;
        }
        let parameters = parameters.all();
        let problems: Vec<ChangeError> =
            parameters.iter().filter_map(|parameter| unsatisfied(parameter, &others)).collect();
        if !problems.is_empty() {
            return Err(NodeStateError::Needed { node: node.clone(), problems });
        }
        let team = self.config.layout.config_team();
        match team.iter().find(|member| member.service.node == *node) {
            Some(member) if team.len() < LEAST_TEAM => Err(NodeStateError::SmallTeam {
                service: member.service.clone(),
                members: team.len(),
            }),
            _ => Ok(()),
        }
    }
}
