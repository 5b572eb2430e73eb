//! Decides which logs of a new epoch hold which tags, and how each gets the data that survives. Pure.
//!
//! | the log | gets its data |
//! |---|---|
//! | has all of its tags up to the recovery version | not at all |
//! | has its tags, but has fallen behind | by catching up, which the recovery awaits only if a quorum needs this log |
//! | is new, in a layout that commits on a majority | likewise, from the beginning |
//! | is new, in a layout that waits for all logs | by a copy, before the epoch begins |
//! | is kept, and gains a tag | likewise, up to its own end. It rewrites its entries during the pause, so this is the last resort |
//!
//! If the logs hold a backlog, recruiting avoids the last case: it starts a new log beside each one in [`merging_nodes`].

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::commit_proxy::Peer;
use plinth_api::log::{CatchUpSource, CopySource, LockAnswer};
use plinth_system_config::{Layout, Parameters};
use plinth_types::{NodeId, Pid, ServiceRef, StoreId, Tag, Version, Zone};

/// An undamaged log that is locked at this epoch.
#[derive(Clone, Debug)]
pub(crate) struct LockedLog {
    pub(crate) service: ServiceRef,
    pub(crate) pid: Pid,
    /// The tags that the layout gives it and that it still holds: it has all of their data up to
    /// `answer.end`.
    pub(crate) tags: Vec<Tag>,
    pub(crate) answer: LockAnswer,
}

/// A log of the new epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogRecruit {
    pub(crate) peer: Peer,
    pub(crate) store: StoreId,
    pub(crate) zone: Zone,
    /// The tags that it holds for the previous layout; none for a new one. If that layout committed on a majority, the log may
    /// end below the recovery version.
    pub(crate) holds: Vec<Tag>,
}

/// The rules for giving tags to logs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TagRules<'a> {
    /// The number of logs for each tag.
    pub(super) copies: usize,
    /// True if tags move to new logs for an even spread. Otherwise added logs would get only the tags of later splits.
    pub(super) evens_out: bool,
    /// True if a tag gets fewer logs rather than two on one node.
    pub(super) one_per_node: bool,
    /// The tags that have no data yet.
    pub(super) new_tags: &'a [Tag],
}

/// Gives every tag its logs: those that have it stay, and further ones are spread over zones and evenly over logs. The result
/// is in the order of `logs`.
///
/// A kept log gains a tag with data only if no other log can take it, or if that spreads the tag over more zones or to a second
/// node.
pub(super) fn assign_tags(logs: &[LogRecruit], tags: &[Tag], rules: TagRules<'_>) -> Vec<Vec<Tag>> {
    let mut assigned: Vec<Vec<Tag>> = vec![Vec::new(); logs.len()];
    let node = |index: usize| &logs[index].peer.service.node;
    for tag in tags {
        let mut nodes: BTreeSet<&NodeId> = BTreeSet::new();
        let mut zones: BTreeMap<&Zone, usize> = BTreeMap::new();
        let mut left: Vec<usize> = (0..logs.len()).collect();
        let has_data = !rules.new_tags.contains(tag);

        for _ in 0..rules.copies {
            let best = left.iter().copied().min_by_key(|&index| {
                let (log, load) = (&logs[index], assigned[index].len());
                let in_zone = zones.get(&log.zone).copied().unwrap_or(0);
                let is_added = !log.holds.contains(tag);
                let merges = is_added && has_data && !log.holds.is_empty();
                let evenness = rules.evens_out.then_some(load);
                let is_only_node = nodes.len() == 1 && nodes.contains(node(index));
                (in_zone, is_only_node, merges, evenness, is_added, load, log.store)
            });
            let Some(best) = best else { break };

            nodes.insert(node(best));
            left.retain(|&index| {
                index != best && !(rules.one_per_node && node(index) == node(best))
            });
            *zones.entry(&logs[best].zone).or_default() += 1;
            assigned[best].push(*tag);
        }
    }
    assigned
}

/// Returns the nodes on which a kept log would gain one of the `tags`, and on which a new log could catch up after the pause
/// instead.
pub(crate) fn merging_nodes(
    parameters: &Parameters,
    logs: &[LogRecruit],
    tags: &[Tag],
) -> BTreeSet<NodeId> {
    let copies = usize::try_from(parameters.log_copies()).unwrap_or(usize::MAX);
    let rules = TagRules { copies, one_per_node: true, ..TagRules::default() };
    let assigned = assign_tags(logs, tags, rules);

    // If commits wait for all logs, a new log copies its tags during the pause as well.
    if !allows_majority(parameters, logs, &assigned) {
        return BTreeSet::new();
    }

    let merging = logs.iter().zip(assigned).filter(|(log, tags)| {
        !log.holds.is_empty() && tags.iter().any(|tag| !log.holds.contains(tag))
    });
    merging.map(|(log, _)| log.peer.service.node.clone()).collect()
}

