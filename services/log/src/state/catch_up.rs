//! The logs from which this one can catch up, and the choice among them.
//!
//! | the log ends | requested tags | sources |
//! |---|---|---|
//! | below the recovery version | all that existed before the epoch, including those that only the previous layout gives it | the previous layout's survivors, and the epoch's logs |
//! | at or above it | the assigned ones | the epoch's logs |

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::log::{Assignment, CatchUpRequest, CatchUpSource, Generation};
use plinth_types::{Pid, Tag, Version};

use crate::records::TagRecord;

/// The open generation's terms for catching up. A closed log has the default.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    may_lag: bool,
    /// In order of preference.
    sources: Vec<CatchUpSource>,
    /// The tags that have no data up to the recovery version.
    new_tags: Vec<Tag>,
    flushed: Version,
}

impl CatchUp {
    pub(crate) fn new(assignment: &Assignment) -> CatchUp {
        CatchUp {
            may_lag: assignment.majority,
            sources: assignment.sources.clone(),
            new_tags: assignment.new_tags.clone(),
            flushed: Version::ZERO,
        }
    }

    /// Returns true if the epoch can commit without this log.
    pub(crate) const fn may_lag(&self) -> bool {
        self.may_lag
    }

    /// Returns the newest version that a storage has on disk. It may lie inside a batch.
    pub(crate) const fn flushed(&self) -> Version {
        self.flushed
    }

    /// Records a storage's pop, which reveals a gap even to a log that no proxy reaches.
    pub(crate) fn note_pop(&mut self, version: Version) {
        self.flushed = self.flushed.max(version);
    }

    /// Makes a source the last choice.
    pub(crate) fn demote(&mut self, pid: &Pid) {
        self.sources.sort_by_key(|source| source.pid == *pid);
    }

    /// Returns the requests for the entries above `after`, or none if a needed tag has no source.
    pub(crate) fn requests(
        &self,
        generation: Generation,
        after: Version,
        tags: &BTreeMap<Tag, TagRecord>,
    ) -> Vec<(Pid, CatchUpRequest)> {
        let is_early = after < generation.recovery_version;
        let needed = tags.iter().filter(|(tag, record)| {
            if is_early { !self.new_tags.contains(tag) } else { record.assigned }
        });
        let mut left: BTreeSet<Tag> = needed.map(|(tag, _)| *tag).collect();

        let mut requests = Vec::new();
        for source in self.sources.iter().filter(|it| is_early || !it.is_survivor) {
            let tags: Vec<Tag> = source.tags.iter().copied().filter(|it| left.remove(it)).collect();

            // A log without tags still needs to learn where the others end.
            if !tags.is_empty() || (left.is_empty() && requests.is_empty()) {
                let is_survivor = source.is_survivor;
                let request =
                    CatchUpRequest { generation, tags, after, is_survivor, limit_bytes: u64::MAX };
                requests.push((source.pid.clone(), request));
            }
        }
        if left.is_empty() { requests } else { Vec::new() }
    }
}
