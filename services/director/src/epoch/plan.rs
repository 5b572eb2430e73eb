//! The plan of an epoch: the configuration that will be recorded, and what each component is told.
//! Pure: it is drawn up once everybody is recruited, and then carried out as it stands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plinth_api::commit_proxy::{LogPeer, Peer, ResolverPeer};
use plinth_api::log::{CatchUpSource, Generation, TagMembers};
use plinth_api::storage::{CopySource, Joining, TagAssignment};
use plinth_api::{commit_proxy, log, resolver, sequencer, storage};
use plinth_system_config::backup::{Backups, Fence};
use plinth_system_config::{
    Authentication, ConfigDelta, Coordinator, Layout, LogEntry, NodeEntry, Parameters, Policies,
    Recorded, ResolverEntry, SERVED_LEVEL, ShardMap, Sharding, StorageMember, StorageTeam,
    SystemConfig, User, VersionMarks,
};
use plinth_types::{
    ClusterId, ConfigVersion, Epoch, GroupId, Incarnation, Key, KeyRange, NodeId, ServiceRef,
    StoreId, Tag, UserName, Version, Zone,
};

use crate::config::HEAVY_BACKLOG_BYTES;
use crate::epoch::keep_requests::KeepRequests;
use crate::epoch::log_plan::{
    LockedLog, LogRecruit, Replay, Succession, TagRules, allows_majority, assign_tags,
};
use crate::epoch::registry::{Registry, WorkerStatus};
use crate::epoch::team_changes::TeamChanges;

/// The versions of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Versions {
    /// RV: nothing above it survives of earlier epochs, and everything up to it does.
    pub(crate) recovery: Version,
    /// KCV: what the locked logs know to be committed.
    pub(crate) known_committed: Version,
    /// The version of the epoch's first batch.
    pub(crate) first: Version,
}

/// The director that begins the epoch, and where.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) cluster: ClusterId,
    pub(crate) group: GroupId,
    pub(crate) coordinators: Vec<Coordinator>,
    /// The members after a change of the membership that is under way.
    pub(crate) next_coordinators: Vec<Coordinator>,
    pub(crate) epoch: Epoch,
    pub(crate) director: ServiceRef,
    pub(crate) incarnation: Incarnation,
    /// The number of the configuration that this one follows.
    pub(crate) follows: ConfigVersion,
    /// The shards that a new cluster begins with.
    pub(crate) first_shards: ShardMap,
    pub(crate) first_level: u32,
    pub(crate) first_restore: Option<Fence>,
    pub(crate) first_users: Arc<BTreeMap<UserName, User>>,
    pub(crate) first_authentication: Authentication,
    pub(crate) marks: VersionMarks,
    /// Where each tag begins, where an operator has given the earlier logs up.
    pub(crate) given_up: Vec<log::TagExtent>,
    /// The ordered merges that wait for history, and remain ordered.
    pub(crate) premature_merges: BTreeSet<Key>,
}

impl Frame {
    fn first_backups(&self) -> Backups {
        Backups { fence: self.first_restore.clone(), ..Backups::default() }
    }
}

/// Everybody that the new epoch has recruited.
#[derive(Clone, Debug)]
pub(crate) struct Recruits {
    /// The parameters that they were recruited by.
    pub(crate) parameters: Parameters,
    pub(crate) sequencer: Peer,
    pub(crate) commit_proxies: Vec<Peer>,
    pub(crate) resolvers: Vec<Peer>,
    pub(crate) logs: Vec<LogRecruit>,
    /// The storages of each tag, running or not.
    pub(crate) teams: Vec<StorageTeam<ServiceRef>>,
    /// The nodes that were ever seen.
    pub(crate) nodes: BTreeMap<NodeId, NodeEntry>,
    /// Durable workers taken up again.
    pub(crate) reused: Vec<ServiceRef>,
    /// Durable workers that were not in the layout before.
    pub(crate) made: Vec<ServiceRef>,
}

