//! The change feed: requests that wait for committed changes of ranges or of single keys.
//!
//! A subscriber is served from its shard's recent changes in memory, or from the archive if it is further behind. Below
//! the archive's floor it continues only if a remnant has the expired changes of its ranges, or if it needs none of them.
//!
//! A subscriber gets only committed changes. It gets them as soon as a pull reports their commit, which the proxy sends to the
//! logs together with the writer's response.
//!
//! A subscriber whose ranges meet a large deletion waits for its last slice. A gateway's ranges may include keys that nobody
//! watches, so it soon gets an empty response that reports more, and can ask again for fewer keys.
//!
//! The watch of a single key waits here only for a signal, and then compares the key's value again. Such watches are many,
//! so they are indexed by key, and a commit costs nothing for those that it does not concern.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::storage::{ChangeFilter, ChangesRequest, RowChange, RowChanges};
use plinth_service::Reply;
use plinth_store::{Reader, Store as _, StoreError};
use plinth_types::{Key, KeyRange, Row, Tag, Version};
use tokio::time::Instant;

use crate::faults;
use crate::format::history::reader::ArchiveRead;
use crate::format::history::resumption::Resumption;
use crate::format::row;
use crate::format::tables;
use crate::refusal::Refusal;
use crate::shard::stream::Stream;
use crate::support::background::InFlight;
use crate::support::command::{KeyWait, refuse, respond};
use crate::support::env::Env;
use crate::support::shards::Shards;
use crate::support::waiters::{Waiters, deadline_after};
use crate::tasks::read::damage::{changes_before_damage, twice_if_corrupt};

/// How long a response may be held beyond its wait, for the stream to reach the request's read version.
const CATCH_UP: Duration = Duration::from_millis(500);
/// How long a gateway's request waits for a deletion's slices. Without any wait, a gateway that needs them would spin.
const SLICES_WAIT: Duration = Duration::from_millis(5);
/// After a deletion has held feeds for this long, responses no longer report more. The storage then counts as behind, so
/// that a hung disk makes clients ask another replica (invariant 15).
const SLICES_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of deletions for which that time is remembered.
const HELD_VERSIONS: usize = 512;

/// The driver copies up to this many bytes of replaced values from the cache for one response. More take another thread.
const CACHED_BYTES: usize = 64 << 10;

pub(crate) struct Feed {
    env: Arc<Env>,
    subscribers: Vec<Subscriber>,
    archive_reads: InFlight<Box<ArchivedChanges>>,
    /// Responses whose replaced values are being read. They are sent when that is done.
    value_reads: InFlight<()>,
    key_watches: Waiters<Key, Reply<()>>,
    /// Watches of a key that was read at a version which its shard does not yet know to be committed.
    early_watches: Waiters<(Tag, Version), Reply<()>>,
    /// When a feed first had to wait for slices at each version.
    held_since: BTreeMap<Version, Instant>,
}

struct Subscriber {
    request: ChangesRequest,
    filter: Option<ChangeFilter>,
    reply: Reply<RowChanges>,
    deadline: Instant,
    /// True once the request's own wait is over.
    is_catching_up: bool,
}

/// A read of the archive that has finished.
pub(crate) struct ArchivedChanges {
    request: ChangesRequest,
    filter: Option<ChangeFilter>,
    reply: Reply<RowChanges>,
    source: Source,
    /// `None` if some of the changes may have expired.
    result: Result<Option<RowChanges>, StoreError>,
}

/// The rows that a read has consulted.
enum Source {
    Archive,
    /// The request begins below the archive's floor, and a remnant has its next changes.
    Remnant(ArchiveRead),
    /// The request begins below the archive's floor, and can continue only if it has missed nothing.
    Summary(Resumption),
}

impl Feed {
    pub(crate) fn new(env: Arc<Env>) -> Feed {
        Feed {
            env,
            subscribers: Vec::new(),
            archive_reads: InFlight::new(),
            value_reads: InFlight::new(),
            key_watches: Waiters::new(),
            early_watches: Waiters::new(),
            held_since: BTreeMap::new(),
        }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.subscribers.len() + self.key_watches.len() + self.early_watches.len() > 0
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let watches = self.key_watches.deadline().into_iter().chain(self.early_watches.deadline());
        self.subscribers.iter().map(|it| it.deadline).chain(watches).min()
    }

    pub(crate) fn on_timer(&mut self, shards: &mut Shards, now: Instant) {
        wake(self.key_watches.take_expired(now));
        wake(self.early_watches.take_expired(now));
        if self.subscribers.iter().any(|it| it.deadline <= now) {
            self.retry_subscribers(shards);
        }
    }

