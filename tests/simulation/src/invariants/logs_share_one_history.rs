//! Invariant 17: the logs of a generation hold prefixes of one history, less what was popped.
//!
//! Two logs with the same tag must therefore have the same mutations of it, from the later of their popped versions up to the
//! earlier of their ends. Batches without mutations are ignored, because copies leave them out.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use plinth_api::log::{Entry, Generation, TagMutations};
use plinth_log::records::State;
use plinth_types::{Tag, Version};

/// The name under which violations are reported.
pub const NAME: &str = "logs_share_one_history";

/// What a log has on its disk.
#[derive(Clone, Debug, Default)]
pub struct LogContents {
    /// The log's generations and tags.
    pub state: State,
    /// The log's entries.
    pub entries: BTreeMap<Version, Arc<Entry>>,
}

impl LogContents {
    /// Returns the last generation that the log has joined.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.state.generations.last().copied()
    }

    /// Returns the version up to which the log claims to be complete.
    #[must_use]
    pub fn end(&self) -> Version {
        self.entries.keys().next_back().copied().unwrap_or_default().max(self.state.end)
    }

    /// Returns the version after which the log has a tag, if its generation assigns it that tag.
    fn popped(&self, tag: Tag) -> Option<Version> {
        self.state.tags.get(&tag).filter(|record| record.assigned).map(|record| record.popped)
    }

    fn mutations(
        &self,
        tag: Tag,
        after: Version,
        through: Version,
    ) -> BTreeMap<Version, &TagMutations> {
        let entries = self.entries.range((Excluded(after), Included(through)));
        let found = entries.filter_map(|(version, entry)| {
            Some((*version, entry.messages.iter().find(|message| message.tag == tag)?))
        });
        found.collect()
    }
}

/// Describes a difference between two logs above the version `after`.
#[must_use]
pub fn check(first: &LogContents, second: &LogContents, after: Version) -> Option<String> {
    let generation = first.generation().filter(|it| second.generation() == Some(*it))?;
    let through = first.end().min(second.end());

    first.state.tags.keys().find_map(|&tag| {
        let after = after.max(first.popped(tag)?).max(second.popped(tag)?);
        if after >= through {
            return None;
        }

        let [one, other] = [first, second].map(|log| log.mutations(tag, after, through));
        let version = one.keys().chain(other.keys()).find(|it| one.get(*it) != other.get(*it))?;
        let [one, other] = [&one, &other].map(|all| all.get(version).map(|it| &it.mutations));
        let epoch = generation.epoch;
        Some(format!("in epoch {epoch}, tag {tag} at {version} has {one:?} and {other:?}"))
    })
}

#[cfg(test)]
mod tests {
    use plinth_log::records::TagRecord;
    use plinth_types::Epoch;

    use super::*;

    /// Returns a log of one tag, with entries at these versions.
    fn log(epoch: u64, popped: u64, versions: &[u64], end: u64) -> LogContents {
        let epoch = Epoch(epoch);
        let generation =
            Generation { epoch, recovery_version: Version::ZERO, first_version: Version(1) };
        let record = TagRecord { popped: Version(popped), assigned: true, ..TagRecord::default() };
        let state = State {
            generations: vec![generation],
            tags: BTreeMap::from([(Tag(1), record)]),
            end: Version(end),
            known_committed: Version::ZERO,
        };

        let entry = |version: Version| Entry {
            epoch,
            prev: version.minus(1),
            version,
            known_committed: Version::ZERO,
            messages: vec![TagMutations::new(Tag(1), Vec::new())],
            traceparent: None,
            row_fields: false,
        };
        let entries = versions.iter().map(|it| (Version(*it), Arc::new(entry(Version(*it)))));
        LogContents { state, entries: entries.collect() }
    }

    fn agrees(other: &LogContents) -> bool {
        let whole = log(2, 0, &[10, 20, 30], 30);
        let is_same = check(&whole, other, Version::ZERO).is_none();
        assert_eq!(check(other, &whole, Version::ZERO).is_none(), is_same);
        is_same
    }

    #[test]
    fn a_log_may_be_behind_popped_or_of_another_generation() {
        assert!(agrees(&log(2, 0, &[10], 10)));
        assert!(agrees(&log(2, 20, &[30], 30)));
        assert!(agrees(&log(2, 40, &[], 10)));
        assert!(agrees(&log(1, 0, &[10, 15], 15)));
    }

    #[test]
    fn a_gap_or_a_void_batch_is_a_violation() {
        assert!(!agrees(&log(2, 0, &[10, 30], 30)));
        assert!(!agrees(&log(2, 0, &[10], 20)));
        assert!(!agrees(&log(2, 0, &[10, 15], 15)));
    }
}
