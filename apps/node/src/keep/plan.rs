//! Chooses the next step of `plinth nodes keep` from a survey of the cluster. No I/O, and no memory of earlier steps.

use std::collections::BTreeSet;
use std::fmt;

use plinth_system_config::NodeState;
use plinth_types::{NodeId, ServiceRef};

use super::survey::{Survey, SurveyedNode};

/// The smallest group of coordinators, or config team, that keeps its majority without one member.
const TOLERANT_GROUP: usize = 3;

/// The nodes that a cluster is to consist of.
#[derive(Debug)]
pub struct Goal {
    /// In the order in which they are preferred as coordinators.
    kept: Vec<NodeId>,
    /// True if the goal is reached once the kept nodes may be used and the others are removed.
    only_prepare: bool,
}

/// A request to the cluster. Each may be repeated.
#[derive(Debug)]
pub enum Action {
    /// Undrains, drains or removes a node.
    SetState(NodeId, NodeState),
    /// Adds the coordinator that waits at this address.
    AddMember(ServiceRef, String),
    /// Removes a coordinator, or cancels its addition.
    RemoveMember(ServiceRef),
}

/// The next step towards a [`Goal`].
#[derive(Debug)]
pub enum Step {
    /// The goal is reached.
    Done,
    /// Send this request.
    Act(Action),
    /// Wait for the event that is described.
    Wait(String),
    /// The goal is unsafe or needs the operator, for a reason that may be due to a restarting node.
    Refuse(String),
    /// The cluster's configuration rules the goal out, so waiting cannot help.
    Impossible(String),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Done => f.write_str("done"),
            Step::Act(Action::SetState(node, NodeState::InUse)) => write!(f, "undrain {node}"),
            Step::Act(Action::SetState(node, NodeState::Draining)) => write!(f, "drain {node}"),
            Step::Act(Action::SetState(node, NodeState::Removed)) => write!(f, "remove {node}"),
            Step::Act(Action::AddMember(service, _)) => write!(f, "add {service}"),
            Step::Act(Action::RemoveMember(service)) => write!(f, "remove {service}"),
            Step::Wait(event) => write!(f, "wait for {event}"),
            Step::Refuse(reason) | Step::Impossible(reason) => f.write_str(reason),
        }
    }
}

impl Goal {
    /// Creates the goal of keeping these nodes. `only_prepare` is the flag `--prepare`.
    ///
    /// # Errors
    /// A name is repeated, probably in place of a node that would then be removed.
    pub fn new(kept: Vec<NodeId>, only_prepare: bool) -> Result<Goal, String> {
        let mut seen = BTreeSet::new();
        if let Some(name) = kept.iter().find(|name| !seen.insert(*name)) {
            return Err(format!("{name} is named twice; name each node once"));
        }
        Ok(Goal { kept, only_prepare })
    }

    /// Returns the next step.
    #[must_use]
    pub fn next_step(&self, survey: &Survey) -> Step {
        let set_state = |name: &NodeId, state| Step::Act(Action::SetState(name.clone(), state));
        let is_shrinking = self.leavers(survey).next().is_some();
        if is_shrinking && let Some(refusal) = self.objection(survey) {
            return refusal;
        }

        // Readmit a node even if it is not running: it might not become ready while it counts as removed.
        if let Some((name, _)) = self.stayers(survey).find(|(_, node)| !node.state.is_in_use()) {
            return set_state(name, NodeState::InUse);
        }
        if self.only_prepare && !is_shrinking {
            return Step::Done;
        }

        // Take nothing away while the cluster is weakened, for example by a rolling restart.
        let is_absent = |name: &&NodeId| survey.nodes.get(*name).is_none_or(|it| !it.is_running);
        let absent = list(self.kept.iter().filter(is_absent));
        if !absent.is_empty() {
            return Step::Wait(format!(
                "{absent} to join; if a node is already running, see its log"
            ));
        }
        if !survey.is_ready {
            return Step::Wait("the cluster to become ready".to_owned());
        }

        // Find out whether the coordinators can move before any drain begins. Move them only afterwards, when the cluster
        // has confirmed that it can spare the nodes.
        let coordinators = self.coordinator_step(survey);
        if let Some(refusal @ Step::Refuse(_)) = coordinators {
            return refusal;
        }
        if let Some(step) = self.drain_step(survey).or(coordinators) {
            return step;
        }

        if let Some((name, node)) = self.leavers(survey).find(|(_, it)| !it.remaining.is_empty()) {
            let services = list(node.remaining.iter().map(|service| service.name));
            return Step::Wait(format!("{services} to leave {name}"));
        }
        if let Some(shortfall) = &survey.shortfall {
            return Step::Wait(shortfall.clone());
        }
        self.leavers(survey)
            .next()
            .map_or(Step::Done, |(name, _)| set_state(name, NodeState::Removed))
    }

    /// Returns the names of the nodes that are still to be removed.
    #[must_use]
    pub fn leaving(&self, survey: &Survey) -> Vec<NodeId> {
        self.leavers(survey).map(|(name, _)| name.clone()).collect()
    }

