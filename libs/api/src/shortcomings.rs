//! The shortcomings of a running epoch, and the rules for copies, logs and zones. Pure.
//!
//! The director and the gateway each ask the storages for their copies, and apply these rules to the responses. The gateway
//! then derives findings from the fields. A sentence is made only to be shown.

use std::collections::BTreeMap;
use std::fmt;

use plinth_system_config::{Recorded, StorageTeam};
use plinth_types::{Epoch, NodeId, ServiceRef, StoreId, Tag, Version, Zone};
use serde::{Deserialize, Deserializer, Serialize};

/// The way in which a replica failed the check, from the least to the most serious.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum DamageKind {
    /// The replica's disk or engine returned an error.
    Unreadable,
    /// The replica differs from the majority of its team.
    Differs,
    /// The replicas differ, and no majority shows which is right.
    NoMajority,
}

/// A fault that an epoch continues with. Later releases may add kinds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Shortcoming {
    /// One of several shards has no usable copy.
    ShardUnavailable {
        /// The shard's tag.
        tag: Tag,
        /// A description of the shard's keys.
        keys: String,
        /// The members of the shard's team.
        storages: Vec<ServiceRef>,
        /// True if no member responds, false if some respond with an incomplete copy.
        silent: bool,
    },
    /// A team has fewer available copies than it should.
    MissingCopies {
        /// The team's tag.
        tag: Tag,
        /// The number of available copies.
        present: usize,
        /// The configured number of copies.
        wanted: usize,
        /// The members whose copies are unavailable.
        absent: Vec<ServiceRef>,
    },
    /// A new copy waits for a node with enough free space.
    NoSpaceForCopy {
        /// The team's tag.
        tag: Tag,
        /// The size of the copy, in MB.
        megabytes: u64,
    },
    /// A new copy waits, because every node has one already.
    NoNodeForCopy {
        /// The team's tag.
        tag: Tag,
    },
    /// One zone has too many of a team's copies.
    CrowdedCopies {
        /// The team's tag.
        tag: Tag,
        /// The crowded zone.
        zone: Zone,
        /// The number of copies in the zone.
        count: usize,
    },
    /// One zone has too many of a tag's logs.
    CrowdedLogs {
        /// The tag that the logs hold.
        tag: Tag,
        /// The crowded zone.
        zone: Zone,
        /// The number of logs in the zone.
        count: usize,
    },
    /// Some tag has fewer logs than it should.
    FewLogs {
        /// The number of logs of the tag that has the fewest.
        present: usize,
        /// The configured number of logs.
        wanted: usize,
    },
    /// Commits continue without a log.
    LaggingLog {
        /// The log.
        service: ServiceRef,
        /// The reason why the log lacks commits.
        reason: LogLag,
    },
    /// A disk has less free space than its reserve, or has not yet regained a margin above it.
    FullDisk {
        /// The log or storage whose directory is on the disk.
        service: ServiceRef,
        /// The free space, in MiB.
        free_mib: u64,
        /// The reserve, in MiB.
        reserve_mib: u64,
    },
    /// A replica has failed the check. No keys are named, because status is visible to callers who may not read them.
    Damaged {
        /// The storage that holds the replica.
        service: ServiceRef,
        /// The tag whose rows are damaged; null if the damage is elsewhere in the storage, such as in its history.
        tag: Option<Tag>,
        /// The most serious kind of damage found.
        damage: DamageKind,
    },
    /// A storage has acknowledged commits that a recovery has discarded.
    LostCommits {
        /// The storage.
        service: ServiceRef,
        /// The newest version that the storage knows to be committed.
        newest: Version,
        /// The epoch of the recovery.
        epoch: Epoch,
        /// The last version that the recovery has kept.
        recovery_version: Version,
    },
    /// Commits avoid a node that is slow, partly connected or keeps failing.
    AvoidedNode {
        /// The node.
        node: NodeId,
        /// The time for which the node must pass its tests, in seconds.
        probation_seconds: u64,
        /// The node's faults, as a clause such as `its disk took 1500 ms to sync`.
        reason: String,
    },
    /// Commits still use nodes that are slow, partly connected or keep failing.
    ImpairedNodes {
        /// The nodes.
        nodes: Vec<NodeId>,
        /// A sentence about the nodes' faults.
        description: String,
    },
}