    /// Serves the requests that a tag's changes after `committed_before` concern.
    pub(crate) fn on_advance(&mut self, shards: &mut Shards, tag: Tag, committed_before: Version) {
        let Some(stream) = shards.stream(tag) else { return };
        wake(self.early_watches.take((tag, Version::ZERO)..=(tag, stream.committed())));
        if self.key_watches.len() > 0 {
            let after = faults::on_waking_after(self.env.runtime(), committed_before);
            for change in stream.history().changes_since(after) {
                wake(match &change.to {
                    Some(to) => self.key_watches.take(&change.key..to),
                    None => self.key_watches.take(&change.key..=&change.key),
                });
            }
        }
        if tag != Tag::SYSTEM {
            self.retry_subscribers(shards);
        }
    }

    /// Retries every request, after the epoch or the set of shards has changed.
    pub(crate) fn retry_all(&mut self, shards: &mut Shards) {
        wake(self.key_watches.take(..));
        wake(self.early_watches.take(..));
        self.retry_subscribers(shards);
    }

    /// Responds once a key may differ from its last comparison, or at the deadline.
    pub(crate) fn await_key(&mut self, shards: &Shards, wait: KeyWait, reply: Reply<()>) {
        let KeyWait { epoch, key, compared, from, deadline } = wait;
        let stream = match shards.orders().serves(epoch).and_then(|()| shards.serving(&key)) {
            Ok(stream) => stream,
            Err(refusal) => return refuse(reply, refusal),
        };
        let (limits, committed) = (&self.env.limits, stream.committed());
        // Commits may have been applied since the comparison. If the feed cannot rule out a change, assume one.
        let may_have_changed = || {
            let missed = || stream.changes(&[KeyRange::single(&key)], compared);
            compared < committed && !missed().is_ok_and(|it| it.changes.is_empty() && !it.more)
        };
        if committed < from {
            if self.early_watches.len() >= limits.waiting {
                return refuse(reply, Refusal::Waiting(limits.waiting));
            }
            self.early_watches.add((stream.tag(), from), deadline, reply);
        } else if compared < from || may_have_changed() {
            respond(reply, Ok(()));
        } else if self.key_watches.len() >= limits.watches {
            refuse(reply, Refusal::Watches(limits.watches));
        } else {
            self.key_watches.add(key, deadline, reply);
        }
    }

    /// Responds with the changes of some ranges, and waits for the first one if there is none.
    pub(crate) fn subscribe(
        &mut self,
        shards: &mut Shards,
        request: ChangesRequest,
        filter: Option<ChangeFilter>,
        reply: Reply<RowChanges>,
    ) {
        if self.subscribers.len() >= self.env.limits.watches {
            return refuse(reply, Refusal::Watches(self.env.limits.watches));
        }

        let deadline = deadline_after(request.wait_ms);
        self.attempt(
            shards,
            Subscriber { request, filter, reply, deadline, is_catching_up: false },
        );
    }

    fn retry_subscribers(&mut self, shards: &mut Shards) {
        for subscriber in std::mem::take(&mut self.subscribers) {
            if !subscriber.reply.is_closed() {
                self.attempt(shards, subscriber);
            }
        }
    }

    fn attempt(&mut self, shards: &mut Shards, mut it: Subscriber) {
        let now = Instant::now();
        if now >= it.deadline && !it.is_catching_up {
            (it.is_catching_up, it.deadline) = (true, now + CATCH_UP);
        }
        let stream = match stream_for(shards, &it.request) {
            Ok(stream) => stream,
            Err(refusal) => return refuse(it.reply, refusal),
        };
        let keeps_waiting = |answer: &RowChanges| {
            // A caller asks again at once after a response that reports more, however old its read version is.
            let has_caught_up =
                it.is_catching_up && answer.version >= it.request.read_version && !answer.more;
            answer.changes.is_empty() && now < it.deadline && !has_caught_up
        };

        let mut result = recent_changes(stream, &it);
        if let Ok(answer) = &mut result
            && answer.more
            && answer.changes.is_empty()
        {
            if self.held_since.len() >= HELD_VERSIONS
                && !self.held_since.contains_key(&answer.version)
            {
                self.held_since.pop_first();
            }
            let since = *self.held_since.entry(answer.version).or_insert(now);
            answer.more = now < since + SLICES_TIMEOUT;
        }

        match result {
            Ok(answer) if keeps_waiting(&answer) => {
                // Nothing up to this version concerns the subscriber, so the next attempt begins after it.
                it.request.after = answer.version;
                if answer.more && it.request.is_prompt {
                    it.is_catching_up = true;
                    it.deadline = it.deadline.min(now + SLICES_WAIT);
                }
                shards.want(stream.tag(), it.request.read_version);
                self.subscribers.push(it);
            }
            Err(Refusal::HistoryGone { .. }) => {
                self.read_archive(shards, stream, it.request, it.filter, it.reply)
            }
            result => self.send(it.reply, result),
        }
    }