/// The plan of an epoch.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// What is to be recorded.
    pub(crate) recorded: Recorded,
    pub(crate) versions: Versions,
    pub(crate) recruits: Recruits,
    pub(crate) team_changes: TeamChanges,
    pub(super) keep_requests: Arc<KeepRequests>,
    incarnation: Incarnation,
    /// How each log gets the data that survives. An epoch without earlier logs has no entries.
    replays: BTreeMap<StoreId, Replay>,
    /// The previous layout's logs that reach the recovery version.
    survivors: Vec<CatchUpSource>,
    given_up: Vec<log::TagExtent>,
    /// The tags that this epoch's splits and merges create.
    new_tags: Vec<Tag>,
}

/// Why there is no plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PlanError {
    #[error("no locked log has tag {0}, which a new one needs")]
    NoSource(Tag),
    #[error(transparent)]
    Invalid(#[from] plinth_system_config::Invalid),
}

/// Divides the key space among resolvers: at shard boundaries, which follow the data, or else evenly by first byte.
fn resolver_ranges(count: usize, shards: &ShardMap) -> Vec<KeyRange> {
    let starts: Vec<Key> = shards.user_shards().map(|(range, _)| range.from).collect();
    let cut = |index: usize| match index {
        0 => Key::default(),
        _ if starts.len() >= count => starts[index * starts.len() / count].clone(),
        _ => Key::from(vec![u8::try_from(index * 256 / count).unwrap_or(u8::MAX)]),
    };
    let range =
        |index| KeyRange { from: cut(index), to: (index + 1 < count).then(|| cut(index + 1)) };
    (0..count).map(range).collect()
}

/// Returns the new epoch's configuration with the previous shards. Logs have no tags yet, and resolvers no ranges.
fn carry_over(
    frame: &Frame,
    previous: Option<&Recorded>,
    versions: Versions,
    recruits: &Recruits,
) -> Recorded {
    let resolver =
        |peer: &Peer| ResolverEntry { service: peer.service.clone(), range: KeyRange::all() };
    let log = |log: &LogRecruit| LogEntry {
        store: log.store,
        service: log.peer.service.clone(),
        tags: Vec::new(),
    };
    let layout = Layout {
        epoch: frame.epoch,
        recovery_version: versions.recovery,
        first_version: versions.first,
        director: frame.director.clone(),
        sequencer: recruits.sequencer.service.clone(),
        commit_proxies: recruits.commit_proxies.iter().map(|p| p.service.clone()).collect(),
        resolvers: recruits.resolvers.iter().map(resolver).collect(),
        logs: recruits.logs.iter().map(log).collect(),
        majority: false,
        storage_teams: recruits.teams.clone(),
    };
    let shards = previous.map_or(&frame.first_shards, |p| &p.shards).clone();
    let previous = previous.map(|previous| &previous.config);
    let mut config = SystemConfig {
        cluster_id: frame.cluster,
        group_id: frame.group,
        format_level: previous.map_or(frame.first_level.max(SERVED_LEVEL), |p| p.format_level),
        epoch: frame.epoch,
        config_version: frame.follows.next(),
        coordinators: frame.coordinators.clone(),
        next_coordinators: frame.next_coordinators.clone(),
        parameters: previous.map_or(&recruits.parameters, |p| &p.parameters).clone(),
        policies: previous.map_or_else(Policies::default, |p| p.policies.clone()),
        nodes: every_node(frame, &layout, recruits),
        users: previous.map_or(&*frame.first_users, |p| &p.users).clone(),
        client_trust: previous.and_then(|p| p.client_trust.clone()),
        tenancy: previous.map(|p| p.tenancy.clone()).unwrap_or_default(),
        issuers: previous.map(|p| p.issuers.clone()).unwrap_or_default(),
        roles: previous.map(|p| p.roles.clone()).unwrap_or_default(),
        authentication: previous.map_or(frame.first_authentication, |p| p.authentication),
        backups: previous.map_or_else(|| frame.first_backups(), |p| p.backups.clone()),
        sharding: previous.map_or_else(|| Sharding::pinning(&shards), |p| p.sharding.clone()),
        versions: frame.marks,
        layout,
        shards: shards.summary(),
    };
    config.migrate();
    Recorded::new(config, shards)
}

