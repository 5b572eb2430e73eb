//! What the director sees of the storages at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::check::CheckStatus;
use plinth_api::foreman::{Worker, WorkerState};
use plinth_api::storage::{Status, TagStatus};
use plinth_system_config::{
    Feature, JoiningMember, NodeEntry, Recorded, StorageMember, StorageTeam,
};
use plinth_types::{
    Incarnation, NodeId, Pid, ServiceKind, ServiceName, ServiceRef, StoreId, Tag, Version, Zone,
};

use super::{Change, LAG, Sizes, milliseconds};
use crate::epoch::registry::Registry;
use crate::epoch::team_changes::TeamChanges;

/// A busy storage may be this many times `max_log_backlog_bytes` behind. The logs' disks need some bound.
const BUSY_BACKLOG_FACTOR: u64 = 4;

/// What the director sees of the storages at one moment.
pub(crate) struct View<'a> {
    /// The configuration that is recorded.
    pub(crate) recorded: &'a Recorded,
    pub(crate) team_changes: &'a TeamChanges,
    /// The nodes that report.
    pub(crate) nodes: &'a Registry,
    /// The storages that have just answered, of the layout or not.
    pub(crate) statuses: &'a BTreeMap<StoreId, Status>,
    /// How long the storages of the layout that have not answered have not.
    pub(crate) gone: &'a BTreeMap<StoreId, Duration>,
    /// How long newcomers have been whole without being members.
    pub(crate) whole: &'a BTreeMap<StoreId, Duration>,
    /// How long newcomers' copies have stood still.
    pub(crate) stalled: &'a BTreeMap<StoreId, Duration>,
    /// Log bytes that each storage of the layout is behind.
    pub(crate) backlogs: &'a BTreeMap<StoreId, u64>,
    /// For each newcomer and tag, a version after which every log keeps the tag for it. Absent until all have confirmed.
    pub(crate) retained: &'a BTreeMap<(StoreId, Tag), Version>,
    /// Storages that are working through their backlog, or that are silent together with most of their team.
    pub(crate) busy: &'a BTreeSet<StoreId>,
    /// The findings of the replica check.
    pub(crate) check: &'a CheckStatus,
    /// Nodes whose foremen could lately not make a storage.
    pub(crate) unable: &'a BTreeSet<NodeId>,
    /// Nodes where a copy has stood still.
    pub(crate) unfit: &'a BTreeSet<NodeId>,
    /// Logs that no epoch can use again, though they run.
    pub(crate) damaged: &'a BTreeSet<Incarnation>,
    pub(crate) sizes: &'a Sizes,
}

fn is_majority(some: usize, all: usize) -> bool {
    some > all / 2
}

