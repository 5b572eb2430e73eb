//! Measures shards for the distributor, and all data for status. Nothing is sampled until one of them asks.

use std::sync::Arc;

use futures::FutureExt as _;
use plinth_api::check::DataSize;
use plinth_api::common::DiskSpace;
use plinth_api::shards::{MeasureRequest, MeasuredShard, Measurement};
use plinth_store::{Batch, Direction, Rows, StoreError};
use plinth_system_config::MOST_SHARDS;
use plinth_types::{Key, KeyRange};
use tokio::time::{Instant, sleep};

use super::Driver;
use super::disk_reads::DiskRead;
use crate::refusal::Refusal;
use crate::sample::Sample;
use crate::stream::Stream;
use crate::tables::{self, SCAN, USER};

/// Bytes that the initial scan reads at a time, about.
const PAGE_BYTES: usize = 256 << 10;
/// The initial scan pauses this many times as long as it has read.
const PAUSE_FACTOR: u32 = 3;

/// Some rows, and the key at which the scan continues.
pub(super) type SamplePage = Result<(Rows, Option<Key>), StoreError>;

impl Driver {
    pub(super) fn measure(&mut self, request: MeasureRequest) -> Result<Measurement, Refusal> {
        self.fence.serves(request.epoch)?;
        self.ensure_sample();
        let measure = |stream: &Stream| {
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
            })
        };
        let disk = self.context.runtime().disk_space(&self.directory);
        Ok(Measurement {
            shards: self.streams.values().filter_map(measure).collect(),
            disk: disk.map(|it| DiskSpace { free_bytes: it.free, total_bytes: it.total }),
        })
    }

    /// Returns the size of the ranges once the sample covers them. Starts a sample only if `may_scan` is set.
    pub(super) fn sampled_size(&mut self, ranges: &[KeyRange], may_scan: bool) -> Option<DataSize> {
        if may_scan {
            self.ensure_sample();
        }
        let sample = self.sample.as_ref().filter(|sample| !sample.is_too_coarse())?;
        let mut total = DataSize::default();
        for range in ranges {
            total += sample.covers(range).then(|| sample.size(range))?;
        }
        Some(total)
    }

    fn ensure_sample(&mut self) {
        if self.store.is_converted() && self.sample.as_ref().is_none_or(Sample::is_too_coarse) {
            self.sample = Some(Sample::new());
            self.scan_for_sample(Key::default());
        }
    }

    /// Keeps the sample current. Must see every write of users' keys.
    pub(super) fn sample_write(&mut self, batch: &Batch) {
        if let Some(sample) = &mut self.sample {
            sample.apply(batch);
        }
    }

    fn scan_for_sample(&mut self, from: Key) {
        let (runtime, store) = (self.context.runtime().clone(), Arc::clone(&self.store));
        let filter = self.sample.as_ref().map(Sample::filter);
        let read = move || {
            let (mut rows, mut bytes) = (Rows::new(), 0);
            let mut rest = Some(KeyRange { from, ..KeyRange::user_keys() });
            while let Some(range) = rest.take_if(|_| bytes < PAGE_BYTES) {
                let chunk = tables::scan(&*store, USER, &range, Direction::Forward, SCAN)?;
                rest = tables::split(&range, &chunk, Direction::Forward).1;
                bytes += tables::stored_bytes(&chunk.rows);
                // Filtering here spares the driver all but a few rows.
                rows.extend(
                    chunk
                        .rows
                        .into_iter()
                        .filter(|(key, row)| filter.is_some_and(|it| it(key, row))),
                );
            }
            Ok((rows, rest.map(|rest| rest.from)))
        };
        let pause = self.sample_pause;
        let reading = async move {
            sleep(pause).await;
            let started = Instant::now();
            let page = runtime.unblock(read).await;
            DiskRead::Sample(page, started.elapsed() * PAUSE_FACTOR)
        };
        self.disk_reads.push(reading.boxed());
    }

    /// Adds a page to the sample. A write that overtook the page can leave a few stale entries, which an estimate tolerates.
    pub(super) fn sampled(&mut self, page: SamplePage) {
        let Some(sample) = &mut self.sample else { return };
        match page {
            Ok((rows, next)) => {
                rows.iter().for_each(|(key, row)| sample.set(key, Some(row)));
                sample.unscanned.clone_from(&next);
                next.into_iter().for_each(|next| self.scan_for_sample(next));
            }
            // Other members report the remaining shards, and the replica check deals with the damage.
            Err(error) => tracing::warn!(%error, "cannot measure the shards"),
        }
    }
}