impl Plan {
    /// Draws up the plan. `previous` is the configuration that the epoch goes on from, `survivors`
    /// are the logs of its layout that were locked.
    ///
    /// # Errors
    /// A new log needs what nobody has, or the configuration makes no sense as a whole.
    pub(crate) fn draw_up(
        frame: &Frame,
        previous: Option<&Recorded>,
        versions: Versions,
        survivors: &[LockedLog],
        recruits: Recruits,
    ) -> Result<Plan, PlanError> {
        let mut recorded = carry_over(frame, previous, versions, &recruits);
        // The first epoch has nothing to copy from before it, nor has one whose logs were given up.
        let continued = previous.filter(|_| frame.given_up.is_empty());
        let tags_of = |it: &Recorded| {
            it.config.layout.storage_teams.iter().map(|team| team.tag).collect::<BTreeSet<Tag>>()
        };
        let old_tags = tags_of(&recorded);
        if continued.is_some() {
            recorded.config.sharding.merges.retain(|key| !frame.premature_merges.contains(key));
            recorded.reshape();
            recorded.config.sharding.merges.extend(frame.premature_merges.iter().cloned());
        }
        let tags = tags_of(&recorded);
        let new_tags: Vec<Tag> = tags.difference(&old_tags).copied().collect();

        // The recovery may have to wait until a new log has copied its tags, so they move only while they hold little.
        let is_light =
            survivors.iter().all(|it| log::bytes_of(&it.answer.tags) < 2 * HEAVY_BACKLOG_BYTES);
        // Logs beyond the parameter are temporary, and take only the tags that need them.
        let lasting_logs = recruits.logs.len().min(recorded.config.parameters.logs as usize);
        let has_grown = continued.is_some_and(|it| it.config.layout.logs.len() < lasting_logs);
        let SystemConfig { parameters, layout, .. } = &mut recorded.config;
        let rules = TagRules {
            copies: usize::try_from(parameters.log_copies()).unwrap_or(usize::MAX),
            evens_out: has_grown && is_light,
            one_per_node: parameters.majority_commit != 0,
            new_tags: &new_tags,
        };
        let assigned = assign_tags(&recruits.logs, &Vec::from_iter(tags), rules);
        layout.majority = allows_majority(parameters, &recruits.logs, &assigned);

        let succession = continued.map(|previous| Succession {
            previous: &previous.config.layout,
            survivors,
            recruits: &recruits.logs,
            recovery_version: versions.recovery,
            new_tags: &new_tags,
        });
        let mut replays = BTreeMap::new();
        for ((log, entry), tags) in recruits.logs.iter().zip(&mut layout.logs).zip(assigned) {
            if let Some(succession) = &succession {
                let replay = succession.replay(log, &tags, layout.majority);
                replays.insert(log.store, replay.map_err(PlanError::NoSource)?);
            }
            entry.tags = tags;
        }
        let survivors = succession.map(|it| it.catch_up_sources()).unwrap_or_default();

        let ranges = resolver_ranges(layout.resolvers.len(), &recorded.shards);
        layout.resolvers.iter_mut().zip(ranges).for_each(|(entry, range)| entry.range = range);
        recorded.validate()?;
        let (incarnation, given_up) = (frame.incarnation, frame.given_up.clone());
        let team_changes = TeamChanges::default();
        Ok(Plan {
            recorded,
            versions,
            recruits,
            team_changes,
            keep_requests: Arc::default(),
            incarnation,
            replays,
            survivors,
            given_up,
            new_tags,
        })
    }

    pub(crate) fn layout(&self) -> &Layout<ServiceRef> {
        &self.recorded.config.layout
    }

    pub(crate) fn parameters(&self) -> &Parameters {
        &self.recorded.config.parameters
    }

    pub(crate) fn generation(&self) -> Generation {
        let Layout { epoch, recovery_version, first_version, .. } = *self.layout();
        Generation { epoch, recovery_version, first_version }
    }

    fn log_peers(&self) -> Vec<LogPeer> {
        let tags = self.layout().logs.iter().map(|log| log.tags.clone());
        let peers = self.recruits.logs.iter().map(|log| log.peer.clone());
        peers.zip(tags).map(|(peer, tags)| LogPeer { peer, tags }).collect()
    }