    fn read_archive(
        &mut self,
        shards: &Shards,
        stream: &Stream,
        request: ChangesRequest,
        filter: Option<ChangeFilter>,
        reply: Reply<RowChanges>,
    ) {
        let waiting = self.archive_reads.len();
        if waiting >= self.env.limits.waiting / 2 {
            return refuse(reply, Refusal::Waiting(waiting));
        }
        let plan = match stream.archived_changes(request.after) {
            Ok(plan) => plan,
            Err(Refusal::HistoryGone { .. }) => {
                let remnant =
                    stream.remnant_changes(shards.remnants(), &request.ranges, request.after);
                return match remnant {
                    Some((plan, through)) => {
                        self.read_remnant(plan, through, request, filter, reply)
                    }
                    None => self.resume(shards, stream, request, filter, reply),
                };
            }
            Err(refusal) => return refuse(reply, refusal),
        };
        self.env.mark("storage.archived_changes");
        let through = stream.durable().version;
        let (env, skipping) =
            (Arc::clone(&self.env), stream.skipping_plan(&request.ranges, request.after));
        self.archive_reads.push(self.env.read_archive(move |store| {
            let skipped = skipping.map(|it| env.summarizer.skip(store, &it, request.after));
            let result = match skipped.filter(|version| *version > request.after) {
                Some(version) => Ok(Some(RowChanges { version, ..RowChanges::default() })),
                None => {
                    let read = |last| plan.changes(store, &request.ranges, last);
                    changes_before_damage(request.after, through, read).map(Some)
                }
            };
            Box::new(ArchivedChanges { request, filter, reply, source: Source::Archive, result })
        }));
    }

    fn read_remnant(
        &mut self,
        plan: ArchiveRead,
        through: Version,
        request: ChangesRequest,
        filter: Option<ChangeFilter>,
        reply: Reply<RowChanges>,
    ) {
        self.archive_reads.push(self.env.read_archive(move |store| {
            let read = |last| plan.changes(store, &request.ranges, last);
            let result = changes_before_damage(request.after, through, read).map(Some);
            let source = Source::Remnant(plan);
            Box::new(ArchivedChanges { request, filter, reply, source, result })
        }));
    }

    /// Begins to check whether a request that starts below the archive's floor has missed a change.
    fn resume(
        &mut self,
        shards: &Shards,
        stream: &Stream,
        request: ChangesRequest,
        filter: Option<ChangeFilter>,
        reply: Reply<RowChanges>,
    ) {
        let resumption = resumption_for(shards, &request, filter);
        let resumption =
            match faults::on_resumption(self.env.runtime(), stream, request.after, resumption) {
                Ok(resumption) => resumption,
                Err(refusal) => return refuse(reply, refusal),
            };
        self.env.mark("storage.resumes_below_floor");
        self.archive_reads.push(self.env.read_archive(move |store| {
            let result = if reply.is_closed() {
                Ok(None)
            } else {
                twice_if_corrupt(|| resumption.changes(store))
            };
            Box::new(ArchivedChanges {
                request,
                filter,
                reply,
                source: Source::Summary(resumption),
                result,
            })
        }));
    }

    pub(crate) async fn read(&mut self) -> Box<ArchivedChanges> {
        loop {
            tokio::select! {
                biased;
                () = self.value_reads.next() => {}
                read = self.archive_reads.next() => return read,
            }
        }
    }

    /// Responds with changes from the archive, or begins again if a flush has invalidated the read.
    pub(crate) fn finish(&mut self, shards: &mut Shards, read: ArchivedChanges) {
        let ArchivedChanges { request, filter, reply, source, result } = read;
        let stream = match stream_for(shards, &request) {
            _ if reply.is_closed() => return,
            Ok(stream) => stream,
            Err(refusal) => return refuse(reply, refusal),
        };
        let is_valid = match source {
            Source::Remnant(consulted) => {
                let now = stream.remnant_changes(shards.remnants(), &request.ranges, request.after);
                now.is_some_and(|(plan, _)| plan == consulted)
            }
            Source::Summary(consulted) => {
                resumption_for(shards, &request, filter).is_ok_and(|now| now == consulted)
            }
            // The read stopped at the version that was durable when it began, so later flushes added nothing to it.
            Source::Archive => stream.archived_changes(request.after).is_ok(),
        };

        match result {
            _ if !is_valid => self.subscribe(shards, request, filter, reply),
            // Nothing that was read concerns these ranges, so the request continues with the newer history.
            Ok(Some(it)) if it.changes.is_empty() && !it.more && it.version > request.after => {
                self.subscribe(
                    shards,
                    ChangesRequest { after: it.version, ..request },
                    filter,
                    reply,
                );
            }
            Ok(Some(mut it)) => {
                stream.history().mark_lost_rows(&mut it.changes);
                self.send(reply, Ok(RowChanges { more: true, ..it }));
            }
            Ok(None) => refuse(reply, stream.history().gone(request.after)),
            Err(error) => {
                let refusal = Refusal::from(error);
                refusal.mark_if_inconsistent(self.env.context.runtime());
                refuse(reply, refusal.confirmed());
            }
        }
    }

