//! Statistics: the sizes and loads of shards, and the replica check's checkpoint.
//!
//! Every size estimate comes from one [`Sample`]. The first request for an estimate starts a scan that fills it; from
//! then on each write keeps it current. A storage that is never asked samples nothing.

mod folders;
mod sample;

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::check::{Checkpoint, DataSize};
use plinth_api::shards::{MeasureRequest, MeasuredShard, Measurement};
use plinth_api::space::{FolderEstimateRequest, RangeUsage};
use plinth_store::{Batch, Direction, Rows, StoreError};
use plinth_system_config::MOST_SHARDS;
use plinth_types::{Key, KeyRange};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::sample::Sample;
use crate::format::tables::{self, HEADERS, SCAN};
use crate::refusal::Refusal;
use crate::shard::stream::Stream;
use crate::support::background::InFlight;
use crate::support::env::Env;
use crate::support::shards::Shards;

/// Bytes that the scan reads at a time, about.
const PAGE_BYTES: usize = 256 << 10;
/// The scan pauses this many times as long as it has read.
const PAUSE_FACTOR: u32 = 3;

pub(crate) struct Statistics {
    env: Arc<Env>,
    sample: Option<Sample>,
    scan: InFlight<SamplePage>,
    /// Has a receiver for each write in flight that began since the sample did.
    writes: watch::Sender<()>,
    /// The state of the replica check, held for the next director.
    checkpoint: Checkpoint,
}

/// A write that the statistics have observed. Keep it until the write has ended.
#[must_use]
pub(crate) struct ObservedWrite {
    _in_flight: watch::Receiver<()>,
}

/// A page of the scan that has been read.
pub(crate) struct SamplePage {
    /// The sampled rows, and the key at which the scan continues.
    result: Result<(Rows, Option<Key>), StoreError>,
    duration: Duration,
}

impl Statistics {
    pub(crate) fn new(env: Arc<Env>) -> Statistics {
        Statistics {
            env,
            sample: None,
            scan: InFlight::new(),
            writes: watch::Sender::default(),
            checkpoint: Checkpoint::default(),
        }
    }

    /// Keeps the sample current. Must be called for every write of users' keys.
    pub(crate) fn observe(&mut self, batch: &Batch) -> ObservedWrite {
        if let Some(sample) = &mut self.sample {
            sample.apply(batch);
        }
        ObservedWrite { _in_flight: self.writes.subscribe() }
    }

    /// Keeps the newer of the offered checkpoint and the saved one, and returns it.
    pub(crate) fn exchange_checkpoint(&mut self, offered: Checkpoint) -> Checkpoint {
        if (offered.epoch, offered.sequence) > (self.checkpoint.epoch, self.checkpoint.sequence) {
            self.checkpoint = offered;
        }
        self.checkpoint.clone()
    }

    /// Returns the size of some ranges, or `None` until the scan has passed them.
    pub(crate) fn estimate(&mut self, ranges: &[KeyRange]) -> Option<DataSize> {
        self.ensure_sample();
        let (sample, mut total) = (self.sample.as_ref()?, DataSize::default());
        for range in ranges {
            total += sample.covers(range).then(|| sample.size(range))?;
        }
        Some(total)
    }

    /// Estimates a range and its largest folders.
    pub(crate) fn estimate_folders(
        &mut self,
        shards: &Shards,
        FolderEstimateRequest { epoch, range, query }: &FolderEstimateRequest,
    ) -> Result<RangeUsage, Refusal> {
        shards.orders().serves(*epoch)?;
        let readable = shards.streams().filter(|stream| stream.is_readable());
        if !readable.flat_map(Stream::served_ranges).any(|served| served.covers(range)) {
            return Err(Refusal::WrongShard(range.from.clone()));
        }

        self.ensure_sample();
        let sample = self.sample.as_ref().filter(|sample| sample.covers(range));
        let sample = sample.ok_or(Refusal::Starting("the storage is still sampling its data"))?;
        Ok(folders::estimate(sample, range, query))
    }

    /// Estimates the bytes of the rows in some ranges that are longer than `inline_bytes`, as far as the scan has come.
    pub(crate) fn large_bytes(&self, ranges: &[KeyRange], inline_bytes: usize) -> u64 {
        let Some(sample) = &self.sample else { return 0 };
        ranges.iter().map(|range| sample.bytes_above(range, inline_bytes as u64)).sum()
    }

