//! Reads of the history on disk, on other threads, and its expiry.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::common::DiskSpace;
use plinth_api::storage::{ChangesRequest, HistoryLimits, RangeRows, RangeRowsRequest, RowChanges};
use plinth_service::{Failure, Reply};
use plinth_store::StoreError;
use plinth_types::{KeyRange, Tag};
use tokio::time::Instant;

use super::Driver;
use super::disk_reads::DiskRead;
use crate::compat::row_store::RowStore;
use crate::history::archive::Retention;
use crate::history::reader::ArchiveRead;
use crate::page::RangePage;
use crate::reads::{self, Found};
use crate::refusal::Refusal;
use crate::stream::Stream;

/// Threads that read the archive at a time. Few, so that old reads leave the disk to current ones.
pub(super) const READERS: usize = 4;
/// How often to look for expired history.
const RETENTION_CHECK: Duration = Duration::from_secs(1);

/// A read of the archive that has finished, with the segments that it was given.
pub(super) enum Archived {
    Rows(RangeRowsRequest, Reply<Found>, ArchiveRead, Result<RangeRows, StoreError>),
    Changes(ChangesRequest, Reply<RowChanges>, Result<RowChanges, StoreError>),
}

impl Driver {
    /// Returns the bytes of history that all tags may keep now. History never takes more space than is still free above the
    /// disk's reserve, so it is gone before commits are refused for lack of space.
    pub(super) fn history_bytes(&self) -> u64 {
        if self.context.runtime().fault("storage.keeps_no_history") {
            return 0;
        }
        let spare = self.context.runtime().disk_space(&self.directory).map_or(u64::MAX, |disk| {
            let disk = DiskSpace { free_bytes: disk.free, total_bytes: disk.total };
            disk.free_bytes.saturating_sub(disk.reserve())
        });
        self.history.bytes.min(spare)
    }

    /// Returns the limits of one tag's archive.
    pub(super) fn retention(&self, tag: Tag, history_bytes: u64) -> Retention {
        let bytes = self.share(tag, history_bytes, |stream| stream.archive().bytes());
        Retention::new(HistoryLimits { bytes, ..self.history }, self.context.runtime().unix_ms())
    }

    /// Schedules a check for expired history, if there is any history.
    pub(super) fn schedule_retention(&mut self) {
        let has_history = |it: &Stream| it.generation().is_some() && it.archive().bytes() > 0;
        if self.retention_due.is_none()
            && (!self.ancestors.is_empty() || self.streams.values().any(has_history))
        {
            self.retention_due = Some(Instant::now() + RETENTION_CHECK);
        }
    }

    pub(super) fn check_retention(&mut self, now: Instant) {
        if self.retention_due.take_if(|due| *due <= now).is_some() {
            let bytes = self.history_bytes();
            let limits: Vec<_> =
                self.streams.keys().map(|tag| self.retention(*tag, bytes)).collect();
            self.streams
                .values_mut()
                .zip(limits)
                .for_each(|(it, limit)| it.check_retention(&limit));
            self.expire_ancestors();
        }
    }

    pub(super) fn stream_of(&self, ranges: &[KeyRange]) -> Result<&Stream, Refusal> {
        let first = ranges.first().map(|range| range.from.clone()).unwrap_or_default();
        // Earlier releases ask the only shard for ranges that reach into the configuration.
        let holds_all = |stream: &&Stream| {
            let is_held = |range| stream.ranges().iter().any(|held| held.covers(range));
            !stream.is_partial() || ranges.iter().all(is_held)
        };
        reads::holder(&self.streams, &first).filter(holds_all).ok_or(Refusal::WrongShard(first))
    }

    fn plan_past(&self, request: &RangeRowsRequest) -> Result<ArchiveRead, Refusal> {
        self.fence.serves(request.epoch)?;
        let range = &request.read.range;
        let stream = self.stream_of(std::slice::from_ref(range))?;
        if !stream.ranges().iter().any(|held| held.covers(range)) {
            return Err(Refusal::WrongShard(range.from.clone()));
        }
        stream.archived_range(range, request.version)
    }

    fn plan_changes(&self, request: &ChangesRequest) -> Result<ArchiveRead, Refusal> {
        self.fence.serves(request.epoch)?;
        self.stream_of(&request.ranges)?.archived_changes(request.after)
    }

    fn admit(&self, plan: Result<ArchiveRead, Refusal>) -> Result<ArchiveRead, Failure> {
        // Leave room for the current reads that miss the cache.
        let waiting = self.disk_reads.len();
        Ok(if waiting < self.limits.waiting / 2 { plan } else { Err(Refusal::Waiting(waiting)) }?)
    }

    pub(super) fn read_past(&mut self, request: RangeRowsRequest, reply: Reply<Found>) {
        let plan = match self.admit(self.plan_past(&request)) {
            Ok(plan) => plan,
            Err(failure) => return drop(reply.send(Err(failure))),
        };
        let is_unchecked = self.context.runtime().fault("storage.old_row_unchecked");
        self.context.runtime().mark("storage.past_read");
        self.read_archive(move |store| {
            let page = RangePage::new(&request.read, request.content, request.limit_bytes as usize);
            let result = ArchiveRead { is_unchecked, ..plan.clone() }.range(store, page);
            Archived::Rows(request, reply, plan, result)
        });
    }

    pub(super) fn read_archived_changes(
        &mut self,
        request: ChangesRequest,
        reply: Reply<RowChanges>,
    ) {
        let plan = match self.admit(self.plan_changes(&request)) {
            Ok(plan) => plan,
            Err(failure) => return drop(reply.send(Err(failure))),
        };
        let through = self.streams.get(&plan.tag).map_or(request.after, |it| it.durable().version);
        self.context.runtime().mark("storage.archived_changes");
        self.read_archive(move |store| {
            let result = plan.changes(store, &request.ranges, through);
            Archived::Changes(request, reply, result)
        });
    }

    fn read_archive(&mut self, read: impl FnOnce(&RowStore) -> Archived + Send + 'static) {
        let (runtime, store) = (self.context.runtime().clone(), Arc::clone(&self.store));
        let readers = Arc::clone(&self.archive_readers);
        let reading = async move {
            let _thread = readers.acquire().await;
            DiskRead::Archive(Box::new(runtime.unblock(move || read(&store)).await))
        };
        self.disk_reads.push(reading.boxed());
    }

    /// Answers a read unless a flush has invalidated it meanwhile.
    pub(super) fn archive_read(&mut self, read: Archived) {
        match read {
            Archived::Rows(request, reply, plan, result) => match self.plan_past(&request) {
                // A row that was just replaced may be in a segment that the read did not know.
                Ok(now) if now != plan && !reply.is_closed() => self.read_past(request, reply),
                now => {
                    let found = now.and_then(|_| self.fetcher.admit(request.version, result?));
                    drop(reply.send(found.map_err(Failure::from)));
                }
            },
            // The feed stops at the version that was durable when it began, so only expiry matters.
            Archived::Changes(request, reply, result) => {
                match self.plan_changes(&request).and_then(|_| Ok(result?)) {
                    // The archive has nothing for these ranges, so the request continues in memory.
                    Ok(answer)
                        if answer.changes.is_empty()
                            && !answer.more
                            && answer.version > request.after =>
                    {
                        self.follow_changes(
                            ChangesRequest { after: answer.version, ..request },
                            reply,
                        );
                    }
                    result => {
                        self.send_changes(reply, result.map(|it| RowChanges { more: true, ..it }))
                    }
                }
            }
        }
    }
}