    /// The transaction system: every component that the director watches.
    pub(crate) fn components(&self) -> impl Iterator<Item = &Peer> {
        let recruits = &self.recruits;
        std::iter::once(&recruits.sequencer)
            .chain(&recruits.commit_proxies)
            .chain(&recruits.resolvers)
            .chain(recruits.logs.iter().map(|log| &log.peer))
    }

    /// Returns true if a log may still end below the recovery version when it has joined the epoch.
    pub(crate) fn catches_up(&self, log: StoreId) -> bool {
        matches!(self.replays.get(&log), Some(Replay::CatchUp { .. }))
    }

    /// Returns the other logs from which the log at `position` can catch up.
    fn catch_up_sources(&self, position: usize) -> Vec<CatchUpSource> {
        let own = &self.recruits.logs[position];
        let is_behind = self.catches_up(own.store);
        if !is_behind && !self.layout().majority {
            return Vec::new();
        }

        let member =
            |log: LogPeer| CatchUpSource { pid: log.peer.pid, tags: log.tags, is_survivor: false };
        let survivors = self.survivors.iter().filter(|_| is_behind).cloned();
        let sources = survivors.chain(self.log_peers().into_iter().map(member));
        sources.filter(|source| source.pid != own.peer.pid).collect()
    }

    /// What each log is told.
    pub(crate) fn log_assignments(&self) -> Vec<(Peer, log::Assignment)> {
        let teams = &self.layout().storage_teams;
        let members = |tag| {
            let team = teams.iter().filter(|team| team.tag == tag);
            team.flat_map(StorageTeam::everybody).map(|(store, _)| store).collect()
        };
        let logs = self.recruits.logs.iter().zip(&self.layout().logs).enumerate();
        let assignments = logs.map(|(position, (log, entry))| {
            let (copy, keeps) = match self.replays.get(&log.store).cloned() {
                Some(Replay::Copy(sources)) => (sources, None),
                Some(Replay::StartOver(sources)) => (sources, Some(Vec::new())),
                Some(Replay::CatchUp { keeps, gains }) => (gains, Some(keeps)),
                None => (Vec::new(), None),
            };
            let tags = entry.tags.iter().map(|&tag| TagMembers { tag, members: members(tag) });
            let assignment = log::Assignment {
                epoch: self.layout().epoch,
                director: self.incarnation,
                generation: self.generation(),
                tags: tags.collect(),
                copy,
                given_up: self.given_up.clone(),
                new_tags: self.new_tags.clone(),
                majority: self.layout().majority,
                keeps,
                sources: self.catch_up_sources(position),
            };
            (log.peer.clone(), assignment)
        });
        assignments.collect()
    }

    /// What the sequencer is told.
    pub(crate) fn sequencer_assignment(&self) -> sequencer::Assignment {
        let layout = self.layout();
        sequencer::Assignment {
            epoch: layout.epoch,
            director: self.incarnation,
            recovery_version: layout.recovery_version,
            first_version: layout.first_version,
        }
    }

    /// What each resolver is told.
    pub(crate) fn resolver_assignments(&self) -> Vec<(Peer, resolver::Assignment)> {
        let layout = self.layout();
        let window_versions = self.parameters().window_versions;
        let assignments =
            self.recruits.resolvers.iter().zip(&layout.resolvers).map(|(peer, entry)| {
                let assignment = resolver::Assignment {
                    epoch: layout.epoch,
                    director: self.incarnation,
                    recovery_version: layout.recovery_version,
                    first_version: layout.first_version,
                    range: entry.range.clone(),
                    window_versions,
                };
                (peer.clone(), assignment)
            });
        assignments.collect()
    }

    /// What each commit proxy is told; all are told the same.
    pub(crate) fn proxy_assignment(&self) -> commit_proxy::Assignment {
        let layout = self.layout();
        let resolvers = self.recruits.resolvers.iter().zip(&layout.resolvers);
        commit_proxy::Assignment {
            epoch: layout.epoch,
            director: self.incarnation,
            recovery_version: layout.recovery_version,
            first_version: layout.first_version,
            sequencer: self.recruits.sequencer.clone(),
            resolvers: resolvers
                .map(|(peer, entry)| ResolverPeer {
                    peer: peer.clone(),
                    range: entry.range.clone(),
                })
                .collect(),
            logs: self.log_peers(),
            shards: self.recorded.shards.clone(),
            peer_timeout_ms: self.parameters().peer_timeout_ms,
            is_only_proxy: self.recruits.commit_proxies.len() == 1,
            unique_versions: true,
            row_fields: true,
            large_values: true,
            majority: layout.majority,
            records_last_change: true,
            omits_lease_rows: true,
        }
    }

