//! Decides how many logs must have a commit, and how many a recovery must lock.
//!
//! Of a tag's R logs, a commit needs W, and a recovery locks R − W + 1. The two sets always share a log.
//!
//! | layout | R | W | locks |
//! |---|---|---|---|
//! | all logs | any | R | 1 |
//! | majority | 3 | 2 | 2 |
//! | majority | 4 | 3 | 2 |
//! | majority | 5 | 3 | 3 |

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{Tag, Zone};

use crate::{Layout, Parameters};

/// The sets of logs that commits and read versions wait for. A log is identified by its position in the layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogQuorums {
    /// The logs of each tag, without repetitions. Without the majority, there is one group of all logs.
    groups: BTreeSet<Vec<usize>>,
    is_majority: bool,
}

impl LogQuorums {
    /// Creates the quorums from each log's tags.
    pub fn new<'a>(logs: impl ExactSizeIterator<Item = &'a [Tag]>, is_majority: bool) -> Self {
        if !is_majority {
            return LogQuorums { groups: BTreeSet::from([(0..logs.len()).collect()]), is_majority };
        }

        let mut by_tag: BTreeMap<Tag, Vec<usize>> = BTreeMap::new();
        for (log, tags) in logs.enumerate() {
            tags.iter().for_each(|tag| by_tag.entry(*tag).or_default().push(log));
        }
        LogQuorums { groups: by_tag.into_values().collect(), is_majority }
    }

    /// Returns true if the logs that `counts` accepts include a quorum of every tag, as a commit requires.
    pub fn cover_every_tag(&self, counts: impl Fn(usize) -> bool) -> bool {
        self.groups.iter().all(|group| self.is_quorum(group, &counts))
    }

    /// Returns true if they include a quorum of some tag. One of those logs is among any that a recovery locks.
    pub fn cover_some_tag(&self, counts: impl Fn(usize) -> bool) -> bool {
        self.groups.iter().any(|group| self.is_quorum(group, &counts))
    }

    fn is_quorum(&self, group: &[usize], counts: &impl Fn(usize) -> bool) -> bool {
        group.iter().filter(|log| counts(**log)).count() >= quorum(group.len(), self.is_majority)
    }
}

const fn quorum(logs: usize, is_majority: bool) -> usize {
    if is_majority { logs / 2 + 1 } else { logs }
}

impl<S> Layout<S> {
    /// Returns the sets of logs that this layout's commits wait for.
    #[must_use]
    pub fn log_quorums(&self) -> LogQuorums {
        LogQuorums::new(self.logs.iter().map(|log| log.tags.as_slice()), self.majority)
    }

    /// Returns how many of a tag's logs have each acknowledged commit.
    #[must_use]
    pub fn log_quorum(&self, tag: Tag) -> usize {
        quorum(self.logs_of(tag).count(), self.majority)
    }

    /// Returns how many of a tag's logs a recovery must lock.
    #[must_use]
    pub fn locks_needed(&self, tag: Tag) -> usize {
        (self.logs_of(tag).count() + 1).saturating_sub(self.log_quorum(tag)).max(1)
    }
}

impl Parameters {
    /// Returns how many nodes may be lost at once, as far as the storages and the config team are concerned.
    #[must_use]
    pub fn tolerated_losses(&self) -> u32 {
        self.replication.saturating_sub(1).min(self.config_team.saturating_sub(1) / 2)
    }

    /// Returns how many logs should hold each tag, however many logs there are.
    ///
    /// A majority of three logs does not survive the loss of two nodes. A cluster that otherwise does gets a fourth.
    pub(crate) fn wanted_log_copies(&self) -> u32 {
        let for_majority = if self.majority_commit != 0 { 2 * self.tolerated_losses() } else { 0 };
        self.replication.max(for_majority)
    }

    /// Returns how many logs hold each tag while enough nodes are running.
    #[must_use]
    pub fn log_copies(&self) -> u32 {
        let wanted = self.wanted_log_copies();
        if self.logs >= wanted { wanted } else { self.replication }
    }

    /// Returns true if commits may wait for only a majority of a tag's logs, which are on different nodes in these zones.
    ///
    /// The majority must survive every loss that all logs together would: that of [`Parameters::tolerated_losses`] nodes, and
    /// that of one zone if there are several.
    pub fn allows_majority<'a>(&self, zones: impl IntoIterator<Item = &'a Zone>) -> bool {
        let mut by_zone: BTreeMap<&Zone, usize> = BTreeMap::new();
        zones.into_iter().for_each(|zone| *by_zone.entry(zone).or_default() += 1);

        let logs: usize = by_zone.values().sum();
        let spare = quorum(logs, true) - 1;
        let survives_nodes = spare >= self.tolerated_losses() as usize;
        let survives_zone = by_zone.len() == 1 || by_zone.values().all(|count| *count <= spare);
        self.majority_commit != 0 && logs >= 3 && survives_nodes && survives_zone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_needs_a_majority_of_every_tag_and_a_read_version_of_one() {
        let logs: [&[Tag]; 6] =
            [&[Tag(0)], &[Tag(0)], &[Tag(0), Tag(1)], &[Tag(1)], &[Tag(1)], &[]];
        let covered = |is_majority, present: &[usize]| {
            let quorums = LogQuorums::new(logs.into_iter(), is_majority);
            let counts = |log| present.contains(&log);
            (quorums.cover_every_tag(counts), quorums.cover_some_tag(counts))
        };

        assert_eq!(covered(true, &[1, 2, 3]), (true, true));
        assert_eq!(covered(true, &[0, 1, 2, 5]), (false, true));
        assert_eq!(covered(true, &[0, 3, 5]), (false, false));
        assert_eq!(covered(false, &[0, 1, 2, 3, 4]), (false, false));
        assert_eq!(covered(false, &[0, 1, 2, 3, 4, 5]), (true, true));
    }

    #[test]
    fn the_majority_is_used_only_where_it_survives_the_same_losses() {
        for (config_team, zones, copies, is_allowed) in [
            (3, "abc", 3, true),
            (3, "aaa", 3, true),
            (3, "aab", 3, false),
            (3, "ab", 3, false),
            (5, "abc", 4, false),
            (5, "aabc", 4, true),
            (5, "aaab", 4, false),
        ] {
            let parameters =
                Parameters { majority_commit: 1, logs: 4, config_team, ..Parameters::default() };
            let named: Vec<Zone> =
                zones.chars().map(|it| it.to_string().parse().unwrap()).collect();

            assert_eq!(parameters.log_copies(), copies);
            assert_eq!(parameters.allows_majority(&named), is_allowed, "{config_team}, {zones}");
            assert!(!Parameters { majority_commit: 0, ..parameters }.allows_majority(&named));
        }
    }
}
