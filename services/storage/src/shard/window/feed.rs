//! The changes that the history has not taken yet, because they are not known to be committed.

use plinth_api::storage::RowChanges;
use plinth_types::{KeyRange, Version};

use super::Window;

/// The maximum bytes of such changes in one response.
const BYTES: usize = 1 << 20;

impl Window {
    /// Extends a response with the changes of `ranges` up to `through`. The history must have taken none of them.
    ///
    /// It stops before a transaction that does not fit or that has removed a whole range. The history serves those once they
    /// are committed, with its rules for dividing and trimming them.
    pub(crate) fn extend_feed(
        &self,
        answer: &mut RowChanges,
        ranges: &[KeyRange],
        through: Version,
    ) {
        let mut bytes = 0;
        for step in self.between(answer.version, through) {
            let whole = answer.changes.len();
            for change in &step.changes {
                if ranges.iter().any(|range| range.contains(change.key.as_bytes())) {
                    let referenced = change.previous.as_ref().map_or(0, |it| it.omitted_bytes);
                    bytes += size_of_val(change) + change.size() + referenced as usize;
                    answer.changes.push(change.clone());
                }
                if bytes > BYTES || change.to.is_some() {
                    return answer.changes.truncate(whole);
                }
            }
            answer.version = step.version;
        }
        answer.version = answer.version.max(through);
    }
}
