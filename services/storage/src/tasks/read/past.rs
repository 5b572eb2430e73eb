//! Reads at older versions, from the archive. They run on other threads beside flushes, and are validated afterwards.

use std::sync::Arc;

use bytes::Bytes;
use plinth_api::storage::{RangeContent, RangeRead, RangeRows, RangeRowsRequest};
use plinth_service::Reply;
use plinth_store::data_files::Extent;
use plinth_store::{Direction, Reader, ScanLimit, Scanned, Store, StoreError, Table};
use plinth_types::{KeyRange, KeyRow, Version};

use super::damage;
use crate::format::history::reader::ArchiveRead;
use crate::format::page::RangePage;
use crate::format::tables::META;
use crate::refusal::Refusal;
use crate::shard::counts::Run;
use crate::shard::query::Found;
use crate::support::background::InFlight;
use crate::support::command::{refuse, respond};
use crate::support::delivery::Delivery;
use crate::support::env::Env;
use crate::support::shards::Shards;

pub(crate) struct PastReader {
    env: Arc<Env>,
    reads: InFlight<Box<ArchivedRows>>,
}

/// A read of the archive that has finished.
pub(crate) struct ArchivedRows {
    request: RangeRowsRequest,
    reply: Reply<Delivery>,
    /// The segments that the read consulted.
    plan: ArchiveRead,
    result: Result<RangeRows, StoreError>,
}

impl PastReader {
    pub(crate) fn new(env: Arc<Env>) -> PastReader {
        PastReader { env, reads: InFlight::new() }
    }

    /// Returns true if the history has a request's version, and the window does too. The window is far cheaper to read.
    pub(crate) fn is_in_window(shards: &Shards, request: &RangeRowsRequest) -> bool {
        let stream = shards.serving(&request.read.range.from);
        stream.is_ok_and(|it| it.readable(request.version).is_ok() && !it.history().is_short())
            && plan(shards, request).is_ok()
    }

    pub(crate) fn start(
        &mut self,
        shards: &Shards,
        request: RangeRowsRequest,
        reply: Reply<Delivery>,
    ) {
        if self.reads.len() >= self.env.limits.waiting / 2 {
            return refuse(reply, Refusal::Waiting(self.reads.len()));
        }
        let plan = match plan(shards, &request) {
            Ok(plan) => plan,
            Err(refusal) => return refuse(reply, refusal),
        };
        let is_unchecked = self.env.fault("storage.old_row_unchecked");
        self.env.mark("storage.past_read");

        // A count scans only up to the next keys whose number is known.
        let RangeRead { range, reverse, .. } = &request.read;
        let counted = shards.serving(&range.from).ok();
        let counted = counted.filter(|_| request.content == RangeContent::Count && !reverse);
        let known = counted.and_then(|stream| stream.key_counter().known_run(range, plan.version));

        self.reads.push(self.env.read_archive(move |store| {
            let read = ArchiveRead { is_unchecked, ..plan.clone() };
            let result = damage::twice_if_corrupt(|| {
                read_range(&read, &CacheFirst(store), &request, known.clone())
            });
            Box::new(ArchivedRows { request, reply, plan, result })
        }));
    }

    pub(crate) async fn read(&mut self) -> Box<ArchivedRows> {
        self.reads.next().await
    }

    /// Responds unless a flush has invalidated the read meanwhile.
    pub(crate) fn finish(&mut self, shards: &Shards, read: ArchivedRows) {
        let ArchivedRows { request, reply, plan: consulted, result } = read;
        match plan(shards, &request) {
            // A row that was just replaced may be in a segment that the read did not know.
            Ok(now) if now != consulted && !reply.is_closed() => self.start(shards, request, reply),
            now => {
                let result = now.and_then(|_| self.admit(request.version, result?));
                let runtime = self.env.context.runtime();
                let result = result.inspect_err(|it| it.mark_if_inconsistent(runtime));
                if let Some(error) = result.as_ref().err().and_then(Refusal::damage) {
                    return damage::refuse_read(
                        &self.env,
                        shards,
                        request.into(),
                        error.clone(),
                        true,
                        reply,
                    );
                }
                respond(reply, result);
            }
        }
    }

    /// Reserves memory for the response.
    fn admit(&self, version: Version, part: RangeRows) -> Result<Delivery, Refusal> {
        let bytes = part.rows.iter().map(KeyRow::size).sum();
        let memory = self.env.fetcher.try_reserve(bytes).ok_or(Refusal::NoMemory)?;
        let found = Found { version, rows: Vec::new(), ranges: vec![part], bytes, memory };
        Ok(Delivery::new(found, self.env.context.scope()))
    }
}

fn read_range(
    archive: &ArchiveRead,
    store: &dyn Reader,
    request: &RangeRowsRequest,
    known: Option<Run>,
) -> Result<RangeRows, StoreError> {
    let page =
        |read: &RangeRead| RangePage::new(read, request.content, request.limit_bytes as usize);
    let Some(run) = known else { return archive.range(store, page(&request.read)) };

    let KeyRange { from, to } = request.read.range.clone();
    let before = RangeRead { range: KeyRange::new(from, run.from), ..request.read };
    let RangeRows { rows, count, rest } = archive.range(store, page(&before))?;
    let (count, from) = rest.map_or((count + run.keys, run.to), |rest| (count, rest.from));
    Ok(RangeRows { rows, count, rest: Some(KeyRange { from, to }).filter(|it| !it.is_empty()) })
}

/// Scans current rows in the store's cache if it has them.
struct CacheFirst<'a>(&'a dyn Store);

impl Reader for CacheFirst<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(table, key)
    }

    fn read_extents(&self, extents: &[Extent]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.0.read_extents(extents)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        let scan = |reader: &dyn Reader| reader.scan_part(table, from, to, direction, limit);
        match (table != META).then(|| scan(self.0.cache())) {
            None | Some(Err(StoreError::NotCached)) => scan(self.0),
            Some(scanned) => scanned,
        }
    }
}

fn plan(shards: &Shards, request: &RangeRowsRequest) -> Result<ArchiveRead, Refusal> {
    shards.orders().serves(request.epoch)?;
    let range = &request.read.range;
    let stream = shards.serving(&range.from)?;
    if !stream.ranges().iter().any(|held| held.covers(range)) {
        return Err(Refusal::WrongShard(range.from.clone()));
    }
    stream.past_range(shards.remnants(), range, request.version)
}
