//! Deletes the [large values](crate::large_values) in the table of values that have been replaced, once nothing can read them.
//!
//! A value that was replaced at version V is needed while a history has a change up to V, and while a transaction may
//! read below V. The collector therefore notes how far the history has expired, waits until every such transaction is
//! too old, and then deletes the values up to there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use plinth_service::Exit;
use plinth_store::StoreError;
use plinth_types::{Tag, VERSIONS_PER_SECOND, Version};
use tokio::time::Instant;

use crate::background::InFlight;
use crate::env::{Env, disk_failed};
use crate::faults;
use crate::large_values::garbage::Garbage;
use crate::shards::Shards;
use crate::stream::Stream;
use crate::tables;

pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The collector waits this long beyond the lifetime of a transaction. Watchers get the replaced values meanwhile, even
/// if there is no history.
const MARGIN: Duration = Duration::from_secs(3);
/// The pause after a queue could not be read.
pub(crate) const DAMAGE_PAUSE: Duration = Duration::from_secs(60);
/// The values that one step deletes, about.
const STEP_VALUES: usize = 2_048;
/// The position of a queue without rows.
const EMPTY: Version = Version(u64::MAX);

pub(crate) struct Collector {
    env: Arc<Env>,
    /// The tags with replaced values, including former ones.
    queues: BTreeMap<Tag, Queue>,
    /// The time of the next check. `None` while there is no queue, so that an idle storage sleeps.
    due: Option<Instant>,
    step: InFlight<Collected>,
}

struct Queue {
    /// No row is below this version, apart from those that the step in flight reads.
    first: Version,
    /// A version up to which the history has expired, and the time from which the values up to there may be deleted.
    expired: Option<(Version, Instant)>,
}

/// A step that has finished.
pub(crate) struct Collected {
    tag: Tag,
    from: Version,
    /// The version of the queue's next row.
    result: Result<Option<Version>, StoreError>,
}

impl Collector {
    pub(crate) fn new(env: Arc<Env>, queues: &BTreeMap<Tag, Version>) -> Collector {
        let mut collector =
            Collector { env, queues: BTreeMap::new(), due: None, step: InFlight::new() };
        queues.iter().for_each(|(tag, first)| collector.add(*tag, *first));
        collector
    }

    fn add(&mut self, tag: Tag, first: Version) {
        let queue = self.queues.entry(tag).or_insert(Queue { first, expired: None });
        queue.first = queue.first.min(first);
        self.due.get_or_insert_with(|| Instant::now() + CHECK_INTERVAL);
    }

    /// Notes the rows that the flushes of some tags have added to their queues.
    pub(crate) fn on_flushed(&mut self, shards: &mut Shards, durable: &[Tag]) {
        for &tag in durable {
            if let Some(first) =
                shards.get_mut(tag).and_then(|it| it.stream.values_mut().take_replaced())
            {
                self.add(tag, first);
            }
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.due
    }

    pub(crate) fn on_timer(&mut self, shards: &mut Shards, now: Instant) {
        if self.due.take_if(|due| *due <= now).is_some() {
            self.start(shards, now);
        }
    }

    /// Begins a step in the queue with the oldest values that may be deleted.
    fn start(&mut self, shards: &mut Shards, now: Instant) {
        if self.step.len() > 0 {
            return;
        }
        self.queues.retain(|_, queue| queue.first != EMPTY);
        self.due = (!self.queues.is_empty()).then(|| now + CHECK_INTERVAL);

        let queues = self.queues.iter().map(|(&tag, queue)| (tag, queue.first));
        let step = match faults::early_collection(self.env.runtime(), queues) {
            Some((tag, first)) => Some((first, tag, EMPTY)),
            None => self.prepare_step(shards, now),
        };
        let Some((from, tag, through)) = step else { return };

        self.queues.entry(tag).and_modify(|queue| queue.first = EMPTY);
        self.env.mark("storage.collects_values");
        let read = self.env.read_disk(move |store| {
            Garbage::read(store, tag, (from, through), STEP_VALUES).map_err(tables::unreadable)
        });
        let store = Arc::clone(&self.env.store);
        self.step.push(async move { Collected { tag, from, result: store.collect(read).await } });
    }

    /// Returns the first version, the tag and the last version of the oldest values that may be deleted. Reads that need
    /// them are refused from now on.
    fn prepare_step(
        &mut self,
        shards: &mut Shards,
        now: Instant,
    ) -> Option<(Version, Tag, Version)> {
        let delay = reader_delay(shards);
        let ready = self.queues.iter_mut().filter_map(|(&tag, queue)| {
            let horizon = horizon(shards, tag);
            queue.expired.take_if(|(version, _)| *version < queue.first);
            (queue.first <= horizon).then_some(())?;
            let (version, time) = *queue.expired.get_or_insert((horizon, now + delay));
            // A new copy of the tag may have lowered the horizon meanwhile.
            (time <= now).then_some((queue.first, tag, version.min(horizon)))
        });
        let (from, tag, through) = ready.min()?;

        // On a quiet cluster, the window keeps its versions indefinitely.
        if let Some(shard) = shards.get_mut(tag) {
            shard.stream.refuse_reads_below(through);
        }
        Some((from, tag, through))
    }

    pub(crate) async fn collected(&mut self) -> Collected {
        self.step.next().await
    }

    pub(crate) fn finish(&mut self, shards: &mut Shards, step: Collected) -> Result<(), Exit> {
        let Collected { tag, from, result } = step;
        match result {
            Ok(next) => {
                self.add(tag, next.unwrap_or(EMPTY));
                self.start(shards, Instant::now());
            }
            Err(StoreError::Full { .. }) => self.add(tag, from),
            // The replica check deals with the damage.
            Err(error @ StoreError::Corrupt { .. }) => {
                tracing::warn!(%tag, %error, "cannot read the list of replaced values; retrying");
                self.add(tag, from);
                let expired = self.queues.get_mut(&tag).and_then(|queue| queue.expired.as_mut());
                expired.into_iter().for_each(|(_, time)| *time = Instant::now() + DAMAGE_PAUSE);
            }
            Err(error) => return Err(disk_failed(&error)),
        }
        Ok(())
    }
}

/// Returns the time for which transactions and watchers may read a value after its replacement.
pub(crate) fn reader_delay(shards: &Shards) -> Duration {
    let window_ms = shards.orders().window_versions() / (VERSIONS_PER_SECOND / 1_000);
    Duration::from_millis(window_ms).min(Duration::from_secs(3_600)) + MARGIN
}

/// Returns the version up to which no history refers to the values that a tag has replaced.
fn horizon(shards: &Shards, tag: Tag) -> Version {
    let readers = shards.streams().filter(|it| it.tag() == tag || it.archive().refers_to(tag));
    readers.map(Stream::unreferenced_through).min().unwrap_or(EMPTY)
}
