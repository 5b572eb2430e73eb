//! Decides whether a node has its share of the copies and logs. No I/O.
//!
//! A node waits only for its own copies, and for those that the director can place on it. It never waits for another node, or
//! a cluster that restarts without one would stay out of service. The rules for spreading must be no stricter than those of
//! the director's distributor, or the wait would never end; every seed of the simulation checks that.

use std::collections::BTreeSet;

use plinth_api::foreman::NodeReport;
use plinth_system_config::{Parameters, Supply};
use plinth_types::{NodeId, ServiceKind, ServiceRef, StoreId};

use crate::copies::{CopyState, CopySurvey, Team};

/// The size from which a team keeps a majority without any one member.
const TOLERANT_TEAM: u32 = 3;

/// One node's part in a layout.
pub(super) struct Placement<'a> {
    node: &'a NodeId,
    copies: &'a CopySurvey,
    reports: &'a [NodeReport],
}

impl<'a> Placement<'a> {
    pub(super) fn new(node: &'a NodeId, copies: &'a CopySurvey, reports: &'a [NodeReport]) -> Self {
        Placement { node, copies, reports }
    }

    /// Returns the first copy that the node waits for.
    pub(super) fn check_copies(&self) -> Result<(), String> {
        let recorded = self.copies.recorded();
        recorded.current_teams().try_for_each(|team| self.check_own_copies(team))?;

        if self.can_receive(ServiceKind::Storage) {
            let due =
                recorded.resized(&Supply(self.reports.iter().map(NodeReport::supply).collect()));
            // A second node gets its copy only once a third runs, and must not pass before that.
            let due = due.founded_on(TOLERANT_TEAM as usize);
            recorded.current_teams().try_for_each(|team| self.check_team(team, &due))?;
        }
        Ok(())
    }

    /// Returns the first of the node's logs that lacks commits. It catches up, or the director replaces it in a new epoch.
    pub(super) fn check_own_logs(&self) -> Result<(), String> {
        // The director puts no log back on a drained node, and may have no other place for it.
        let is_in_use = self.copies.recorded().config.node_state(self.node).is_in_use();
        let mut lagging = self.copies.lagging_logs().iter();
        match lagging.find(|(log, _)| is_in_use && log.node == *self.node) {
            Some((log, reason)) => Err(format!("waiting for {log} to catch up: {reason}")),
            None => Ok(()),
        }
    }

    /// Returns true if the logs are on too few nodes for the majority, and the director can add one here.
    pub(super) fn lacks_log(&self) -> bool {
        let config = &self.copies.recorded().config;
        let nodes: BTreeSet<&NodeId> =
            config.layout.logs.iter().map(|it| &it.service.node).collect();
        config.parameters.majority_commit != 0
            && nodes.len() < config.parameters.log_copies() as usize
            && !nodes.contains(self.node)
            && self.can_receive(ServiceKind::Log)
    }

    /// Returns a log that should move to this node.
    pub(super) fn crowded_log(&self) -> Option<&'a ServiceRef> {
        let config = &self.copies.recorded().config;
        let logs = config.layout.logs.iter().map(|it| &it.service);
        let zone_of = |node: &NodeId| self.copies.zone(self.reports, node);