/// Returns true if the new epoch can commit on a majority of each tag's logs. `assigned` is in the order of `logs`.
pub(super) fn allows_majority(
    parameters: &Parameters,
    logs: &[LogRecruit],
    assigned: &[Vec<Tag>],
) -> bool {
    let mut zones: BTreeMap<Tag, Vec<&Zone>> = BTreeMap::new();
    for (log, tags) in logs.iter().zip(assigned) {
        tags.iter().for_each(|tag| zones.entry(*tag).or_default().push(&log.zone));
    }
    zones.into_values().all(|zones| parameters.allows_majority(zones))
}

/// How a log gets the data up to the recovery version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Replay {
    /// The log copies these tags before it joins the epoch.
    Copy(Vec<CopySource>),
    /// Likewise for a log outside the previous layout. It first discards its entries, which may be void or given up.
    StartOver(Vec<CopySource>),
    /// The log keeps its data of the tags `keeps`, copies the tags of `gains` up to its own end, joins, and then catches up.
    CatchUp { keeps: Vec<Tag>, gains: Vec<CopySource> },
}

/// The previous layout, and what the recovery has found of it.
pub(super) struct Succession<'a> {
    pub(super) previous: &'a Layout<ServiceRef>,
    pub(super) survivors: &'a [LockedLog],
    pub(super) recruits: &'a [LogRecruit],
    pub(super) recovery_version: Version,
    pub(super) new_tags: &'a [Tag],
}

impl Succession<'_> {
    /// Decides how a log gets its `tags`. `may_lag` is true if the new layout commits on a majority.
    ///
    /// The new layout may never be recorded. A log of the previous one therefore keeps, or gets back, all that it had there.
    ///
    /// # Errors
    /// No locked log has this tag up to the recovery version.
    pub(super) fn replay(
        &self,
        log: &LogRecruit,
        tags: &[Tag],
        may_lag: bool,
    ) -> Result<Replay, Tag> {
        let before = self.previous.logs.iter().find(|old| old.store == log.store);
        let needed = before.iter().flat_map(|old| &old.tags).chain(tags).copied();
        let mut needed: BTreeSet<Tag> = needed.filter(|it| !self.new_tags.contains(it)).collect();

        // Without the majority, even the end of a log without tags can decide the next recovery version.
        let is_dispensable = before.is_none_or(|old| self.previous.majority && old.tags.is_empty());
        if may_lag && is_dispensable {
            return Ok(Replay::CatchUp { keeps: Vec::new(), gains: Vec::new() });
        }

        let is_complete = !self.previous.majority
            || self.complete_survivors().any(|survivor| survivor.answer.store == log.store);
        needed.retain(|tag| !log.holds.contains(tag));
        let sources = self.copy_sources(needed)?;
        if before.is_none() && !sources.is_empty() {
            Ok(Replay::StartOver(sources))
        } else if is_complete || log.holds.is_empty() {
            Ok(Replay::Copy(sources))
        } else {
            Ok(Replay::CatchUp { keeps: log.holds.clone(), gains: sources })
        }
    }

    fn complete_survivors(&self) -> impl Iterator<Item = &LockedLog> {
        self.survivors.iter().filter(|log| log.answer.end >= self.recovery_version)
    }

    /// A log that the new epoch does without may be slow, or unreachable from the others.
    fn is_kept(&self, log: &LockedLog) -> bool {
        self.recruits.iter().any(|it| it.store == log.answer.store)
    }

    /// Returns the survivors to copy these tags from, as few as possible. One survivor need not hold every tag.
    fn copy_sources(&self, mut left: BTreeSet<Tag>) -> Result<Vec<CopySource>, Tag> {
        let mut sources = Vec::new();
        while let Some(first) = left.first().copied() {
            let shares = |log: &LockedLog| log.tags.iter().filter(|tag| left.contains(tag)).count();
            let source = self
                .complete_survivors()
                .filter(|log| log.tags.contains(&first))
                .max_by_key(|log| {
                    (self.is_kept(log), shares(log), std::cmp::Reverse(log.answer.store))
                })
                .ok_or(first)?;

            let tags: Vec<Tag> =
                left.iter().copied().filter(|it| source.tags.contains(it)).collect();
            left.retain(|tag| !tags.contains(tag));
            sources.push(CopySource { pid: source.pid.clone(), tags });
        }
        Ok(sources)
    }

    /// Returns the survivors from which logs catch up to the recovery version, best first.
    pub(super) fn catch_up_sources(&self) -> Vec<CatchUpSource> {
        let mut survivors: Vec<&LockedLog> = self.complete_survivors().collect();
        survivors.sort_by_key(|log| !self.is_kept(log));
        let source = |log: &LockedLog| CatchUpSource {
            pid: log.pid.clone(),
            tags: log.tags.clone(),
            is_survivor: true,
        };
        survivors.into_iter().map(source).collect()
    }
}
