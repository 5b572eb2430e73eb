//! Runs reads against the windows and the store's cache.
//!
//! A read is attempted at once, and can be set aside for two reasons. If its version has not been applied, it waits for
//! that version. If it needs a row that is not cached, or memory for its response, it is suspended until it has them.
//! Either way it is then attempted again from the beginning, so each response comes from a single attempt.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::storage::{RowWatchAnswer, RowWatchRequest};
use plinth_service::Reply;
use plinth_store::Table;
use plinth_types::{Key, Version};
use tokio::time::Instant;

use super::damage;
use crate::faults;
use crate::refusal::Refusal;
use crate::shard::prefetch::{Prefetched, View};
use crate::shard::query::{self, Query};
use crate::shard::stream::Stream;
use crate::shard::window::Lookup;
use crate::support::background::InFlight;
use crate::support::command::{refuse, respond};
use crate::support::delivery::Delivery;
use crate::support::env::Env;
use crate::support::shards::{Shard, Shards};
use crate::support::waiters::Waiters;

/// How long a read of a batch waits for its version. After that its client retries it alone.
const BATCH_WAIT: Duration = Duration::from_millis(20);

pub(crate) struct Reader {
    env: Arc<Env>,
    waiters: Waiters<Version, Read>,
    suspended: InFlight<Box<SuspendedRead>>,
}

struct Read {
    query: Query,
    reply: Reply<Delivery>,
    /// The end of the wait for the version.
    deadline: Instant,
}

enum Request {
    Read(Read),
    Compare(RowWatchRequest, Reply<RowWatchAnswer>),
}

/// A request whose rows have been fetched.
pub(crate) struct SuspendedRead(Request, Prefetched);

impl Reader {
    pub(crate) fn new(env: Arc<Env>) -> Reader {
        Reader { env, waiters: Waiters::new(), suspended: InFlight::new() }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.len() > 0
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.waiters.deadline()
    }

    pub(crate) fn read(&mut self, shards: &mut Shards, query: Query, reply: Reply<Delivery>) {
        let (now, wait) = (Instant::now(), self.env.limits.read_wait);
        let deadline = now + if query.is_patient { wait } else { wait.min(BATCH_WAIT) };
        record_demand(shards, &query, now);
        self.start(shards, Read { query, reply, deadline });
    }

    /// Attempts each expired read once more, so that its refusal reports how far the storage is.
    pub(crate) fn on_timer(&mut self, shards: &mut Shards, now: Instant) {
        self.waiters.take_expired(now).into_iter().for_each(|read| self.start(shards, read));
    }

    /// Retries the reads at versions that some tag has now applied. Those of other tags wait again.
    pub(crate) fn on_advance(&mut self, shards: &mut Shards, applied: Version) {
        self.waiters.take(..=applied).into_iter().for_each(|read| self.start(shards, read));
    }

    /// Retries every waiting read, after the epoch or the set of shards has changed.
    pub(crate) fn retry_all(&mut self, shards: &mut Shards) {
        for read in self.waiters.take(..) {
            // The read may belong to a new shard now, which must not go idle before it has reached the version.
            record_demand(shards, &read.query, Instant::now());
            self.start(shards, read);
        }
    }

    fn start(&mut self, shards: &mut Shards, mut read: Read) {
        faults::on_query(self.env.runtime(), shards.streams(), &mut read.query);
        self.attempt(shards, read, Prefetched::default());
    }

    fn attempt(&mut self, shards: &mut Shards, read: Read, prefetched: Prefetched) {
        let (env, query) = (&self.env, &read.query);
        let view = prefetched.over(&env.fetcher);
        let view = if query.bypasses_cache { view.without_cache() } else { view };
        let result = shards.orders().serves(query.epoch);
        let result = result.and_then(|()| query::run(shards.streams(), &view, query, env.limits));
        let streams = shards.iter().map(|shard| (&shard.stream, shard.faults));
        let result = faults::on_read(result, streams, |copies| {
            query::run(copies.iter(), &view, query, env.limits)
        });
        let mut misses = view.into_misses();
        if let Some(mut miss) = misses.next() {
            if read.reply.is_closed() {
                return;
            }
            query.widen(&mut miss.1, &prefetched);
            let mut likely = Vec::with_capacity(query.keys.len());
            for key in &query.keys {
                if let Ok(stream) = shards.serving(key) {
                    stream.lookups_to_read(
                        key,
                        query.version,
                        query.value_limit() > 0,
                        &mut likely,
                    );
                }
            }
            likely.extend(misses);
            return self.suspend(shards, Request::Read(read), prefetched, miss, likely);
        }
        let mut result = match result {
            // A new shard is about to begin, so the read waits as for a version that has not arrived.
            Err(Refusal::WrongShard(key)) if is_in_waiting_child(shards, &key) => {
                Err(Refusal::Future { asked: query.version, at: Version::ZERO })
            }
            result => faults::on_response(env.runtime(), query, result),
        };
        if matches!(result, Err(Refusal::Future { .. })) && Instant::now() < read.deadline {
            if self.waiters.len() < env.limits.waiting {
                return self.waiters.add(query.version, read.deadline, read);
            }
            result = Err(Refusal::Waiting(self.waiters.len()));
        }
        env.meters.count_read(result.is_ok());
        let result = result.inspect_err(|it| it.mark_if_inconsistent(env.context.runtime()));
        if let Some(error) = result.as_ref().err().and_then(Refusal::damage) {
            return damage::refuse_read(env, shards, read.query, error.clone(), false, read.reply);
        }
        respond(read.reply, result.map(|found| Delivery::new(found, env.context.scope())));
    }