        let crowded = config.parameters.log_to_move(logs, self.node, zone_of);
        crowded.filter(|_| self.can_receive(ServiceKind::Log))
    }

    /// Returns true if every tag keeps enough logs when any one zone is lost, or any one node of a cluster with one zone.
    ///
    /// Two places are enough, because a layout commits on a majority only if that survives the loss of either.
    pub(super) fn logs_survive_a_loss(&self) -> bool {
        let recorded = self.copies.recorded();
        let is_one_zone = self.reports.windows(2).all(|pair| pair[0].zone == pair[1].zone);
        recorded.current_teams().all(|team| {
            let logs = || recorded.config.layout.logs_of(team.tag).map(|it| &it.service);
            let nodes: BTreeSet<&NodeId> = logs().map(|it| &it.node).collect();
            self.copies.zones(self.reports, logs()).len() > 1 || (is_one_zone && nodes.len() > 1)
        })
    }

    /// Returns false for a node that is drained or removed. It must pass before a hook can return it to service.
    fn can_receive(&self, kind: ServiceKind) -> bool {
        self.copies.recorded().config.node_state(self.node).is_in_use()
            && self.reports.iter().any(|it| it.node == *self.node && it.kinds.contains(&kind))
    }

    /// A copy that was lost with the disk stays in the layout until its replacement is complete, wherever that is.
    fn check_own_copies(&self, team: &Team) -> Result<(), String> {
        for member in team.members.iter().filter(|it| it.service.node == *self.node) {
            let event = match self.copies.state(team, member.store) {
                CopyState::Behind => "to catch up",
                // A rollout must not continue past a loss of data.
                CopyState::Missing if !self.has_source(team) => {
                    "to return, as no intact copy responds; if all are lost, `plinth status` has the remedy"
                }
                CopyState::Missing if is_being_replaced(team, member.store) => "to be rebuilt",
                CopyState::Missing => "to return or be rebuilt",
                CopyState::Damaged if self.has_source(team) => "to be repaired",
                // If every copy is damaged, the operator needs the gateways to save the rest.
                CopyState::Damaged | CopyState::Current => continue,
            };
            let (tag, service) = (team.tag, &member.service);
            return Err(format!("waiting for the copy of tag {tag} at {service} {event}"));
        }
        Ok(())
    }

    /// Checks for a copy that was dropped, or rebuilt beside another one, while the node was away. `due` has the automatic
    /// sizes that the director is about to apply.
    fn check_team(&self, team: &Team, due: &Parameters) -> Result<(), String> {
        let tag = team.tag;
        if let Some(own) = team.members.iter().find(|it| it.service.node == *self.node) {
            // If such a copy completes before the director cancels it, the node loses its own.
            let mut successors = team.joining.iter().filter(|it| it.replaces == Some(own.store));
            let has_member = |node: &NodeId| team.members.iter().any(|it| it.service.node == *node);
            return successors.find(|it| has_member(&it.service.node)).map_or(Ok(()), |it| {
                Err(format!("waiting for {} to stop copying tag {tag}", it.service))
            });
        }
        if !self.has_source(team) {
            return Ok(());
        }

        // While a cluster grows from one or two nodes, those must not be stopped before the new ones have their copies.
        let growing = self.copies.recorded().shards.copies(tag, due).min(TOLERANT_TEAM) as usize;
        let (count, wanted) = (team.members.len(), self.copies.wanted(team).max(growing));
        if count < wanted {
            let replication = self.copies.recorded().config.parameters.replication;
            if replication < due.replication && self.reports.len() < TOLERANT_TEAM as usize {
                return Err(
                    "waiting for a third node; until then the cluster keeps one copy".to_owned()
                );
            }
            return Err(format!(
                "waiting for a new copy of tag {tag}, which has {count} of {wanted}"
            ));
        }
        let members = || team.members.iter().map(|it| &it.service);
        members().find(|it| self.spreads_better(members(), it)).map_or(Ok(()), |it| {
            Err(format!("waiting for the copies of tag {tag} to spread: {it} shares its zone"))
        })
    }

    fn has_source(&self, team: &Team) -> bool {
        let mut states = team.members.iter().map(|it| self.copies.state(team, it.store));
        states.any(|it| matches!(it, CopyState::Behind | CopyState::Current))
    }

    /// Returns true if the zones of `all` would be more even with `one` of them on this node.
    fn spreads_better<'s>(
        &self,
        all: impl Iterator<Item = &'s ServiceRef>,
        one: &ServiceRef,
    ) -> bool {
        let zones = self.copies.zones(self.reports, all);
        let count = |node| zones.get(&self.copies.zone(self.reports, node)).copied().unwrap_or(0);
        count(&one.node) >= count(self.node) + 2
    }
}

fn is_being_replaced(team: &Team, member: StoreId) -> bool {
    team.joining.iter().any(|it| it.replaces == Some(member))
}
