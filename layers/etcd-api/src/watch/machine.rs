//! Decides the responses of one watch stream. No I/O.
//!
//! A client resumes each watch after the last revision that it has heard of, from an event or from progress. So the
//! stream keeps two versions for each watch:
//!
//! - `position`: every event up to here has been sent.
//! - `announced`: the client would resume after this version.
//!
//! A progress response applies to all watches of the stream. Above some `position` it would lose events, and below some
//! `announced` it would repeat them. A progress request therefore starts a round:
//!
//! 1. Every watch advances to the round's goal, the current revision. Events flow meanwhile.
//! 2. If one watch has now announced more than another has reached, that version becomes the goal, and later events are
//!    held back until all have reached it. The driver limits this hold, so that a lost shard stalls no other watch.
//! 3. The lowest position is sent.
//!
//! Positions are versions, which also advance while no key changes. No response names one above the last known change,
//! because a later Range would have a lower revision in its header.

use std::collections::BTreeMap;

use plinth_api::storage::RowChange;
use plinth_etcd::{Event, ResponseHeader, WatchResponse};
use plinth_types::Version;
use prost::Message as _;

use super::events::{Options, events};
use crate::convert::etcd_revision;

/// The watch id of a response that belongs to no single watch.
const NO_WATCH: i64 = -1;
/// The most bytes of events in a fragment, unless it has only one. etcd's default.
const FRAGMENT_BYTES: usize = 3 << 19;
/// The most progress requests that wait for responses. Further ones share the last response.
const PROGRESS_REQUESTS: usize = 64;

/// An authorized request to create a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewWatch {
    /// The client's choice, or 0.
    pub(super) id: i64,
    pub(super) options: Options,
    /// The version before the first one to deliver. It may lie in the future.
    pub(super) after: Version,
    /// A read version that was taken after the request arrived.
    pub(super) latest: Version,
    /// The last change up to `latest`.
    pub(super) revision: Version,
    /// The header of the response. The watched keys have no change between `revision` and this version.
    pub(super) created_at: Version,
}

impl NewWatch {
    /// Returns the version after which the feed must begin. It refuses future ones, and a watch that begins after the current
    /// revision needs no history, however old that revision is.
    pub(super) fn position(&self) -> Version {
        if self.after < self.revision { self.after } else { self.latest }
    }

    /// Returns the version after which the client would resume. Those from `revision` to `latest` are equivalent.
    fn announced(&self) -> Version {
        if self.after <= self.latest { self.after.min(self.revision) } else { self.after }
    }
}

struct Watch {
    options: Options,
    position: Version,
    /// Above `position` only while the start revision lies in the future.
    announced: Version,
    /// True if no event was sent since the last tick.
    is_quiet: bool,
    is_lost: bool,
}

/// Progress requests that one revision will answer.
#[derive(Clone, Copy)]
struct Round {
    goal: Version,
    requests: usize,
    is_holding: bool,
}

#[derive(Default)]
pub(super) struct Machine {
    watches: BTreeMap<i64, Watch>,
    next_id: i64,
    /// The last change of any user's key that the stream has heard of.
    revision: Version,
    round: Option<Round>,
    /// The requests that arrived during `round`.
    next_round: Option<Round>,
    /// The number of watches below the goal of `round`.
    behind: usize,
    /// The number of watches whose keys cannot be read.
    lost: usize,
    outbox: Vec<WatchResponse>,
}

impl Machine {
    /// Returns the number of responses that are ready.
    pub(super) fn backlog(&self) -> usize {
        self.outbox.len()
    }

    /// Returns the responses to send, in order. Their headers have only the revision.
    pub(super) fn take_responses(&mut self) -> Vec<WatchResponse> {
        std::mem::take(&mut self.outbox)
    }

    /// Returns the version that every watch should reach without waiting for changes.
    pub(super) fn goal(&self) -> Option<Version> {
        self.round.map(|round| round.goal)
    }

    /// Returns the version above which no change may be passed to [`Machine::advance`] at present.
    pub(super) fn horizon(&self) -> Option<Version> {
        self.round.filter(|round| round.is_holding).map(|round| round.goal)
    }

