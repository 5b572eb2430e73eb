//! Those who follow ranges of keys: they are told what was committed, as soon as it is known to be.

use std::time::Duration;

use plinth_api::storage::{ChangesRequest, RowChanges};
use plinth_service::{Failure, Reply};
use plinth_types::{Key, KeyRange};
use tokio::time::Instant;

use super::{Driver, LONGEST_WAIT};
use crate::refusal::Refusal;
use crate::stream::Stream;

/// How long a response may be held beyond its wait, for the stream to reach the request's read version.
const CATCH_UP: Duration = Duration::from_millis(500);

/// A request that waits for a change.
pub(super) struct Follower {
    request: ChangesRequest,
    reply: Reply<RowChanges>,
    deadline: Instant,
    /// True once the request's own wait is over.
    is_catching_up: bool,
}

impl Driver {
    pub(super) fn follow_changes(&mut self, request: ChangesRequest, reply: Reply<RowChanges>) {
        if self.followers.len() >= self.limits.watches {
            let refusal = Refusal::Watches(self.limits.watches);
            return drop(reply.send(Err(refusal.into())));
        }
        let deadline = Instant::now() + Duration::from_millis(request.wait_ms).min(LONGEST_WAIT);
        self.tell(Follower { request, reply, deadline, is_catching_up: false });
    }

    /// Answers a follower where there is something to tell, or where its time is over.
    fn tell(&mut self, mut follower: Follower) {
        let now = Instant::now();
        if now >= follower.deadline && !follower.is_catching_up {
            (follower.is_catching_up, follower.deadline) = (true, now + CATCH_UP);
        }
        let Follower { request, deadline, is_catching_up, .. } = &follower;
        let waits_on = |answer: &RowChanges| {
            let is_current = *is_catching_up && answer.version >= request.read_version;
            answer.changes.is_empty() && now < *deadline && !is_current
        };
        match self.changes(request, *is_catching_up) {
            Ok(answer) if waits_on(&answer) => {
                // Up to there nothing concerns it, and need not be looked at again.
                follower.request.after = answer.version;
                if let Ok(tag) = self.stream_of(&follower.request.ranges).map(Stream::tag) {
                    self.want(tag, follower.request.read_version);
                }
                self.followers.push(follower);
            }
            Err(Refusal::HistoryGone { .. }) => {
                self.read_archived_changes(follower.request, follower.reply)
            }
            answer => self.send_changes(follower.reply, answer),
        }
    }

    pub(super) fn send_changes(
        &self,
        reply: Reply<RowChanges>,
        mut result: Result<RowChanges, Refusal>,
    ) {
        if let Ok(answer) = &mut result
            && self.context.runtime().fault("storage.feed_skips_change")
        {
            answer.changes.pop();
        }
        let _ = reply.send(result.map_err(Failure::from));
    }

    /// Returns the changes known to be committed. With `catch_up`, an empty response extends to the request's read
    /// version if the stream has applied it. On a quiet cluster that is the closing empty batch, and no later batch
    /// reports it as committed.
    fn changes(&self, request: &ChangesRequest, catch_up: bool) -> Result<RowChanges, Refusal> {
        let ChangesRequest { epoch, ranges, after, read_version, .. } = request;
        self.fence.serves(*epoch)?;
        let stream = self.stream_of(ranges)?;
        let mut answer = stream.changes(ranges, *after)?;
        let is_applied = answer.version < *read_version && *read_version <= stream.version();
        if catch_up && is_applied && answer.changes.is_empty() {
            let rest = stream.newly_committed(answer.version, *read_version, *read_version);
            let is_changed = |range: &KeyRange| {
                !range.is_empty()
                    && (rest.rows.range::<Key, _>(range.bounds()).next().is_some()
                        || rest.cleared.iter().any(|cleared| cleared.intersection(range).is_some()))
            };
            if !ranges.iter().any(is_changed) {
                answer.version = *read_version;
            }
        }
        Ok(answer)
    }

    /// Looks for each follower whether there is something to tell now.
    pub(super) fn tell_followers(&mut self) {
        for follower in std::mem::take(&mut self.followers) {
            if !follower.reply.is_closed() {
                self.tell(follower);
            }
        }
    }

    /// When the first follower is to be answered at the latest.
    pub(super) fn followers_due(&self) -> Option<Instant> {
        self.followers.iter().map(|follower| follower.deadline).min()
    }
}
