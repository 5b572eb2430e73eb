//! The marker of a commit: a key of its own, which shows later whether the commit took effect.

use plinth_api::commit_proxy::{CommitRequest, StampPart, StampPlace};
use plinth_types::{CommitAttempt, KeyRange, Mutation, Value, Version, Versionstamp};

use crate::attempts::Deadline;
use crate::error::ClientError;
use crate::reads::Reads;

/// Rows that are looked through for a marker at a time.
const ROWS: usize = 1_000;

/// The marker that all attempts at one commit share.
pub(super) struct Marker {
    attempt: CommitAttempt,
    /// The commit has a later version than this one, if it has any.
    since: Version,
}

impl Marker {
    /// Gives a commit a marker, to which its versionstamp is written. `newest` is a version that is known to be committed.
    pub(super) fn add_to(
        request: &mut CommitRequest,
        attempt: CommitAttempt,
        newest: Version,
    ) -> Marker {
        let read = request.read_version.unwrap_or_default();
        let key = attempt.key(read);

        let mutation = u32::try_from(request.mutations.len()).unwrap_or(u32::MAX);
        request.reads.push(KeyRange::single(&key));
        request.stamps.push(StampPlace { mutation, part: StampPart::Value, offset: 0 });
        let value = Value::from(vec![0; Versionstamp::LENGTH]);
        request.mutations.push(Mutation::Set { key, value });
        request.has_attempt = true;

        // No commit gets a version below those that are committed already.
        Marker { attempt, since: read.max(newest) }
    }

    /// Looks for the marker at a version, in the rows of the batches that can have it.
    pub(super) async fn find(
        &self,
        reads: &Reads,
        version: Version,
        deadline: Deadline,
    ) -> Result<Option<Versionstamp>, ClientError> {
        let mut rest = Some(CommitAttempt::rows(self.since, version.plus(1)));
        while let Some(range) = rest {
            let chunk = reads.system.chunk(version, &range, ROWS, deadline).await?;
            let mut found = chunk.items.iter();
            if let Some(stamp) = found.find_map(|row| self.attempt.find(&row.key, &row.value)) {
                return Ok(Some(stamp));
            }
            rest = chunk.rest;
        }
        Ok(None)
    }
}
