//! Flushing: decides when each shard's committed changes are written to the store, and writes them.
//!
//! | the shard has | it is flushed |
//! |---|---|
//! | changes of the system shard, a full window, a blocked puller, or reached its end as a parent | at once |
//! | other changes | after `flush_delay`, so that many commits share a sync |
//! | only a newer version, and is one of several | after 16 times `flush_delay` |
//!
//! A tag has at most one write in flight.

use std::sync::Arc;
use std::time::Duration;

use plinth_service::Exit;
use plinth_store::{Batch, Durability, Store as _, StoreError};
use plinth_types::Tag;
use tokio::time::{Instant, sleep};

use crate::faults;
use crate::format::history::archive::Retention;
use crate::shard::stream::{Flush, Stream, Urgency};
use crate::support::background::InFlight;
use crate::support::env::{Env, FULL_PAUSE};
use crate::support::shards::{Shard, Shards};
use crate::tasks::retention;
use crate::tasks::statistics::Statistics;

/// A shard without mutations records its version this many times less often, since each flush costs a sync and pops.
const IDLE_FLUSH_FACTOR: u32 = 16;
/// The size and duration of a flush with the fault `storage.slow_flush`.
const SLOW_BYTES: usize = 2 << 10;
const SLOW_FLUSH: Duration = Duration::from_millis(200);

pub(crate) struct Flusher {
    env: Arc<Env>,
    writes: InFlight<FlushWrite>,
}

/// A flush that has finished.
pub(crate) struct FlushWrite {
    /// Each tag, and whether the byte limit left committed changes for its next flush.
    tags: Vec<(Tag, bool)>,
    began: Instant,
    result: Result<(), StoreError>,
}

impl Flusher {
    pub(crate) fn new(env: Arc<Env>) -> Flusher {
        Flusher { env, writes: InFlight::new() }
    }

    /// Returns the time of the next flush. A shard that must wait is reconsidered when the obstacle's operation finishes.
    pub(crate) fn deadline(&self, shards: &Shards) -> Option<Instant> {
        shards.iter().filter_map(|it| it.flush_due.filter(|_| !it.is_held())).min()
    }

    /// Updates every shard's deadline, and begins the flushes that are due.
    pub(crate) fn start(
        &mut self,
        shards: &mut Shards,
        statistics: &mut Statistics,
        are_pages_awaited: bool,
    ) -> Result<(), Exit> {
        let (now, delay) = (Instant::now(), self.env.limits.flush_delay);
        // A newcomer's page may be waiting for a version to be durable, even one without mutations.
        let idle_delay = if are_pages_awaited { delay } else { delay * IDLE_FLUSH_FACTOR };
        let system_first = shards.awaits_system_transaction();
        let urgency = |Shard { stream, pull, .. }: &Shard| match stream.urgency() {
            _ if system_first && stream.tag() != Tag::SYSTEM => Urgency::None,
            // Nothing more is pulled before this flush, so there is nothing to wait for.
            Urgency::Soon | Urgency::Eventually if pull.is_blocked() => Urgency::Now,
            // The other shards may need the memory.
            Urgency::Soon if self.is_congested(shards, stream) => Urgency::Now,
            // On a slow disk, the flush of the system transaction would have to wait for this one.
            Urgency::Soon if system_first => Urgency::None,
            urgency => urgency,
        };
        let urgencies: Vec<_> = shards.iter().map(urgency).collect();

        let (mut alone, mut together) = (Vec::new(), Vec::new());
        for (shard, urgency) in shards.iter_mut().zip(urgencies) {
            let by = |latest: Instant| Some(shard.flush_due.map_or(latest, |due| due.min(latest)));
            shard.flush_due = match urgency {
                // A stale deadline would keep waking the driver for a flush that it skips.
                Urgency::None => None,
                Urgency::Now => shard.flush_due,
                Urgency::Soon => by(now + delay),
                Urgency::Eventually => by(now + idle_delay),
            };
            let is_due = urgency == Urgency::Now || shard.flush_due.is_some_and(|due| due <= now);
            if is_due && !shard.is_held() {
                if shard.stream.is_partial() { &mut together } else { &mut alone }
                    .push(shard.tag());
            }
        }
        for tag in alone {
            self.write(shards, statistics, &[tag])?;
        }
        if together.is_empty() {
            return Ok(());
        }
        // Shards that are due soon come along, so that all share one sync and one pop at each log.
        let comes_along = |it: &&Shard| {
            let is_soon = it.flush_due.is_some_and(|due| due <= now + delay);
            it.stream.is_partial() && is_soon && !it.is_held()
        };
        together.extend(shards.iter().filter(comes_along).map(Shard::tag));
        together.sort_unstable();
        together.dedup();
        self.write(shards, statistics, &together)
    }