    /// Returns the size and load of each shard that the scan has passed.
    pub(crate) fn measure(
        &mut self,
        shards: &mut Shards,
        request: &MeasureRequest,
    ) -> Result<Measurement, Refusal> {
        shards.orders().serves(request.epoch)?;
        self.ensure_sample();
        let measure = |stream: &mut Stream| {
            let is_sampled = request.sampled.contains(&stream.tag());
            let seed = is_sampled.then(|| self.env.context.runtime().random_u64());
            let accessed = stream.load.take_sample(seed);

            let range = stream.served_ranges().first()?.intersection(&KeyRange::user_keys())?;
            let is_complete = |it: &&Sample| stream.is_readable() && it.covers(&range);
            let sample = self.sample.as_ref().filter(is_complete)?;
            let size = sample.size(&range);
            let pieces = request.piece_bytes.and_then(|it| (size.bytes + it / 2).checked_div(it));
            let pieces = pieces.filter(|it| *it > 1).map(|it| it.min(MOST_SHARDS as u64));
            Some(MeasuredShard {
                tag: stream.tag(),
                keys: size.keys,
                bytes: size.bytes,
                cuts: pieces.map(|it| sample.cuts(&range, size.bytes, it)).unwrap_or_default(),
                reads: stream.load.reads,
                writes: stream.load.writes,
                accessed,
            })
        };
        let shards = shards.streams_mut().filter_map(measure).collect();
        let stored_bytes = self.env.store.rows().counters().stored_bytes;
        let stored_bytes = (stored_bytes > 0).then_some(stored_bytes);
        Ok(Measurement { shards, disk: self.env.disk_space(), stored_bytes })
    }

    fn ensure_sample(&mut self) {
        if self.sample.as_ref().is_none_or(Sample::is_too_coarse) {
            self.sample = Some(Sample::new());
            // The new sample has not observed the writes in flight, so its scan must find them on the disk.
            let earlier = mem::take(&mut self.writes);
            self.read_page(Key::default(), async move { earlier.closed().await });
        }
    }

    /// Reads the scan's next page once `ready` has ended.
    fn read_page(&mut self, from: Key, ready: impl Future<Output = ()> + Send + 'static) {
        debug_assert_eq!(self.scan.len(), 0, "a sample is replaced only after its scan");
        let Some(is_sampled) = self.sample.as_ref().map(Sample::filter) else { return };
        let read = self.env.read_disk(move |store| {
            let (mut rows, mut bytes) = (Rows::new(), 0);
            let mut rest = Some(KeyRange { from, ..KeyRange::user_keys() });
            while let Some(range) = rest.take_if(|_| bytes < PAGE_BYTES) {
                let chunk = tables::scan(store, HEADERS, &range, Direction::Forward, SCAN)?;
                rest = tables::split(&range, &chunk, Direction::Forward).1;
                bytes += tables::stored_bytes(&chunk.rows);
                // Filtering here spares the driver all but a few rows.
                rows.extend(chunk.rows.into_iter().filter(|(key, row)| is_sampled(key, row)));
            }
            Ok((rows, rest.map(|rest| rest.from)))
        });
        self.scan.push(async move {
            ready.await;
            let started = Instant::now();
            SamplePage { result: read.await, duration: started.elapsed() }
        });
    }

    pub(crate) async fn scanned(&mut self) -> SamplePage {
        self.scan.next().await
    }

    /// Adds a page to the sample. A write that overtook the page can leave a few stale entries, which an estimate tolerates.
    pub(crate) fn finish(&mut self, page: SamplePage) {
        let Some(sample) = &mut self.sample else { return };
        match page.result {
            Ok((rows, next)) => {
                rows.iter().for_each(|(key, row)| sample.set(key, Some(row)));
                sample.unscanned.clone_from(&next);
                if let Some(next) = next {
                    self.read_page(next, sleep(page.duration * PAUSE_FACTOR));
                }
            }
            // Other members report the remaining shards, and the replica check deals with the damage.
            Err(error) => tracing::warn!(%error, "cannot measure the shards"),
        }
    }
}