    fn leavers<'a>(
        &'a self,
        survey: &'a Survey,
    ) -> impl Iterator<Item = (&'a NodeId, &'a SurveyedNode)> {
        let present = survey.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed);
        present.filter(|(name, _)| !self.kept.contains(name))
    }

    /// Returns the kept nodes that the cluster knows, in the order of preference.
    fn stayers<'a>(
        &'a self,
        survey: &'a Survey,
    ) -> impl Iterator<Item = (&'a NodeId, &'a SurveyedNode)> {
        self.kept.iter().filter_map(|name| survey.nodes.get_key_value(name))
    }

    /// Returns a refusal if the other nodes must not be removed.
    fn objection(&self, survey: &Survey) -> Option<Step> {
        let (parameters, count) = (&survey.parameters, self.kept.len());
        let unknown = list(self.kept.iter().filter(|name| !survey.nodes.contains_key(*name)));
        let is_team_fixed = parameters.automatic_config_team == 0;
        let team = parameters.config_team as usize;

        let reason = if !unknown.is_empty() {
            format!(
                "the cluster does not know {unknown}; correct the name, or start the node first"
            )
        } else if count < TOLERANT_GROUP && self.moves_config_team(survey) {
            "the configuration cannot move to fewer than three nodes; keep three, or start a smaller cluster from a backup".to_owned()
        } else if count < parameters.replication as usize {
            let copies = parameters.replication;
            format!(
                "replication is {copies}; keep more nodes, or run `plinth config set replication={count}`, which stays until you set automatic_replication=1"
            )
        } else if is_team_fixed
            && (count < team || team < TOLERANT_GROUP && self.moves_config_team(survey))
        {
            format!("config_team is fixed at {team}; run `plinth config set config_team=3`")
        } else {
            return None;
        };
        let leavers = list(self.leavers(survey).map(|(name, _)| name));
        let reason = format!("cannot remove {leavers}: {reason}");
        Some(if unknown.is_empty() { Step::Impossible(reason) } else { Step::Refuse(reason) })
    }

    fn moves_config_team(&self, survey: &Survey) -> bool {
        survey.config_team.iter().any(|node| !self.kept.contains(node))
    }

    fn drain_step(&self, survey: &Survey) -> Option<Step> {
        // A node that is down can block other drains. An empty one would receive the copies of those drained before it.
        let undrained = self.leavers(survey).filter(|(_, node)| node.state.is_in_use());
        let (name, _) =
            undrained.min_by_key(|(_, node)| (node.is_running, node.remaining.len()))?;

        if survey.config_team.len() < TOLERANT_GROUP && survey.config_team.contains(name) {
            return Some(Step::Wait("three copies of the configuration".to_owned()));
        }
        Some(Step::Act(Action::SetState(name.clone(), NodeState::Draining)))
    }

    /// Returns the next step towards an odd number of coordinators, all on kept nodes.
    fn coordinator_step(&self, survey: &Survey) -> Option<Step> {
        let members = &survey.members;
        let stays = |member: &&ServiceRef| self.kept.contains(&member.node);
        let remove = |member: &ServiceRef| Step::Act(Action::RemoveMember(member.clone()));

        // A change continues by itself, but an earlier run may have been adding a node that is now gone.
        if !survey.next_members.is_empty() {
            let unwanted =
                survey.next_members.iter().find(|it| !stays(it) && !members.contains(it));
            let wait = || Step::Wait("the change of coordinators".to_owned());
            return Some(unwanted.map_or_else(wait, remove));
        }

        // A move adds before it removes. Rounding down therefore gives the same target before, during and after it.
        let staying = members.iter().filter(stays).count();
        let size = members.len().max(TOLERANT_GROUP).min(self.kept.len().max(staying));
        let target = if size.is_multiple_of(2) { size.saturating_sub(1) } else { size };

        let zone_of = |member: &ServiceRef| survey.nodes.get(&member.node).map(|node| &node.zone);
        let neighbours = |of: &ServiceRef| {
            members.iter().filter(stays).filter(|it| zone_of(it) == zone_of(of)).count()
        };
        let others =
            || self.stayers(survey).filter(|(name, _)| members.iter().all(|it| it.node != **name));
        let candidates = || others().filter_map(|(_, node)| node.coordinator.as_ref());
        let missing = target.saturating_sub(staying + candidates().count());
        if missing > 0 {
            let bare = others().filter(|(_, node)| node.coordinator.is_none());
            return Some(Step::Refuse(format!(
                "cannot place {target} coordinators: restart {missing} of {} with `--coordinator HOST:PORT`",
                list(bare.map(|(name, _)| name))
            )));
        }

        if members.len() > target {
            // Remove from leaving nodes first, starting with those that are down, and then from the most crowded zone.
            let rank = |member: &&ServiceRef| {
                let is_down = survey.nodes.get(&member.node).is_none_or(|node| !node.is_running);
                let position = self.kept.iter().position(|name| *name == member.node);
                (!stays(member), is_down, neighbours(member), position)
            };
            return members.iter().max_by_key(rank).map(remove);
        }
        if staying == target {
            return None;
        }
        let (service, address) = candidates().min_by_key(|(service, _)| neighbours(service))?;
        Some(match address {
            Some(address) => Step::Act(Action::AddMember(service.clone(), address.clone())),
            None => Step::Wait(format!("{service} to start")),
        })
    }
}

/// Joins names with commas.
pub fn list(names: impl IntoIterator<Item = impl ToString>) -> String {
    names.into_iter().map(|name| name.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