    /// The same epoch with another configuration.
    pub(crate) fn amended(&self, recorded: Recorded) -> Plan {
        let delta = ConfigDelta::between(&self.recorded, &recorded);
        let (epoch, director) = (self.layout().epoch, self.incarnation);
        let keep_requests =
            KeepRequests::with_delta(log::KeepDeltaRequest { epoch, director, delta });
        let mut plan = Plan { recorded, keep_requests: Arc::new(keep_requests), ..self.clone() };
        plan.team_changes.record(&self.recorded, &plan.recorded);
        plan
    }

    /// Every storage of the layout, once, newcomers included.
    pub(crate) fn storages(&self) -> BTreeMap<StoreId, ServiceRef> {
        let everybody = self.layout().storage_teams.iter().flat_map(StorageTeam::everybody);
        everybody.map(|(store, service)| (store, service.clone())).collect()
    }

    /// The storages that are members of a team.
    pub(crate) fn members(&self) -> BTreeMap<StoreId, ServiceRef> {
        let members = self.layout().storage_teams.iter().flat_map(|team| &team.members);
        members.map(|member| (member.store, member.service.clone())).collect()
    }

    /// The tags that a storage is a member of. It may also have begun a copy of others, or have left their teams:
    /// nobody reads these from it.
    pub(crate) fn tags_held_by(&self, store: StoreId) -> BTreeSet<Tag> {
        let teams = self.recorded.current_teams();
        let holds =
            |team: &&StorageTeam<_>| team.members.iter().any(|member| member.store == store);
        teams.filter(holds).map(|team| team.tag).collect()
    }

    /// What a storage is told that it holds or is to take a copy of, from the members that run.
    pub(crate) fn tags_of(&self, store: StoreId, nodes: &Registry) -> Vec<TagAssignment> {
        let assignment = |team: &StorageTeam<ServiceRef>| {
            let is_member = team.members.iter().any(|member| member.store == store);
            let is_joining = team.joining.iter().any(|newcomer| newcomer.store == store);
            let sharding = &self.recorded.config.sharding;
            (is_member || is_joining).then(|| TagAssignment {
                tag: team.tag,
                ranges: self.recorded.ranges_of(team.tag),
                joining: (!is_member).then(|| self.joining(team, nodes)),
                origin: sharding.origin(team.tag).cloned(),
                is_retired: sharding.is_retired(team.tag),
            })
        };
        self.layout().storage_teams.iter().filter_map(assignment).collect()
    }

    fn joining(&self, team: &StorageTeam<ServiceRef>, nodes: &Registry) -> Joining {
        let mut sources = sources(team, nodes);
        let order = self.recorded.config.sharding.move_of(team.tag);
        let order = order.filter(|it| team.joining.iter().any(|one| one.service.node == it.to));
        // Moves have distinct leavers, and repairs of different tags should not all read from one storage.
        let leaver =
            order.and_then(|it| sources.iter().position(|one| one.peer.service.node == it.from));
        let turn = (team.tag.0.saturating_sub(1) as usize).checked_rem(sources.len());
        sources.rotate_left(leaver.or(turn).unwrap_or(0));
        let is_voluntary = order.is_some() || self.is_only_draining(team, sources.len());
        let bytes_per_second = is_voluntary.then(|| self.parameters().move_bytes_per_second);
        Joining { sources, bytes_per_second, timeout_ms: Some(self.parameters().storage_lost_ms) }
    }

    /// Returns true if one of several shards is copied only because a node is being drained. All its copies are
    /// available meanwhile, so the copy can yield to users as a move does.
    fn is_only_draining(&self, team: &StorageTeam<ServiceRef>, running: usize) -> bool {
        let config = &self.recorded.config;
        self.recorded.shards.is_split()
            && running == team.members.len()
            && running >= config.parameters.replication as usize
            && team.members.iter().any(|it| !config.node_state(&it.service.node).is_in_use())
    }