    /// Compares a key's committed value with the one that a watcher has seen.
    pub(crate) fn compare(
        &mut self,
        shards: &mut Shards,
        request: RowWatchRequest,
        reply: Reply<RowWatchAnswer>,
    ) {
        self.attempt_compare(shards, request, reply, Prefetched::default());
    }

    fn attempt_compare(
        &mut self,
        shards: &mut Shards,
        request: RowWatchRequest,
        reply: Reply<RowWatchAnswer>,
        prefetched: Prefetched,
    ) {
        let view = prefetched.over(&self.env.fetcher);
        let result = compare(&self.env, shards, &request, &view);
        match view.into_miss() {
            None => respond(reply, result),
            Some(miss) => {
                self.suspend(
                    shards,
                    Request::Compare(request, reply),
                    prefetched,
                    miss,
                    Vec::new(),
                );
            }
        }
    }

    fn suspend(
        &mut self,
        shards: &mut Shards,
        request: Request,
        prefetched: Prefetched,
        miss: (Table, Lookup),
        likely: Vec<(Table, Lookup)>,
    ) {
        let waiting = self.suspended.len();
        if waiting >= self.env.limits.waiting {
            return match request {
                Request::Read(read) => refuse(read.reply, Refusal::Waiting(waiting)),
                Request::Compare(_, reply) => refuse(reply, Refusal::Waiting(waiting)),
            };
        }
        let fetch = self.env.fetcher.fetch_missed(prefetched, shards.streams_mut(), miss, likely);
        self.suspended.push(async { Box::new(SuspendedRead(request, fetch.await)) });
    }

    pub(crate) async fn fetched(&mut self) -> Box<SuspendedRead> {
        self.suspended.next().await
    }

    pub(crate) fn resume(&mut self, shards: &mut Shards, read: SuspendedRead) {
        let SuspendedRead(request, mut prefetched) = read;
        prefetched.revalidate(|tag| shards.stream(tag));
        match request {
            Request::Read(read) => self.attempt(shards, read, prefetched),
            Request::Compare(request, reply) => {
                self.attempt_compare(shards, request, reply, prefetched)
            }
        }
    }
}

/// Counts a read as its shard's load, and keeps that shard pulling. Clients put the keys of only one shard in a request.
fn record_demand(shards: &mut Shards, query: &Query, now: Instant) {
    let first = query.keys.first().or(query.ranges.first().map(|read| &read.range.from));
    let Some(tag) = first.and_then(|key| shards.serving(key).ok()).map(Stream::tag) else { return };
    if let Some(Shard { stream, pull, .. }) = shards.get_mut(tag) {
        let starts = query.ranges.iter().map(|read| &read.range.from);
        query.keys.iter().chain(starts).for_each(|key| stream.load.record_read(key));
        pull.record_read(now);
    }
    shards.want(tag, query.version);
}

fn is_in_waiting_child(shards: &Shards, key: &Key) -> bool {
    shards.waiting_children().iter().flat_map(|it| &it.ranges).any(|it| it.contains(key.as_bytes()))
}

fn compare(
    env: &Env,
    shards: &Shards,
    request: &RowWatchRequest,
    view: &View<'_>,
) -> Result<RowWatchAnswer, Refusal> {
    shards.orders().serves(request.epoch)?;
    let stream = shards.serving(&request.key)?;
    let version = faults::on_watched_version(env.runtime(), stream, stream.committed());
    if version < request.from {
        // The value here may be older than the one that the watcher has seen.
        return Ok(RowWatchAnswer { changed: false, row: None, version });
    }
    stream.readable(version)?;
    Ok(request.answer(stream.get(&request.key, version, view)?, version))
}