    fn send(&mut self, reply: Reply<RowChanges>, mut result: Result<RowChanges, Refusal>) {
        faults::on_changes(self.env.runtime(), &mut result);

        // Changes from memory may refer to replaced values, which are read only for those who watch their keys.
        let mut answer = match result {
            Ok(answer) => answer,
            Err(refusal) => return refuse(reply, refusal),
        };
        let previous = answer.changes.iter().filter_map(|change| change.previous.as_ref());
        let bytes: usize = previous.map(|row| row.omitted_bytes as usize).sum();
        if bytes == 0
            || (bytes <= CACHED_BYTES
                && resolve_previous(self.env.store.cache(), &mut answer.changes).is_ok())
        {
            return respond(reply, Ok(answer));
        }

        let waiting = self.value_reads.len();
        if waiting >= self.env.limits.waiting / 2 {
            return refuse(reply, Refusal::Waiting(waiting));
        }
        self.value_reads.push(self.env.read_archive(move |store| {
            if !reply.is_closed() {
                resolve_undamaged(store, &mut answer.changes);
                respond(reply, Ok(answer));
            }
        }));
    }
}

/// Replaces the references to previous values by their rows. Memory can keep a change for longer than the history keeps
/// its value, which is then marked as lost.
fn resolve_previous(store: &dyn Reader, changes: &mut [RowChange]) -> Result<(), StoreError> {
    let stubs: Vec<_> = changes.iter().filter_map(previous_reference).collect();
    let values = tables::stored_values(store, &stubs)?;

    let referring = changes.iter_mut().filter(|change| previous_reference(change).is_some());
    for (change, value) in referring.zip(values) {
        change.previous = value.map(row::decode).transpose()?;
        change.is_previous_lost = change.previous.is_none();
    }
    Ok(())
}

/// Like [`resolve_previous`], but also marks a damaged value as lost. A watcher that needs it asks the other replicas.
fn resolve_undamaged(store: &dyn Reader, changes: &mut [RowChange]) {
    if resolve_previous(store, changes).is_ok() {
        return;
    }
    for change in changes {
        if resolve_previous(store, std::slice::from_mut(change)).is_err() {
            change.previous = None;
            change.is_previous_lost = true;
        }
    }
}

fn previous_reference(change: &RowChange) -> Option<(&[u8], &Row)> {
    let stub = change.previous.as_ref().filter(|row| row.is_value_omitted())?;
    Some((change.key.as_bytes(), stub))
}

fn wake(watches: Vec<Reply<()>>) {
    watches.into_iter().for_each(|reply| respond(reply, Ok(())));
}

fn stream_for<'a>(shards: &'a Shards, request: &ChangesRequest) -> Result<&'a Stream, Refusal> {
    shards.orders().serves(request.epoch)?;
    shards.serving_all(&request.ranges)
}

fn resumption_for(
    shards: &Shards,
    request: &ChangesRequest,
    filter: Option<ChangeFilter>,
) -> Result<Resumption, Refusal> {
    stream_for(shards, request)?.resumption(&request.ranges, request.after, filter)
}

/// Returns a subscriber's changes from memory. A response that is due extends to the request's read version, if the stream has
/// applied that and the ranges have no change in between. The logs get no notice of a batch without changes, and the caller
/// would otherwise take this storage for one that lags.
fn recent_changes(stream: &Stream, subscriber: &Subscriber) -> Result<RowChanges, Refusal> {
    let ChangesRequest { ranges, after, read_version, .. } = &subscriber.request;
    let mut answer = stream.changes(ranges, *after)?;

    let is_applied = answer.version < *read_version && *read_version <= stream.version();
    let is_due = subscriber.is_catching_up || !answer.changes.is_empty();
    if is_due && is_applied && !answer.more {
        let rest = stream.newly_committed(answer.version, *read_version, *read_version);
        if !ranges.iter().any(|range| !range.is_empty() && rest.touches(range)) {
            answer.version = *read_version;
        }
    }
    Ok(answer)
}