impl View<'_> {
    pub(super) fn teams(&self) -> impl Iterator<Item = &StorageTeam<ServiceRef>> {
        self.recorded.current_teams()
    }

    /// Returns the teams that a storage is joining, each with its entry there.
    pub(super) fn places_of(
        &self,
        store: StoreId,
    ) -> impl Iterator<Item = (&StorageTeam<ServiceRef>, &JoiningMember<ServiceRef>)> {
        self.teams()
            .filter_map(move |team| Some((team, team.joining.iter().find(|it| it.store == store)?)))
    }

    /// Returns true if a storage has just responded, and has taken up the epoch.
    pub(super) fn is_serving(&self, store: StoreId) -> bool {
        self.statuses.get(&store).is_some_and(|it| it.epoch == self.recorded.config.epoch)
    }

    /// Returns the storages of the layout that still have tags which they have left, each with its current tags. A tag is
    /// kept while its team lacks a copy.
    pub(crate) fn unswept(&self) -> Vec<(StoreId, BTreeSet<Tag>)> {
        let mut assigned: BTreeMap<StoreId, BTreeSet<Tag>> = BTreeMap::new();
        for team in &self.recorded.config.layout.storage_teams {
            for (store, _) in team.everybody() {
                assigned.entry(store).or_default().insert(team.tag);
            }
        }
        let is_spare = |tag: &Tag| {
            self.teams()
                .find(|team| team.tag == *tag)
                .is_none_or(|it| self.here(it).count() >= self.copies(*tag))
        };
        assigned.retain(|store, tags| {
            let held = self.statuses.get(store).into_iter().flat_map(|status| &status.tags);
            let left: Vec<Tag> = held
                .map(|it| it.tag)
                .filter(|tag| *tag != Tag::SYSTEM && !tags.contains(tag))
                .collect();
            self.recorded.config.supports(Feature::Shards)
                && !left.is_empty()
                && left.iter().all(is_spare)
        });
        assigned.into_iter().collect()
    }

    /// Every member of a team, once.
    pub(super) fn members(&self) -> BTreeMap<StoreId, ServiceRef> {
        let members = self.teams().flat_map(|team| &team.members);
        members.map(|member| (member.store, member.service.clone())).collect()
    }

    /// Every newcomer, once.
    pub(super) fn joining(&self) -> BTreeMap<StoreId, ServiceRef> {
        let joining = self.teams().flat_map(|team| &team.joining);
        joining.map(|newcomer| (newcomer.store, newcomer.service.clone())).collect()
    }

    /// The teams that a storage is a member of.
    pub(super) fn teams_of(
        &self,
        store: StoreId,
    ) -> impl Iterator<Item = &StorageTeam<ServiceRef>> {
        self.teams().filter(move |team| team.members.iter().any(|member| member.store == store))
    }

    /// How many copies there should be.
    pub(super) fn copies(&self, tag: Tag) -> usize {
        let copies = self.recorded.shards.copies(tag, &self.recorded.config.parameters);
        usize::try_from(copies).unwrap_or(usize::MAX)
    }

    pub(super) fn patience(&self) -> Duration {
        milliseconds(self.recorded.config.parameters.storage_lost_ms)
    }

    /// How long a storage of the layout has not answered.
    pub(super) fn gone(&self, store: StoreId) -> Duration {
        self.gone.get(&store).copied().unwrap_or_default()
    }

    /// How long a newcomer's copy has stood still.
    pub(super) fn stalled(&self, store: StoreId) -> Duration {
        self.stalled.get(&store).copied().unwrap_or_default()
    }

    /// Whether a newcomer's copy has stood still for so long that it is given up.
    pub(super) fn is_stalled(&self, store: StoreId) -> bool {
        self.stalled(store) >= self.patience()
    }

    /// Returns a storage's report, unless it predates this epoch or the storage's latest entry into or exit from a tag's team.
    pub(super) fn report_on(&self, store: StoreId, tag: Tag) -> Option<&Status> {
        self.statuses.get(&store).filter(|status| {
            status.epoch == self.recorded.config.epoch
                && status.config_version.unwrap_or_default() >= self.team_changes.of(store, tag)
        })
    }

    /// Returns the state of the copy that the layout names. A stale report would describe an earlier copy, which the
    /// storage discards when its assignment arrives, so it counts as silence.
    pub(crate) fn status(&self, store: StoreId, tag: Tag) -> Option<&TagStatus> {
        let report = self.report_on(store, tag).filter(|it| !it.released.contains(&tag))?;
        report.tags.iter().find(|status| status.tag == tag)
    }

    /// Returns true if a member has taken up the epoch with a usable copy.
    pub(super) fn is_here(&self, member: StoreId, tag: Tag) -> bool {
        self.status(member, tag).is_some() && !self.has_lost(member, tag)
    }

    /// Returns the members of a team for which [`View::is_here`] holds.
    pub(super) fn here<'t>(
        &'t self,
        team: &'t StorageTeam<ServiceRef>,
    ) -> impl Iterator<Item = &'t StorageMember<ServiceRef>> {
        team.members.iter().filter(|member| self.is_here(member.store, team.tag))
    }

    /// Returns the reports of the members that respond and have not lost their copy. They may still be taking up the epoch.
    pub(super) fn responding(&self, tag: Tag) -> impl Iterator<Item = &Status> {
        let members = self.recorded.config.layout.team(tag).iter();
        let intact = members.filter(move |member| !self.has_lost(member.store, tag));
        intact.filter_map(|member| self.statuses.get(&member.store))
    }

    /// Returns true if a member or a newcomer that responds has all of a tag's data.
    pub(crate) fn has_whole_copy(&self, tag: Tag) -> bool {
        let mut newcomers = self.teams().filter(|it| it.tag == tag).flat_map(|it| &it.joining);
        self.responding(tag).next().is_some() || newcomers.any(|it| self.is_whole(it.store))
    }

    /// Whether a member is here that a copy can be taken from.
    pub(super) fn has_source(&self, team: &StorageTeam<ServiceRef>) -> bool {
        let mut here = team.members.iter().filter_map(|one| self.status(one.store, team.tag));
        here.any(|status| status.copying.is_none())
    }

    /// Whether a storage has a whole copy of a tag, and is not far behind who is furthest.
    pub(super) fn is_current(&self, store: StoreId, tag: Tag) -> bool {
        let Some(status) = self.status(store, tag) else { return false };
        let members = self.recorded.config.layout.team(tag).iter();
        let newest = members.filter_map(|member| self.status(member.store, tag)).map(|s| s.version);
        let newest = newest.max().unwrap_or_default();
        status.copying.is_none() && (status.is_idle || status.version.plus(LAG) >= newest)
    }

    /// Whether a newcomer has a whole copy of everything that it joins the teams of.
    pub(super) fn is_whole(&self, store: StoreId) -> bool {
        // A copy that the logs cannot continue is discarded, and the newcomer may not have noticed yet. Having caught up in
        // memory proves nothing either: it pulls from one log, and the others may have dropped what its disk lacks.
        let is_durable = |tag| {
            let both = self.status(store, tag).zip(self.retained.get(&(store, tag)));
            both.is_some_and(|(status, retained)| status.durable >= *retained)
        };
        self.teams()
            .filter(|team| team.joining.iter().any(|newcomer| newcomer.store == store))
            .all(|team| self.is_current(store, team.tag) && is_durable(team.tag))
    }

    /// Whether a newcomer has been whole for so long that the storages that must confirm it are not just slow.
    pub(super) fn is_stuck(&self, store: StoreId) -> bool {
        self.whole.get(&store).is_some_and(|whole| *whole >= self.patience())
    }

    /// Returns true if a storage of the layout is not expected back.
    pub(super) fn is_lost(&self, store: StoreId) -> bool {
        self.gone(store) >= self.patience() || self.is_wiped(store)
    }

    /// Returns true if a storage is silent, its foreman reports that its directory is gone, and its node can take a new copy.
    fn is_wiped(&self, store: StoreId) -> bool {
        if !self.gone.contains_key(&store) || self.statuses.contains_key(&store) {
            return false;
        }
        let mut storages = self.teams().flat_map(StorageTeam::everybody);
        let Some((_, service)) = storages.find(|(it, _)| *it == store) else { return false };
        let ServiceRef { name, node } = service;

        // A storage in a container of its own is unknown to the foreman until it has started.
        let report = self.nodes.node(node);
        let report = report.filter(|it| it.settled && it.kinds.contains(&ServiceKind::Storage));
        let is_gone = report.is_some_and(|report| {
            let worker = report.workers.iter().find(|worker| worker.name == *name);
            worker.is_none_or(|worker| worker.store.is_some_and(|successor| successor != store))
        });

        // Otherwise the copy could go beside another replica, and would later have to move back.
        is_gone && self.sites().any(|site| site == node)
    }

    /// Returns the reason why a storage of the layout [is lost](View::is_lost), if it is.
    pub(super) fn should_leave(&self, store: StoreId) -> Option<String> {
        self.is_lost(store).then(|| match self.is_wiped(store) {
            true => "has lost its directory".to_owned(),
            false => format!("has been gone for {} s", self.gone(store).as_secs()),
        })
    }

    /// Whether a member is on a node that is being drained.
    pub(super) fn is_to_go(&self, store: StoreId) -> bool {
        self.members().get(&store).is_some_and(|service| !self.is_usable(&service.node))
    }

    /// The process of a worker that the next epoch could use.
    pub(super) fn sound(&self, worker: &Worker) -> Option<Pid> {
        let pid = worker.pid.as_ref().filter(|_| worker.state == WorkerState::Up);
        pid.filter(|pid| !self.damaged.contains(&pid.incarnation)).cloned()
    }

    /// Log bytes that a storage is behind.
    pub(super) fn backlog(&self, store: StoreId) -> u64 {
        self.backlogs.get(&store).copied().unwrap_or(0)
    }

    /// Whether a storage is further behind than the logs should keep data for, or do.
    pub(super) fn is_lagging(&self, store: StoreId) -> bool {
        let factor = if self.busy.contains(&store) { BUSY_BACKLOG_FACTOR } else { 1 };
        let limit = self.recorded.config.parameters.max_log_backlog_bytes.saturating_mul(factor);
        self.lacks_data(store) || self.backlog(store) > limit
    }

    /// Whether a team can rely on this member when another one leaves.
    pub(super) fn is_good_copy(&self, store: StoreId, tag: Tag) -> bool {
        self.is_current(store, tag) && !self.is_lagging(store) && self.damage(store).is_none()
    }

    /// Returns true if a storage has lost its copy in any team that it is a member of.
    pub(super) fn lacks_data(&self, store: StoreId) -> bool {
        let teams = self.recorded.config.layout.storage_teams.iter();
        let mut own = teams.filter(|team| team.members.iter().any(|it| it.store == store));
        own.any(|team| self.has_lost(store, team.tag))
    }

    /// Returns true if a member reports that its copy is incomplete, or that the logs cannot continue it.
    fn has_lost(&self, member: StoreId, tag: Tag) -> bool {
        // A member had a whole copy once, so a partial one means that its disk was rolled back. Earlier releases then
        // refuse every assignment, which is why the report's epoch does not matter.
        let is_partial = |status: &Status| {
            !status.released.contains(&tag)
                && status.tags.iter().any(|held| held.tag == tag && held.copying.is_some())
        };
        self.report_on(member, tag).is_some_and(|status| status.lacks.contains(&tag))
            || self.statuses.get(&member).is_some_and(is_partial)
    }

    pub(super) fn zone(&self, node: &NodeId) -> Zone {
        match (self.nodes.node(node), self.recorded.config.nodes.get(node)) {
            (Some(report), _) => report.zone.clone(),
            (None, Some(entry)) => entry.zone.clone(),
            (None, None) => Zone::of_node(node),
        }
    }

    /// How many members of a team are in each zone.
    pub(super) fn zones_of(&self, team: &StorageTeam<ServiceRef>) -> BTreeMap<Zone, usize> {
        let mut zones = BTreeMap::new();
        for member in &team.members {
            *zones.entry(self.zone(&member.service.node)).or_default() += 1;
        }
        zones
    }

    /// Returns true if a team is spread better with a copy on that node in place of a member.
    pub(super) fn spreads_better(
        &self,
        team: &StorageTeam<ServiceRef>,
        member: StoreId,
        node: &NodeId,
    ) -> bool {
        let zones = self.zones_of(team);
        let count = |node: &NodeId| zones.get(&self.zone(node)).copied().unwrap_or(0);
        let from = team.members.iter().find(|one| one.store == member);
        from.is_some_and(|from| count(&from.service.node) >= count(node) + 2)
    }

    /// Returns true if that holds for every team of the member.
    fn is_crowded(&self, member: StoreId, node: &NodeId) -> bool {
        let mut teams = self.teams_of(member).peekable();
        teams.peek().is_some() && teams.all(|team| self.spreads_better(team, member, node))
    }

    /// Whether there is a node where a member's copy would be spread better.
    pub(super) fn has_better_place(&self, member: StoreId) -> bool {
        self.sites().any(|site| self.is_crowded(member, site))
    }

    /// The nodes that may get a storage.
    pub(super) fn sites(&self) -> impl Iterator<Item = &NodeId> {
        let can = |node: &&NodeId| {
            let makes = self.nodes.node(node).is_some_and(|report| {
                report.settled && report.kinds.contains(&ServiceKind::Storage)
            });
            (makes && !self.unable.contains(*node)) || self.blank_storage(node).is_some()
        };
        let usable = self.nodes.nodes().map(|report| &report.node);
        // A blank storage is no reason to try such a node again: the one before was blank too.
        let is_fit = |node: &&NodeId| self.is_usable(node) && !self.unfit.contains(*node);
        usable.filter(is_fit).filter(can)
    }

    /// The best node for a storage that takes these places: in the zones with the fewest copies, and
    /// then with the fewest storages.
    pub(super) fn best_site(&self, places: &[(Tag, Option<StoreId>)]) -> Option<NodeId> {
        let rank = |node: &NodeId| {
            let zone = self.zone(node);
            let in_zone = |(tag, replaces): &(Tag, Option<StoreId>)| {
                let team = self.recorded.config.layout.team(*tag).iter();
                let others = team.filter(|member| Some(member.store) != *replaces);
                others.filter(|member| self.zone(&member.service.node) == zone).count()
            };
            let crowd = places.iter().map(in_zone).max().unwrap_or(0);
            let is_used = |status: &Status| !status.tags.is_empty();
            let here = self
                .storages_on(node)
                .filter(|(store, _)| self.statuses.get(store).is_none_or(is_used))
                .count();
            (crowd, here, self.blank_storage(node).is_none(), node.clone())
        };
        self.sites().min_by_key(|node| rank(node)).cloned()
    }

    /// Whether a node has a copy already of something that is to have places.
    pub(super) fn has_copy(&self, node: &NodeId, places: &[(Tag, Option<StoreId>)]) -> bool {
        let layout = &self.recorded.config.layout;
        let mut members = places.iter().flat_map(|(tag, _)| layout.team(*tag));
        members.any(|member| member.service.node == *node)
    }

    /// A storage of a node that runs, that no layout names, neither by its directory nor by its name,
    /// and that has never had anything. The name may be that of a member whose disk was wiped: it
    /// stands for the old directory until that one has left.
    pub(super) fn blank_storage(&self, node: &NodeId) -> Option<(StoreId, ServiceRef)> {
        let layout = &self.recorded.config.layout;
        let named = self.named();
        let storages = self.storages_on(node).map(|(store, name)| {
            let service = ServiceRef::new(name, node.clone());
            (store, service)
        });
        let is_blank = |status: &Status| status.tags.is_empty();
        storages
            .filter(|(store, service)| !layout.names_store(*store) && !named.contains(service))
            .find(|(store, _)| self.statuses.get(store).is_some_and(is_blank))
    }

    /// The storages of the layout by name.
    fn named(&self) -> BTreeSet<ServiceRef> {
        self.members().into_values().chain(self.joining().into_values()).collect()
    }

    fn storages_on(&self, node: &NodeId) -> impl Iterator<Item = (StoreId, ServiceName)> {
        let workers = self.nodes.node(node).into_iter().flat_map(|report| &report.workers);
        workers
            .filter(|worker| worker.name.kind == ServiceKind::Storage)
            .filter(|worker| worker.state == WorkerState::Up)
            .filter_map(|worker| Some((worker.store?, worker.name)))
    }

    /// Storages that no layout names and that have data of an earlier time; none while a copy is
    /// lacking, as long as which nothing is thrown away. What was started by something else than a
    /// foreman, no foreman can end.
    pub(crate) fn leftovers(&self) -> Vec<(StoreId, ServiceRef)> {
        let layout = &self.recorded.config.layout;
        let mut leftovers = Vec::new();
        if !self.teams().all(|team| self.here(team).count() >= self.copies(team.tag)) {
            return leftovers;
        }
        for report in self.nodes.nodes().filter(|report| !self.is_removed(&report.node)) {
            for worker in &report.workers {
                let Some(store) = worker.store else { continue };
                let has_data =
                    self.statuses.get(&store).is_some_and(|status| !status.tags.is_empty());
                let is_ours = worker.name.kind == ServiceKind::Storage && !worker.announced;
                if is_ours && has_data && !layout.names_store(store) {
                    leftovers.push((store, ServiceRef::new(worker.name, report.node.clone())));
                }
            }
        }
        leftovers
    }

    /// The lowest name of a storage that nobody has on the node, nor is known by in the layout.
    pub(super) fn free_name(&self, node: &NodeId) -> Option<ServiceRef> {
        let report = self.nodes.node(node)?;
        let named = self.named();
        (1..=u32::MAX).find_map(|number| {
            let name = ServiceName::new(ServiceKind::Storage, number);
            let service = ServiceRef::new(name, node.clone());
            let is_free = report.workers.iter().all(|worker| worker.name != name);
            (is_free && !named.contains(&service)).then_some(service)
        })
    }

    /// Whether a majority of the config team is here that confirms a change, of the team before it and
    /// of the one after. A leaving member is not counted on: it stops following the logs once the change
    /// is public, which is before it is proved, and it may be gone. So a team of two stays one of two.
    pub(super) fn is_provable(&self, change: &Change) -> bool {
        self.can_confirm(&change.apply(self.recorded, &BTreeMap::new()))
    }

    /// Returns true if [`View::is_provable`] holds for the change that leads to `next`.
    pub(crate) fn can_confirm(&self, next: &Recorded) -> bool {
        let staying = next.config.layout.config_team();
        [self.recorded, next].into_iter().all(|recorded| {
            let team = recorded.config.layout.config_team();
            let here = team.iter().filter(|member| {
                let stays = staying.iter().any(|one| one.store == member.store);
                let status = self.status(member.store, Tag::SYSTEM);
                stays && status.is_some_and(|status| status.copying.is_none())
            });
            is_majority(here.count(), team.len())
        })
    }

    /// The nodes that report, as the configuration names them.
    pub(crate) fn node_entries(&self) -> BTreeMap<NodeId, NodeEntry> {
        self.nodes.nodes().map(|report| (report.node.clone(), report.entry())).collect()
    }
}