    /// What a storage is told.
    pub(crate) fn storage_assignment(&self, tags: Vec<TagAssignment>) -> storage::Assignment {
        storage::Assignment {
            epoch: self.layout().epoch,
            director: self.incarnation,
            generation: self.generation(),
            config_version: self.recorded.config.config_version,
            tags,
            logs: self.log_peers(),
            window_versions: self.parameters().window_versions,
            row_headers: true,
            loss_floor: self.recorded.config.versions.loss_floor,
            history: storage::HistoryLimits {
                ms: self.parameters().history_ms,
                bytes: self.parameters().history_bytes,
            },
            majority: self.layout().majority,
            is_salvage: false,
        }
    }

    /// What every log and storage keeps.
    pub(crate) fn keep_request(&self) -> log::KeepRequest {
        log::KeepRequest {
            epoch: self.layout().epoch,
            director: self.incarnation,
            recorded: self.recorded.clone(),
        }
    }
}

/// The members of a team that run.
pub(crate) fn sources(team: &StorageTeam<ServiceRef>, nodes: &Registry) -> Vec<CopySource> {
    let source = |member: &StorageMember<ServiceRef>| {
        let WorkerStatus::Up(pid) = nodes.find(&member.service, member.store) else { return None };
        let peer = Peer { service: member.service.clone(), pid: pid.clone() };
        Some(CopySource { store: member.store, peer })
    };
    team.members.iter().filter_map(source).collect()
}

/// The nodes that were ever seen, and those that the layout or the coordinators name besides.
fn every_node(
    frame: &Frame,
    layout: &Layout<ServiceRef>,
    recruits: &Recruits,
) -> BTreeMap<NodeId, NodeEntry> {
    let mut nodes = recruits.nodes.clone();
    let coordinators = frame.coordinators.iter().chain(&frame.next_coordinators);
    let coordinators = coordinators.map(|coordinator| &coordinator.service);
    for service in layout.services().map(|(_, service)| service).chain(coordinators) {
        let node = &service.node;
        let zone = || NodeEntry::new(Zone::of_node(node), Vec::new());
        nodes.entry(node.clone()).or_insert_with(zone);
    }
    nodes
}

/// How many storages the teams of a new cluster take.
pub(crate) fn first_storages(parameters: &Parameters, shards: &ShardMap) -> usize {
    let is_users = |tag: &Tag| *tag != Tag::SYSTEM && Some(*tag) != shards.service_shard();
    let users = shards.tags().into_iter().filter(is_users).count();
    let size = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
    size(parameters.config_team).max(size(parameters.replication).saturating_mul(users))
}

/// The storage teams of a new cluster: the configuration and the service shard on the first of `storages`,
/// and so is every other tag unless `is_rotated`. In that case each gets the next `replication` storages, regardless of
/// zones. Only the first storages are known to be spread over zones. A team gets fewer members rather than two on one node.
pub(crate) fn first_teams(
    parameters: &Parameters,
    shards: &ShardMap,
    storages: &[StorageMember<ServiceRef>],
    is_rotated: bool,
) -> Vec<StorageTeam<ServiceRef>> {
    let mut taken = 0;
    let team = |tag: Tag| {
        let size = shards.copies(tag, parameters);
        let size = usize::try_from(size).unwrap_or(usize::MAX).min(storages.len());
        let is_on_config_team = tag == Tag::SYSTEM || shards.service_shard() == Some(tag);
        let from = if is_on_config_team || !is_rotated { 0 } else { taken };
        taken += if is_on_config_team { 0 } else { size };

        let mut nodes = BTreeSet::new();
        let rotated = storages.iter().cycle().skip(from % storages.len().max(1));
        let members =
            rotated.take(storages.len()).filter(|it| nodes.insert(&it.service.node)).take(size);
        StorageTeam { tag, members: members.cloned().collect(), joining: vec![] }
    };
    shards.tags().into_iter().map(team).collect()
}

#[cfg(test)]
mod tests;
