//! Facts about the teams and their storages at one moment. Nothing here chooses an action.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::check::{CheckStatus, DamageKind};
use plinth_api::common::DiskSpace;
use plinth_api::storage::{Status, TagStatus};
use plinth_system_config::{JoiningMember, Move, Recorded, StorageMember, StorageTeam};
use plinth_types::{NodeId, ServiceKind, ServiceRef, StoreId, Tag, VERSIONS_PER_SECOND, Version};

use super::sites::Sites;
use super::sizes::Sizes;
use crate::epoch::team_changes::TeamChanges;

/// A busy storage may be this many times `max_log_backlog_bytes` behind. The logs' disks need some bound.
pub(super) const BUSY_BACKLOG_FACTOR: u64 = 4;
/// A node that has announced its stop may stay away for this many times `storage_lost_ms`, which allows for a reboot.
const PLANNED_STOP_FACTOR: u32 = 20;
/// A backlog of this size is not worth a new copy, however full the disks are.
const SMALL_BACKLOG_BYTES: u64 = 256 << 10;
/// On a disk that would be at its reserve anyway, a backlog may take the reserve divided by this.
const RESERVE_DIVISOR: u64 = 8;
/// A log indexes each batch in memory, so it keeps at most this many for an absent storage.
const MAX_BATCHES: u64 = 1 << 20;
/// A larger `max_log_backlog_bytes` allows one batch for each so many bytes.
const BYTES_PER_BATCH: u64 = 1 << 10;
/// A copy is current while it is at most this many versions behind the most advanced member.
const MAX_CURRENT_LAG: u64 = 2 * VERSIONS_PER_SECOND;

pub(super) type Team = StorageTeam<ServiceRef>;
pub(super) type Member = StorageMember<ServiceRef>;
pub(super) type Newcomer = JoiningMember<ServiceRef>;

/// One observation of the cluster, which is the input of every decision.
pub(crate) struct View<'a> {
    /// The configuration in force.
    pub(crate) recorded: &'a Recorded,
    pub(crate) team_changes: &'a TeamChanges,
    pub(crate) sites: Sites<'a>,
    /// The storages that have just responded, whether or not the layout names them.
    pub(crate) statuses: &'a BTreeMap<StoreId, Status>,
    /// How long each silent storage of the layout has been silent.
    pub(crate) gone: &'a BTreeMap<StoreId, Duration>,
    /// How long each newcomer has had a whole copy without becoming a member.
    pub(crate) whole: &'a BTreeMap<StoreId, Duration>,
    /// How long each newcomer's copy has made no progress.
    pub(crate) stalled: &'a BTreeMap<StoreId, Duration>,
    /// How long each shard's ordered move has waited for its destination to become available.
    pub(crate) blocked: &'a BTreeMap<Tag, Duration>,
    /// Newcomers that fall further and further behind the logs.
    pub(crate) outrun: &'a BTreeSet<StoreId>,
    /// The bytes that the logs keep for each storage of the layout.
    pub(crate) backlogs: &'a BTreeMap<StoreId, u64>,
    /// The number of batches with those bytes.
    pub(crate) batches: &'a BTreeMap<StoreId, u64>,
    /// For each newcomer and tag, a version after which every log keeps the tag for it. Absent until all have confirmed.
    pub(crate) retained: &'a BTreeMap<(StoreId, Tag), Version>,
    /// Storages that are working through their backlog, or that are silent together with most of their team.
    pub(crate) busy: &'a BTreeSet<StoreId>,
    /// Storages that have popped nothing of a tag's backlog for some seconds, with that tag.
    pub(crate) stuck: &'a BTreeSet<(StoreId, Tag)>,
    /// The findings of the replica check.
    pub(crate) check: &'a CheckStatus,
    pub(crate) sizes: &'a Sizes,
}