/// The reason why a log lacks recent commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LogLag {
    /// The log may still catch up. For any other reason, it must be restarted or replaced.
    Behind,
    /// The log's process may be running, but makes no progress.
    Stuck,
    /// The log's process has ended.
    Ended,
    /// The log does not respond, or is not open in the epoch.
    Absent,
    /// The log's disk is full.
    DiskFull,
}

impl Shortcoming {
    /// Returns the nodes at fault. A crowded zone has none, since its nodes have only taken over others' work.
    #[must_use]
    pub fn nodes(&self) -> Vec<&NodeId> {
        match self {
            Self::ShardUnavailable { storages, .. }
            | Self::MissingCopies { absent: storages, .. } => {
                storages.iter().map(|storage| &storage.node).collect()
            }
            Self::LaggingLog { service, .. }
            | Self::FullDisk { service, .. }
            | Self::Damaged { service, .. }
            | Self::LostCommits { service, .. } => vec![&service.node],
            Self::AvoidedNode { node, .. } => vec![node],
            Self::ImpairedNodes { nodes, .. } => nodes.iter().collect(),
            Self::NoSpaceForCopy { .. }
            | Self::NoNodeForCopy { .. }
            | Self::CrowdedCopies { .. }
            | Self::CrowdedLogs { .. }
            | Self::FewLogs { .. } => Vec::new(),
        }
    }

    /// Returns a sentence in which `data` names the data of a tag.
    #[must_use]
    pub fn describe(&self, data: fn(Tag) -> String) -> String {
        match self {
            Self::ShardUnavailable { tag, keys, storages, silent } => {
                let fault = if *silent { "responds" } else { "responds with a complete copy" };
                let names: Vec<String> = storages.iter().map(ToString::to_string).collect();
                let names = names.join(", ");
                format!(
                    "shard {tag} is unavailable: it has {keys}, and none of its storages {fault} ({names})"
                )
            }
            Self::MissingCopies { tag, present, wanted, absent } => {
                let absent: String =
                    absent.iter().map(|storage| format!(" ({storage} is not)")).collect();
                format!("{present} of {wanted} copies of {} are available{absent}", data(*tag))
            }
            Self::NoSpaceForCopy { tag, megabytes } => format!(
                "new copies of {} wait for a node with {megabytes} MB of free space above its reserve",
                data(*tag)
            ),
            Self::NoNodeForCopy { tag } => {
                format!("new copies of {} wait for a node that has none", data(*tag))
            }
            Self::CrowdedCopies { tag, zone, count } => {
                format!("{count} copies of {} are in zone {zone}", data(*tag))
            }
            Self::CrowdedLogs { tag, zone, count } => {
                format!("{count} logs of {} are in zone {zone}", data(*tag))
            }
            Self::FewLogs { present, wanted } => {
                format!("commits are on only {present} of {wanted} logs")
            }
            Self::LaggingLog { service, reason } => {
                format!("{service} lacks recent commits: {reason}")
            }
            Self::FullDisk { service, free_mib, reserve_mib } => format!(
                "the disk of {service} has {free_mib} MiB left, of which {reserve_mib} MiB are a reserve"
            ),
            Self::Damaged { service, tag, damage } => match (tag.map(data), damage) {
                (None, _) => format!("{service} cannot read part of its store"),
                (Some(rows), DamageKind::Unreadable) => {
                    format!("{service} cannot read part of {rows}")
                }
                (Some(rows), DamageKind::Differs) => {
                    format!("{service} differs from the majority of {rows}")
                }
                (Some(rows), DamageKind::NoMajority) => {
                    format!("{service} differs from another replica of {rows}, with no majority")
                }
            },
            Self::LostCommits { service, newest, epoch, recovery_version } => format!(
                "{service} differs from the cluster: it has acknowledged commits up to version {newest}, but epoch {epoch} continued from version {recovery_version}, so they are lost; decide with `plinth recover`"
            ),
            Self::AvoidedNode { node, probation_seconds, reason } => format!(
                "commits avoid {node} until it has passed its tests for {probation_seconds} s, because {reason}"
            ),
            Self::ImpairedNodes { description, .. } => description.clone(),
        }
    }
}

impl fmt::Display for Shortcoming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(|tag| format!("tag {tag}")))
    }
}

impl fmt::Display for LogLag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LogLag::Behind => "it is behind the other logs",
            LogLag::Stuck => "it makes no progress",
            LogLag::Ended => "its process has ended",
            LogLag::Absent => "it does not take part in the epoch",
            LogLag::DiskFull => "its disk is full",
        })
    }
}

