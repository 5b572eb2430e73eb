//! The feed for callers that confirm commits themselves.

use plinth_api::storage::RowChanges;
use plinth_types::{KeyRange, Version};

use super::Stream;
use crate::refusal::Refusal;

impl Stream {
    /// As [`Stream::changes`], followed by applied changes that a recovery may still discard.
    pub(crate) fn applied_changes(
        &self,
        ranges: &[KeyRange],
        after: Version,
    ) -> Result<RowChanges, Refusal> {
        let mut answer = self.changes(ranges, after)?;
        if !answer.more {
            debug_assert!(self.recorded <= answer.version, "the response omits committed changes");
            self.window.extend_feed(&mut answer, ranges, self.version);
        }
        Ok(answer)
    }
}