    pub(super) fn is_watching(&self, id: i64) -> bool {
        self.watches.contains_key(&id)
    }

    /// Returns true if the stream has watches, and none of them can be served.
    pub(super) fn is_cut_off(&self) -> bool {
        self.lost > 0 && self.lost == self.watches.len()
    }

    /// Adds a watch and returns its id, or refuses it.
    pub(super) fn create(&mut self, new: NewWatch) -> Option<i64> {
        let NewWatch { mut id, options, revision, created_at, .. } = new;
        if id == 0 {
            while self.watches.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            id = self.next_id;
            self.next_id += 1;
        } else if id == NO_WATCH || self.watches.contains_key(&id) {
            self.refuse(
                "mvcc: duplicate watch ID provided on the WatchStream".to_owned(),
                revision,
            );
            return None;
        }
        self.learn_revision(revision);
        let (position, announced) = (new.position(), new.announced());
        self.behind += usize::from(self.is_behind(position));
        let watch = Watch { options, position, announced, is_quiet: true, is_lost: false };
        self.watches.insert(id, watch);
        self.outbox.push(WatchResponse { created: true, ..response(id, created_at) });
        Some(id)
    }

    /// Notes the version of a change of any user's key, watched or not.
    pub(super) fn learn_revision(&mut self, revision: Version) {
        self.revision = self.revision.max(revision);
    }

    /// Responds to a request that creates no watch.
    pub(super) fn refuse(&mut self, cancel_reason: String, revision: Version) {
        let refusal = response(NO_WATCH, revision);
        self.outbox.push(WatchResponse { created: true, canceled: true, cancel_reason, ..refusal });
    }

    /// Ends a watch. The reason is empty if the client asked for it. An unknown id gets no response, as in etcd.
    pub(super) fn cancel(&mut self, id: i64, cancel_reason: String) {
        self.end(id, WatchResponse { cancel_reason, ..response(id, self.revision) });
    }

    /// Ends a watch whose next events are unavailable. A new one can start at `oldest`.
    pub(super) fn compact(&mut self, id: i64, oldest: Version) {
        debug_assert!(oldest > Version(0), "clients take 0 for an ordinary cancellation");
        let compact_revision = etcd_revision(oldest);
        self.end(id, WatchResponse { compact_revision, ..response(id, self.revision) });
    }

    fn end(&mut self, id: i64, response: WatchResponse) {
        let Some(watch) = self.watches.remove(&id) else { return };
        self.behind -= usize::from(self.is_behind(watch.position));
        self.lost -= usize::from(watch.is_lost);
        self.outbox.push(WatchResponse { canceled: true, ..response });
        self.continue_round();
    }