impl View<'_> {
    /// Returns the teams of the tags that are not retired.
    pub(super) fn teams(&self) -> impl Iterator<Item = &Team> {
        self.recorded.current_teams()
    }

    /// Returns the teams that a storage is a member of.
    pub(super) fn teams_of(&self, store: StoreId) -> impl Iterator<Item = &Team> {
        self.teams().filter(move |team| team.members.iter().any(|member| member.store == store))
    }

    /// Returns the teams that a storage is joining, each with its entry there.
    pub(super) fn places_of(&self, store: StoreId) -> impl Iterator<Item = (&Team, &Newcomer)> {
        self.teams()
            .filter_map(move |team| Some((team, team.joining.iter().find(|it| it.store == store)?)))
    }

    /// Returns the members of all teams.
    pub(super) fn members(&self) -> BTreeMap<StoreId, ServiceRef> {
        let members = self.teams().flat_map(|team| &team.members);
        members.map(|member| (member.store, member.service.clone())).collect()
    }

    /// Returns the newcomers of all teams.
    pub(super) fn joining(&self) -> BTreeMap<StoreId, ServiceRef> {
        let joining = self.teams().flat_map(|team| &team.joining);
        joining.map(|newcomer| (newcomer.store, newcomer.service.clone())).collect()
    }

    /// Returns the number of copies that a tag should have.
    pub(super) fn copies(&self, tag: Tag) -> usize {
        let copies = self.recorded.shards.copies(tag, &self.recorded.config.parameters);
        usize::try_from(copies).unwrap_or(usize::MAX)
    }

    /// Returns the parameter `storage_lost_ms`.
    pub(super) fn lost_timeout(&self) -> Duration {
        Duration::from_millis(self.recorded.config.parameters.storage_lost_ms)
    }

    /// Returns the ordered move that a newcomer carries out, or `None` if its copy is needed for another reason.
    pub(super) fn move_of(&self, tag: Tag, newcomer: &Newcomer) -> Option<&Move> {
        self.recorded.config.sharding.move_of(tag).filter(|it| it.to == newcomer.service.node)
    }

    /// Returns true if a member is on a node that is being drained.
    pub(super) fn is_draining(&self, store: StoreId) -> bool {
        self.members().get(&store).is_some_and(|service| !self.sites.is_usable(&service.node))
    }

    /// Returns true if a storage has just responded, and has joined the epoch.
    pub(super) fn is_serving(&self, store: StoreId) -> bool {
        self.statuses.get(&store).is_some_and(|it| it.epoch == self.recorded.config.epoch)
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

    /// Returns true if a member has joined the epoch with a usable copy.
    pub(super) fn is_here(&self, member: StoreId, tag: Tag) -> bool {
        self.status(member, tag).is_some() && !self.has_lost(member, tag)
    }

    /// Returns the members of a team for which [`View::is_here`] holds.
    pub(super) fn here<'t>(&'t self, team: &'t Team) -> impl Iterator<Item = &'t Member> {
        team.members.iter().filter(|member| self.is_here(member.store, team.tag))
    }

    /// Returns the reports of the members that respond and have not lost their copy. They may still be joining the epoch.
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

    /// Returns true if a newcomer could copy the tag from one of the members.
    pub(super) fn has_source(&self, team: &Team) -> bool {
        let mut here = team.members.iter().filter_map(|one| self.status(one.store, team.tag));
        here.any(|status| status.copying.is_none())
    }

    /// Returns true if a storage has a whole copy of a tag, and is not far behind the most advanced member.
    pub(super) fn is_current(&self, store: StoreId, tag: Tag) -> bool {
        let Some(status) = self.status(store, tag) else { return false };
        let members = self.recorded.config.layout.team(tag).iter();
        let newest = members.filter_map(|member| self.status(member.store, tag)).map(|s| s.version);
        let newest = newest.max().unwrap_or_default();
        status.copying.is_none()
            && (status.is_idle || status.version.plus(MAX_CURRENT_LAG) >= newest)
    }

    /// Returns true if a newcomer has a current copy of each tag that it is joining, and the logs can continue it.
    pub(super) fn is_whole(&self, store: StoreId) -> bool {
        // A copy that the logs cannot continue is discarded, and the newcomer may not have noticed yet. Having caught up in
        // memory proves nothing either: it pulls from one log, and the others may have dropped what its disk lacks.
        let is_durable = |tag| {
            let both = self.status(store, tag).zip(self.retained.get(&(store, tag)));
            both.is_some_and(|(status, retained)| status.durable >= *retained)
        };
        self.places_of(store)
            .all(|(team, _)| self.is_current(store, team.tag) && is_durable(team.tag))
    }

    /// Returns true if a team can rely on this member when another one leaves.
    pub(super) fn is_good_copy(&self, store: StoreId, tag: Tag) -> bool {
        self.is_current(store, tag) && !self.is_lagging(store) && self.damage(store).is_none()
    }

    /// Returns the kind of damage that the replica check has found in a member.
    pub(super) fn damage(&self, store: StoreId) -> Option<DamageKind> {
        self.check.damaged.iter().find(|damage| damage.store == store).map(|damage| damage.kind)
    }

    /// Returns how long a storage of the layout has been silent.
    pub(super) fn gone(&self, store: StoreId) -> Duration {
        self.gone.get(&store).copied().unwrap_or_default()
    }

    /// Returns true if a storage of the layout is not expected back.
    pub(super) fn is_lost(&self, store: StoreId) -> bool {
        let gone = self.gone(store);
        let is_overdue = gone >= self.lost_timeout()
            && (gone >= self.lost_timeout() * PLANNED_STOP_FACTOR || !self.is_rebooting(store));
        is_overdue || self.is_wiped(store)
    }

    /// Returns true if a member's node has announced its stop, and the other members of its teams all respond.
    fn is_rebooting(&self, store: StoreId) -> bool {
        let mut members = self.teams_of(store).flat_map(|team| &team.members);
        let Some(own) = members.find(|member| member.store == store) else { return false };

        let mut members = self.teams_of(store).flat_map(|team| &team.members);
        self.sites.registry.expired().any(|it| it.node == own.service.node && it.stopping)
            && members.all(|it| it.store == store || !self.gone.contains_key(&it.store))
    }

    /// Returns the reason why a storage of the layout [is lost](View::is_lost), if it is.
    pub(super) fn loss_reason(&self, store: StoreId) -> Option<String> {
        self.is_lost(store).then(|| match self.is_wiped(store) {
            true => "has lost its directory".to_owned(),
            false => format!("has been gone for {} s", self.gone(store).as_secs()),
        })
    }

    /// Returns true if a storage is silent, its foreman reports that its directory is gone, and its node can take a new copy.
    pub(super) fn is_wiped(&self, store: StoreId) -> bool {
        if !self.gone.contains_key(&store) || self.statuses.contains_key(&store) {
            return false;
        }
        let mut storages = self.teams().flat_map(StorageTeam::everybody);
        let Some((_, service)) = storages.find(|(it, _)| *it == store) else { return false };
        let ServiceRef { name, node } = service;

        // A storage in a container of its own is unknown to the foreman until it has started.
        let report = self.sites.registry.node(node);
        let report = report.filter(|it| it.settled && it.kinds.contains(&ServiceKind::Storage));
        let is_gone = report.is_some_and(|report| {
            let worker = report.workers.iter().find(|worker| worker.name == *name);
            worker.is_none_or(|worker| worker.store.is_some_and(|successor| successor != store))
        });

        // Otherwise the copy could go to a worse node, and would later have to move back.
        is_gone && self.sites.for_storages().any(|site| site == node)
    }

    /// Returns the bytes that the logs keep for a storage.
    pub(super) fn backlog(&self, store: StoreId) -> u64 {
        self.backlogs.get(&store).copied().unwrap_or(0)
    }

    /// Returns true if a storage needs more than the logs should keep, or more than they have kept.
    pub(super) fn is_lagging(&self, store: StoreId) -> bool {
        let limit = self.recorded.config.parameters.max_log_backlog_bytes;
        let factor = if self.busy.contains(&store) { BUSY_BACKLOG_FACTOR } else { 1 };
        if self.lacks_data(store) || self.backlog(store) > limit.saturating_mul(factor) {
            return true;
        }

        let applies_nothing =
            !self.gone(store).is_zero() || self.is_full(store) || self.is_stuck(store);
        let batches = self.batches.get(&store).copied().unwrap_or(0);
        applies_nothing
            && (self.threatens_disk(store) || batches > MAX_BATCHES.max(limit / BYTES_PER_BATCH))
    }

    /// Returns true if a member pops nothing of a tag, while another member does.
    pub(super) fn is_stuck(&self, store: StoreId) -> bool {
        self.teams().any(|team| {
            let is_stuck = |member| self.stuck.contains(&(member, team.tag));
            let members = || team.members.iter().map(|member| member.store);
            members().any(|member| member == store) && is_stuck(store) && !members().all(is_stuck)
        })
    }

    /// Returns true if a storage's backlog has taken half of the space above the reserve of a log's disk. Writes are refused
    /// at the reserve.
    fn threatens_disk(&self, store: StoreId) -> bool {
        let backlog = self.backlog(store);
        let is_threatened = |disk: &DiskSpace| {
            if disk.free_bytes + backlog <= disk.reserve() {
                return backlog > disk.reserve() / RESERVE_DIVISOR;
            }
            backlog > SMALL_BACKLOG_BYTES && backlog + disk.reserve() > disk.free_bytes
        };

        let teams = self.teams_of(store).filter(|team| team.tag != Tag::SYSTEM);
        let logs = teams.flat_map(|team| self.recorded.config.layout.logs_of(team.tag));
        logs.filter_map(|log| self.sizes.log_disks.get(&log.service)).any(is_threatened)
    }

    /// Returns true if a storage applies nothing, because its disk is full.
    pub(super) fn is_full(&self, store: StoreId) -> bool {
        self.statuses.get(&store).is_some_and(|status| status.is_full)
    }

    /// Estimates the space for a new copy. It is 0 for the configuration and the service shard, which are small and vital.
    pub(super) fn copy_bytes(&self, team: &Team) -> u64 {
        if team.tag == Tag::SYSTEM || self.recorded.shards.service_shard() == Some(team.tag) {
            return 0;
        }

        // Rows are measured before compression, but a copy is no larger than all files of its source.
        let stored = self.here(team).filter_map(|member| self.sizes.stored.get(&member.store));
        stored.copied().fold(self.sizes.bytes(team.tag), u64::min).max(1)
    }

    /// Returns true if a node has the space for a new copy. Even a repair leaves the reserve alone, because full disks would
    /// stop all writes, deletions included.
    pub(super) fn fits(&self, team: &Team, node: &NodeId) -> bool {
        self.sizes.fits(node, self.copy_bytes(team))
    }

    /// Returns true if a storage has lost its copy in any team that it is a member of.
    pub(super) fn lacks_data(&self, store: StoreId) -> bool {
        let teams = self.recorded.config.layout.storage_teams.iter();
        let mut own = teams.filter(|team| team.members.iter().any(|it| it.store == store));
        own.any(|team| self.has_lost(store, team.tag))
    }

    /// Returns true if a member reports that its copy is incomplete, or that the logs cannot continue it.
    fn has_lost(&self, member: StoreId, tag: Tag) -> bool {
        // A member had a whole copy once, so a partial one means that its disk was rolled back. That holds
        // whichever epoch the report is from.
        let is_partial = |status: &Status| {
            !status.released.contains(&tag)
                && status.tags.iter().any(|held| held.tag == tag && held.copying.is_some())
        };
        self.report_on(member, tag).is_some_and(|status| status.lacks.contains(&tag))
            || self.statuses.get(&member).is_some_and(is_partial)
    }

    /// Returns the nodes that may receive a shard: those with a serving member, and those that can get a new storage.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &NodeId> {
        let serving = self.teams().flat_map(|team| self.here(team));
        let serving = serving.map(|member| &member.service.node);
        let serving =
            serving.filter(|node| self.sites.is_usable(node) && !self.sites.unfit.contains(*node));
        self.sites.for_storages().chain(serving).collect::<BTreeSet<_>>().into_iter()
    }
}
