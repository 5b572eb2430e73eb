//! Decides when a tag is pulled next, so that commits cause few messages.
//!
//! | state | when | ends |
//! |---|---|---|
//! | paused | the tag has caught up; one later pull brings many batches | after `pull_pause`, or when a request needs the tag |
//! | idle | one of several shards has nothing new; its pull waits at the log for a mutation of this tag | with that mutation, or when a request needs a newer version |
//!
//! The only shard of a cluster is never idle, and does not pause while it is being read. Several shards resume
//! together, because they then share one request to the log.

use std::collections::BTreeMap;

use plinth_types::{Tag, Version};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Driver;
use super::log_stream::place;
use crate::log_client::Next;
use crate::reads;
use crate::stream::Stream;

/// A puller that waits for the driver.
pub(super) struct Puller {
    pub(super) next: oneshot::Sender<Next>,
    /// True if its last pull brought no mutation.
    pub(super) is_quiet: bool,
}

/// The pullers that do not pull at once, and the demand that wakes them.
#[derive(Default)]
pub(super) struct Pulls {
    paused: BTreeMap<Tag, (Instant, Puller)>,
    /// Dropping a sender ends the tag's lazy pull.
    idle: BTreeMap<Tag, oneshot::Sender<()>>,
    last_reads: BTreeMap<Tag, Instant>,
    /// The newest version that a request has needed.
    wanted: BTreeMap<Tag, Version>,
}

impl Pulls {
    pub(super) fn pause(&mut self, tag: Tag, until: Instant, puller: Puller) {
        self.paused.insert(tag, (until, puller));
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.paused.values().map(|(until, _)| *until).min()
    }

    pub(super) fn is_idle(&self, tag: Tag) -> bool {
        self.idle.get(&tag).is_some_and(|wake| !wake.is_closed())
    }

    pub(super) fn forget(&mut self, tag: Tag) {
        self.paused.remove(&tag);
        self.idle.remove(&tag);
        self.last_reads.remove(&tag);
        self.wanted.remove(&tag);
    }

    /// Ends all pullers, for a new assignment.
    pub(super) fn clear(&mut self) {
        self.paused.clear();
        self.idle.clear();
    }
}

impl Driver {
    /// Records a read. Clients put the keys of only one shard in a request.
    pub(super) fn note_read(&mut self, request: &reads::Query, now: Instant) {
        let first = request.keys.first().or(request.ranges.first().map(|read| &read.range.from));
        let Some(tag) = first.and_then(|key| reads::holder(&self.streams, key)).map(|it| it.tag())
        else {
            return;
        };
        self.pulls.last_reads.insert(tag, now);
        if let Some(stream) = self.streams.get_mut(&tag) {
            stream.load.reads += reads::count(request);
        }
        self.want(tag, request.version);
    }

    /// Keeps a tag pulling until it has reached a version.
    pub(super) fn want(&mut self, tag: Tag, version: Version) {
        if self.streams.get(&tag).is_some_and(|it| it.is_partial() && it.version() < version) {
            let wanted = self.pulls.wanted.entry(tag).or_default();
            *wanted = version.max(*wanted);
            if self.pulls.idle.contains_key(&tag) {
                self.pulls.idle.clear();
            }
        }
    }

    /// Lets a puller continue.
    pub(super) fn pull_next(&mut self, tag: Tag, Puller { next, is_quiet }: Puller) {
        let Some(stream) = self.streams.get(&tag) else { return };
        let step = if is_quiet && stream.may_idle() && !self.is_wanted(tag, stream.version()) {
            let (wake, woken) = oneshot::channel();
            self.pulls.idle.insert(tag, wake);
            Next::Idle(place(stream), woken)
        } else {
            Next::Go(place(stream))
        };
        let _ = next.send(step);
    }

    /// Resumes the pullers whose pause is over, or whose tag is needed.
    pub(super) fn resume_pulls(&mut self) {
        if self.pulls.paused.is_empty() {
            return;
        }
        let (now, mut paused) = (Instant::now(), std::mem::take(&mut self.pulls.paused));
        let is_over = |tag: &Tag, until: Instant| until <= now || self.is_needed(*tag, now);
        let is_shard = |tag: &Tag| self.streams.get(tag).is_some_and(Stream::is_partial);
        let shards_resume =
            paused.iter().any(|(tag, (until, _))| is_shard(tag) && is_over(tag, *until));
        let resumes = |tag: &Tag, (until, _): &mut (Instant, Puller)| {
            if is_shard(tag) { shards_resume } else { is_over(tag, *until) }
        };
        let resumed: Vec<_> = paused.extract_if(.., resumes).collect();
        self.pulls.paused = paused;
        resumed.into_iter().for_each(|(tag, (_, puller))| self.pull_next(tag, puller));
    }

    fn is_wanted(&self, tag: Tag, applied: Version) -> bool {
        self.pulls.wanted.get(&tag).is_some_and(|wanted| applied < *wanted)
    }

    fn is_needed(&self, tag: Tag, now: Instant) -> bool {
        let Some(stream) = self.streams.get(&tag) else { return true };
        let is_watched = self.watches.len() + self.early_watches.len() + self.followers.len() > 0;
        if stream.is_retired() || !self.pages.is_empty() {
            return true;
        }
        if stream.is_partial() {
            // Pulling ahead of the reads of many shards would cost a message for each storage and batch.
            return is_watched || self.is_wanted(tag, stream.version());
        }
        let last_read = self.pulls.last_reads.get(&tag);
        last_read.is_some_and(|at| now < *at + self.limits.pull_pause)
            || match tag {
                Tag::SYSTEM => self.configs.len() > 0 || self.awaits_system_transaction(),
                _ => is_watched || self.reads.len() > 0,
            }
    }
}