    fn is_congested(&self, shards: &Shards, stream: &Stream) -> bool {
        // The first test spares most calls the sum over all shards.
        stream.is_congested(self.env.limits.window_bytes / shards.iter().len())
            && stream.is_congested(shards.window_limit(stream.tag()))
    }

    /// Flushes some tags in one atomic write.
    fn write(
        &mut self,
        shards: &mut Shards,
        statistics: &mut Statistics,
        tags: &[Tag],
    ) -> Result<(), Exit> {
        let is_slow = self.env.fault("storage.slow_flush");
        let limit = if is_slow { SLOW_BYTES } else { self.env.limits.flush_bytes };
        let (mut batch, mut flushed) = (Batch::new(), Vec::new());
        let index_interval = self.env.limits.index_interval;
        let spare_bytes = retention::spare_bytes(&self.env);
        let values = self.env.store.writer();
        for &tag in tags {
            let retention = retention::limits(&self.env, shards, tag, spare_bytes);
            let retention = Retention { index_interval, ..retention };
            let Some(shard) = shards.get_mut(tag) else { continue };
            shard.flush_due = None;
            let flush = shard.stream.flush(limit.div_ceil(tags.len()), values, &retention);
            if let Some(Flush { batch: own, is_partial, unread }) =
                flush.map_err(|error| Exit::failure(error.to_string()))?
            {
                shard.faults.on_flush(&mut shard.stream);
                let unread_bytes = statistics.large_bytes(&unread, values.always_inline_bytes());
                shard.stream.history_mut().charge(unread_bytes);
                batch.0.extend(own.0);
                flushed.push((tag, is_partial));
            }
        }
        if flushed.is_empty() {
            return Ok(());
        }
        let observed = statistics.observe(&batch);
        let durability = faults::on_durability(self.env.runtime(), Durability::Synced);
        let began = Instant::now();
        let late = faults::on_flush_batch(self.env.runtime(), &self.env.store, &mut batch);
        let write = self.env.store.write(batch, durability);
        self.writes.push(async move {
            if is_slow {
                sleep(SLOW_FLUSH).await;
            }
            let result = write.await;
            drop(observed);
            FlushWrite { tags: flushed, began, result: result.and(late.await) }
        });
        Ok(())
    }

    pub(crate) async fn written(&mut self) -> FlushWrite {
        self.writes.next().await
    }

    /// Returns the tags that have become durable; none if the disk is full.
    pub(crate) fn finish(&self, shards: &mut Shards, write: FlushWrite) -> Result<Vec<Tag>, Exit> {
        let mut durable = Vec::new();
        for (tag, is_partial) in write.tags {
            let window_limit = shards.window_limit(tag);
            let Some(shard) = shards.get_mut(tag) else { continue };
            debug_assert!(shard.stream.is_writing(), "a copy began during a flush");
            if let Err(error) = &write.result {
                self.env.write_failed(tag, error)?;
                shard.stream.unflushed();
                shard.flush_due = Some(Instant::now() + FULL_PAUSE);
                continue;
            }
            if is_partial {
                // The remaining changes have already waited for their delay.
                shard.flush_due = Some(Instant::now());
            }
            shard.flushed(window_limit);
            durable.push(tag);
        }
        if write.result.is_ok() {
            self.env.clear_disk_full();
            self.env.meters.time_flush(write.began.elapsed());
        }
        Ok(durable)
    }
}