    /// Records whether some keys of a watch cannot be read.
    pub(super) fn set_lost(&mut self, id: i64, is_lost: bool) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        let was_lost = std::mem::replace(&mut watch.is_lost, is_lost);
        self.lost = self.lost + usize::from(is_lost) - usize::from(was_lost);
    }

    /// Delivers all changes of a watch up to `position` that it has not had. They are whole versions, in order.
    pub(super) fn advance(&mut self, id: i64, changes: &[RowChange], position: Version) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        let (before, options) = (watch.position, watch.options);
        debug_assert!(before <= position, "a watch went back");
        self.revision =
            changes.last().map_or(self.revision, |last| self.revision.max(last.version));
        let (mut all, mut unavailable) = (Vec::new(), None);
        for changes in changes.chunk_by(|a, b| a.version == b.version) {
            let Some(version) = changes.first().map(|change| change.version) else { continue };
            debug_assert!(before < version && version <= position, "a change is out of order");
            // Changes before a future start revision are skipped.
            if version <= watch.announced {
                continue;
            }
            let Some(events) = events(changes, options) else {
                unavailable = Some(version);
                break;
            };
            if !events.is_empty() {
                (watch.announced, watch.is_quiet) = (version, false);
                if all.is_empty() {
                    all = events;
                } else {
                    all.extend(events);
                }
            }
        }
        let announced = watch.announced;
        if unavailable.is_none() {
            watch.position = position;
            self.behind -= usize::from(self.is_behind(before) && !self.is_behind(position));
        }
        self.send_events(response(id, announced), all, options.fragment);
        match unavailable {
            Some(version) => self.compact(id, version.plus(1)),
            None => self.continue_round(),
        }
    }

    /// The header has the last event's revision, because some clients resume after the header's.
    fn send_events(&mut self, empty: WatchResponse, events: Vec<Event>, may_fragment: bool) {
        if !may_fragment && !events.is_empty() {
            return self.outbox.push(WatchResponse { events, ..empty });
        }

        let (mut part, mut bytes) = (Vec::new(), 0);
        for event in events {
            let size = event.encoded_len();
            if bytes + size > FRAGMENT_BYTES && !part.is_empty() {
                let events = std::mem::take(&mut part);
                self.outbox.push(WatchResponse { events, fragment: true, ..empty.clone() });
                bytes = 0;
            }
            bytes += size;
            part.push(event);
        }
        if !part.is_empty() {
            self.outbox.push(WatchResponse { events: part, ..empty });
        }
    }

    /// Ends an interval of `progress_notify`, and sends the revision that the watch has reached if it had no event meanwhile.
    pub(super) fn tick(&mut self, id: i64) {
        let horizon = self.horizon();
        let Some(watch) = self.watches.get_mut(&id) else { return };
        let reached = horizon.unwrap_or(watch.position).min(watch.position).min(self.revision);
        let was_quiet = std::mem::replace(&mut watch.is_quiet, true);
        if watch.options.progress_notify && was_quiet && watch.announced <= reached {
            watch.announced = reached;
            self.outbox.push(response(id, reached));
        }
    }

    /// Asks for a progress response at `revision` or above, which was current after the request arrived.
    pub(super) fn request_progress(&mut self, revision: Version) {
        self.learn_revision(revision);
        // Raising the goal of a running round could keep it from ever ending.
        let requests = self.next_round.map_or(0, |round| round.requests) + 1;
        let requests = requests.min(PROGRESS_REQUESTS);
        self.next_round = Some(Round { goal: revision, requests, is_holding: false });
        self.continue_round();
    }

    /// Lets events above the goal flow again. The round goes on.
    pub(super) fn release(&mut self) {
        if let Some(round) = &mut self.round {
            round.is_holding = false;
        }
    }

    fn is_behind(&self, position: Version) -> bool {
        self.goal().is_some_and(|goal| position < goal)
    }

    fn continue_round(&mut self) {
        while self.behind == 0 {
            let next = self.round.take().and_then(|round| self.finish(round));
            self.round = next.or_else(|| self.next_round.take());
            if self.round.is_none() {
                return;
            }
            self.behind = self.watches.values().filter(|it| self.is_behind(it.position)).count();
        }
    }

    /// Responds to a round whose goal every watch has reached, or returns the round that must follow first.
    fn finish(&mut self, round: Round) -> Option<Round> {
        // As in etcd, there is no response without watches, or while one waits for its start revision.
        let revision_of = |watch: &Watch| watch.position.min(self.revision);
        let reached = self.watches.values().map(revision_of).min()?;
        if self.watches.values().any(|watch| revision_of(watch) < watch.announced) {
            return None;
        }
        let announced = self.watches.values().map(|watch| watch.announced).max()?;
        if reached < announced {
            return Some(Round { goal: announced, is_holding: true, ..round });
        }
        self.watches.values_mut().for_each(|watch| watch.announced = reached);
        self.send_progress(reached, round.requests);
        None
    }

    /// Responds to progress requests. Every watch must have reached `revision`.
    pub(super) fn send_progress(&mut self, revision: Version, requests: usize) {
        self.outbox.extend(std::iter::repeat_n(response(NO_WATCH, revision), requests));
    }
}

fn response(watch_id: i64, version: Version) -> WatchResponse {
    let header = ResponseHeader { revision: etcd_revision(version), ..ResponseHeader::default() };
    WatchResponse { header: Some(header), watch_id, ..WatchResponse::default() }
}

#[cfg(test)]
mod tests;
