//! Invariant 4: a commit is acknowledged only after a quorum of every tag's logs, on different nodes, has synced it.
//!
//! The quorums are computed here from the layout, and not by the code that the proxies use.

use std::collections::BTreeSet;

use plinth_types::{NodeId, ServiceRef, Tag, Version};

/// The name under which violations are reported.
pub const NAME: &str = "acknowledged_is_synced";

/// A log of a layout.
#[derive(Clone, Copy, Debug)]
pub struct SyncedLog<'a> {
    /// The log's name.
    pub service: &'a ServiceRef,
    /// The tags that the layout gives it.
    pub tags: &'a [Tag],
    /// The highest end that it has synced in the layout's epoch. `None` if it has not joined that epoch.
    pub end: Option<Version>,
}

/// Describes the violation, if `version` is acknowledged while the logs are in this state.
#[must_use]
pub fn check(logs: &[SyncedLog<'_>], is_majority: bool, version: Version) -> Option<String> {
    let lack = missing_quorum(logs, is_majority, version)?;
    Some(format!("version {version} is acknowledged, but {lack}"))
}

/// Describes the logs that have not synced `version`, unless the others are a quorum.
pub(super) fn missing_quorum(
    logs: &[SyncedLog<'_>],
    is_majority: bool,
    version: Version,
) -> Option<String> {
    let has_synced = |log: &SyncedLog<'_>| log.end >= Some(version);
    let describe = |log: &SyncedLog<'_>| match log.end {
        Some(end) => format!("{} has synced up to {end}", log.service),
        None => format!("{} has not joined the epoch", log.service),
    };
    if !is_majority {
        return logs.iter().find(|log| !has_synced(log)).map(describe);
    }

    let tags: BTreeSet<Tag> = logs.iter().flat_map(|log| log.tags).copied().collect();
    for tag in tags {
        let holders: Vec<&SyncedLog<'_>> =
            logs.iter().filter(|log| log.tags.contains(&tag)).collect();
        let nodes: BTreeSet<&NodeId> =
            holders.iter().filter(|log| has_synced(log)).map(|log| &log.service.node).collect();

        if 2 * nodes.len() <= holders.len() {
            let states: Vec<String> = holders.into_iter().map(describe).collect();
            return Some(format!("tag {tag} lacks a majority: {}", states.join(", ")));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each log has a one-letter node and its tags. Those at the positions `synced` have the version.
    fn holds(layout: &[(char, &[Tag])], is_majority: bool, synced: &[usize]) -> bool {
        let name = |(number, (node, _)): (usize, &(char, &[Tag]))| {
            format!("log-{}@{node}", number + 1).parse::<ServiceRef>().unwrap()
        };
        let names: Vec<ServiceRef> = layout.iter().enumerate().map(name).collect();

        let mut logs = Vec::new();
        for (position, service) in names.iter().enumerate() {
            let end = Some(Version(if synced.contains(&position) { 7 } else { 6 }));
            logs.push(SyncedLog { service, tags: layout[position].1, end });
        }
        check(&logs, is_majority, Version(7)).is_none()
    }

    const ZERO: &[Tag] = &[Tag(0)];
    const ONE: &[Tag] = &[Tag(1)];
    const BOTH: &[Tag] = &[Tag(0), Tag(1)];

    #[test]
    fn every_tag_needs_its_own_majority() {
        let layout = [('a', ZERO), ('b', ZERO), ('c', BOTH), ('d', ONE), ('e', ONE)];

        assert!(holds(&layout, true, &[1, 2, 3]));
        assert!(!holds(&layout, true, &[0, 1, 2]));
    }

    #[test]
    fn half_of_the_logs_or_two_on_one_node_are_no_majority() {
        assert!(!holds(&[('a', ZERO), ('b', ZERO), ('c', ZERO), ('d', ZERO)], true, &[0, 1]));
        assert!(!holds(&[('a', ZERO), ('a', ZERO), ('b', ZERO)], true, &[0, 1]));
    }

    #[test]
    fn without_the_majority_even_a_log_without_tags_is_needed() {
        let layout: [(char, &[Tag]); 3] = [('a', ZERO), ('b', ZERO), ('b', &[])];

        assert!(holds(&layout, false, &[0, 1, 2]));
        assert!(!holds(&layout, false, &[0, 1]));
    }
}