/// Returns the sentence of each shortcoming.
#[must_use]
pub fn sentences(shortcomings: &[Shortcoming]) -> Vec<String> {
    shortcomings.iter().map(ToString::to_string).collect()
}

/// Decodes a list without the kinds of later releases, which must not make a director's whole status unreadable.
/// Their sentences remain in `degraded`, from which the gateway reports them.
pub(crate) fn decode_known<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Shortcoming>, D::Error> {
    let values = Vec::<serde_json::Value>::deserialize(deserializer)?;
    Ok(values.into_iter().filter_map(|value| serde_json::from_value(value).ok()).collect())
}

/// Judges the number of a team's copies. `is_available` tells whether a member has its copy.
pub fn missing_copies(
    recorded: &Recorded,
    team: &StorageTeam<ServiceRef>,
    is_available: impl Fn(StoreId) -> bool,
) -> Option<Shortcoming> {
    let absent = team.members.iter().filter(|member| !is_available(member.store));
    let absent: Vec<ServiceRef> = absent.map(|member| member.service.clone()).collect();
    let present = team.members.len() - absent.len();
    let wanted = recorded.shards.copies(team.tag, &recorded.config.parameters) as usize;
    (present < wanted).then_some(Shortcoming::MissingCopies {
        tag: team.tag,
        present,
        wanted,
        absent,
    })
}

/// Returns the zones that have too many of a team's copies, or of the logs that hold its tag.
pub fn crowded_zones(
    recorded: &Recorded,
    team: &StorageTeam<ServiceRef>,
    zone_of: impl Fn(&NodeId) -> Zone,
) -> Vec<Shortcoming> {
    let tag = team.tag;
    let layout = &recorded.config.layout;
    let mut crowded = Vec::new();

    // Five members of the config team in three zones keep their majority if any one zone fails.
    let harmless = if tag == Tag::SYSTEM && team.members.len() >= 5 { 2 } else { 1 };
    let zones = team.members.iter().map(|member| zone_of(&member.service.node));
    for (zone, count) in more_often_than(harmless, zones) {
        crowded.push(Shortcoming::CrowdedCopies { tag, zone, count });
    }

    // Likewise, a majority of four logs survives the loss of two.
    let harmless = if layout.majority { layout.log_quorum(tag) - 1 } else { 1 };
    let zones = layout.logs_of(tag).map(|log| zone_of(&log.service.node));
    for (zone, count) in more_often_than(harmless, zones) {
        crowded.push(Shortcoming::CrowdedLogs { tag, zone, count });
    }
    crowded
}

/// Counts the zones that occur more often than `limit`.
fn more_often_than(limit: usize, zones: impl Iterator<Item = Zone>) -> BTreeMap<Zone, usize> {
    let mut counts: BTreeMap<Zone, usize> = BTreeMap::new();
    for zone in zones {
        *counts.entry(zone).or_default() += 1;
    }
    counts.retain(|_, count| *count > limit);
    counts
}

/// Judges the number of logs that the layout gives each tag.
#[must_use]
pub fn few_logs(recorded: &Recorded) -> Option<Shortcoming> {
    let config = &recorded.config;
    let counts = recorded.current_teams().map(|team| config.layout.logs_of(team.tag).count());
    let present = counts.min()?;
    let wanted = config.parameters.log_copies() as usize;
    (present < wanted).then_some(Shortcoming::FewLogs { present, wanted })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::diagnosis::Blocker;
    use crate::director::Status;

    #[test]
    fn a_status_with_the_kinds_of_a_later_release_is_readable() {
        let shortcomings = json!([
            {"kind": "unheard_of", "tag": 1},
            {"kind": "lagging_log", "service": "log-1@a", "reason": "unheard_of"},
            {"kind": "few_logs", "present": 2, "wanted": 3},
        ]);
        let status = json!({"epoch": 7, "phase": "", "phases": [], "shortcomings": shortcomings});
        let status: Status = serde_json::from_value(status).unwrap();
        assert_eq!(status.shortcomings, [Shortcoming::FewLogs { present: 2, wanted: 3 }]);
    }

    #[test]
    fn a_blocker_needs_only_its_description() {
        let blocker: Blocker = serde_json::from_value(json!({"description": "no logs"})).unwrap();
        assert_eq!(blocker, Blocker::new("no logs"));
    }
}
