//! What is made durable, and what follows from it.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::FutureExt as _;
use plinth_api::Nothing;
use plinth_api::log::KeepRequest;
use plinth_service::{Exit, Reply};
use plinth_store::{Batch, Durability, Store as _, StoreError};
use plinth_system_config::{Recorded, encode_stored};
use plinth_types::Tag;
use tokio::time::{Instant, sleep};

use super::log_stream::place;
use super::{DISK, Driver, FULL_PAUSE, SLOW_BYTES, SLOW_FLUSH, Written, disk_failed};
use crate::log_client::Next;
use crate::records;
use crate::refusal::Refusal;
use crate::stream::{Flush, Stream, Urgency};

/// A shard without mutations records its version this many times less often, since each flush costs a sync and pops.
const IDLE_FLUSH_FACTOR: u32 = 16;

impl Driver {
    /// Begins the writes that are due.
    pub(super) fn flush(&mut self) -> Result<(), Exit> {
        self.follow_users();
        let now = Instant::now();
        let system_first = self.awaits_system_transaction();
        if !system_first {
            self.convert();
            self.succeed()?;
        }
        let mut ready = Vec::new();
        for (tag, stream) in &self.streams {
            let due = match stream.urgency() {
                // Clear the deadline, or the driver would keep waking for a flush that it skips.
                _ if system_first && *tag != Tag::SYSTEM => None,
                Urgency::None => None,
                Urgency::Now => Some(now),
                // Nothing more is pulled before it, so there is nothing to wait for.
                Urgency::Soon if self.is_congested(stream) => Some(now),
                urgency @ (Urgency::Soon | Urgency::Eventually) => {
                    let is_lazy = urgency == Urgency::Eventually && self.pages.is_empty();
                    let latest =
                        now + self.limits.flush_delay * if is_lazy { IDLE_FLUSH_FACTOR } else { 1 };
                    let due = self.due.entry(*tag).or_insert(latest);
                    *due = latest.min(*due);
                    Some(*due)
                }
            };
            match due {
                None => drop(self.due.remove(tag)),
                Some(due) if due <= now && self.may_flush(*tag) => ready.push(*tag),
                Some(_) => {}
            }
        }
        let is_shard = |tag: &Tag| self.streams.get(tag).is_some_and(Stream::is_partial);
        let (mut shards, others): (BTreeSet<_>, BTreeSet<_>) =
            ready.into_iter().partition(is_shard);
        if !shards.is_empty() {
            // Shards that are due soon come along, so that all share one sync and one pop at each log.
            let is_soon = |(tag, due): &(&Tag, &Instant)| {
                **due <= now + self.limits.flush_delay && is_shard(tag) && self.may_flush(**tag)
            };
            shards.extend(self.due.iter().filter(is_soon).map(|(tag, _)| *tag));
        }
        others.into_iter().try_for_each(|tag| self.begin_flush(&[tag].into()))?;
        self.begin_flush(&shards)?;
        self.schedule_retention();
        Ok(())
    }

    fn is_congested(&self, stream: &Stream) -> bool {
        // The first test spares most calls the sum over all shards.
        stream.is_congested(self.limits.window_bytes / self.streams.len())
            && stream.is_congested(self.window_limit(stream.tag()))
    }

    /// Returns false while a page of the tag's rows is being read for a copy or converted, or its children are taking over.
    pub(super) fn may_flush(&self, tag: Tag) -> bool {
        let is_ending = self.is_reshaping && self.streams.get(&tag).is_some_and(Stream::is_retired);
        !is_ending && !self.paging.contains(&tag) && !self.conversion.holds(tag)
    }

    /// Flushes tags in one write.
    fn begin_flush(&mut self, tags: &BTreeSet<Tag>) -> Result<(), Exit> {
        // A disk that is too slow for what comes, in a simulation of that.
        let slow = !tags.is_empty() && self.context.runtime().fault("storage.slow_flush");
        let limit = if slow { SLOW_BYTES } else { self.limits.flush_bytes };
        let (mut batch, mut flushed) = (Batch::new(), Vec::new());
        for tag in tags {
            self.due.remove(tag);
            let retention = self.retention(*tag, self.history_bytes());
            let Some(stream) = self.streams.get_mut(tag) else { continue };
            let flush = stream.flush(limit.div_ceil(tags.len()), &retention);
            if let Some(Flush { batch: own, is_partial, .. }) =
                flush.map_err(|error| Exit::failure(error.to_string()))?
            {
                batch.0.extend(own.0);
                flushed.push((*tag, is_partial));
            }
        }
        if flushed.is_empty() {
            return Ok(());
        }
        self.sample_write(&batch);
        let careless = self.context.runtime().fault("storage.durable_before_sync");
        let durability = if careless { Durability::Buffered } else { Durability::Synced };
        let write = self.store.write(batch, durability);
        let write = async move {
            if slow {
                sleep(SLOW_FLUSH).await;
            }
            Written::Flush(flushed, write.await)
        };
        self.writes.push(write.boxed());
        Ok(())
    }

    pub(super) fn written(&mut self, written: Written) -> Result<(), Exit> {
        match written {
            Written::Flush(tags, Ok(())) => {
                self.context.set_check(DISK, Ok(()));
                for (tag, is_partial) in tags {
                    if is_partial {
                        // The remaining changes have already waited for their delay.
                        self.due.insert(tag, Instant::now());
                    }
                    self.durable(tag);
                }
            }
            Written::Flush(tags, Err(error)) => {
                for (tag, _) in tags {
                    self.cannot_write(tag, &error)?;
                    if let Some(stream) = self.streams.get_mut(&tag) {
                        stream.unflushed();
                    }
                    self.due.insert(tag, Instant::now() + FULL_PAUSE);
                }
                return Ok(());
            }
            Written::Page(write) => self.page_written(*write)?,
            Written::Converted(result) => self.page_converted(result)?,
            Written::Succession(succession, result) => self.succeeded(succession, result)?,
            Written::Sweep(tags, reply, result) => self.swept(tags, reply, result)?,
            Written::Ancestor(_, Ok(())) => {}
            Written::Ancestor(tag, Err(error)) => {
                self.cannot_write(tag, &error)?;
                self.ancestors.insert(tag);
            }
            Written::Kept(recorded, reply, Ok(())) => {
                // Of two writes the later may be heard of first.
                let is_newer = |than: &Option<Recorded>| {
                    than.as_ref().is_none_or(|kept| kept.stamp() <= recorded.stamp())
                };
                // An earlier write that failed may have set it back.
                if is_newer(&self.keeping) {
                    self.keeping = Some((*recorded).clone());
                }
                if is_newer(&self.kept) {
                    self.kept = Some(*recorded);
                }
                self.damage = None;
                self.meters.show_damage(false);
                let _ = reply.send(Ok(Nothing {}));
            }
            Written::Kept(failed, reply, Err(error)) => {
                let is_full = matches!(error, StoreError::Full { .. });
                let result = if is_full { Ok(()) } else { Err(disk_failed(&error)) };
                let _ = reply.send(Err(Refusal::Store(error).into()));
                // A later one may be under way, and come to the disk.
                if self.keeping.as_ref().map(Recorded::stamp) == Some(failed.stamp()) {
                    self.keeping.clone_from(&self.kept);
                }
                return result;
            }
        }
        self.flush()
    }

    /// Takes it that the disk is full. Anything else ends the storage.
    pub(super) fn cannot_write(&self, tag: Tag, error: &StoreError) -> Result<(), Exit> {
        if !matches!(error, StoreError::Full { .. }) {
            return Err(disk_failed(error));
        }
        // Log only the first failure: the log file may be on the same disk.
        if !self.is_full() {
            tracing::warn!(%tag, %error, "nothing can be made durable; it is tried again");
        }
        self.context.set_check(DISK, Err(error.to_string()));
        Ok(())
    }

    fn durable(&mut self, tag: Tag) {
        let window_bytes = self.window_limit(tag);
        let Some(stream) = self.streams.get_mut(&tag) else { return };
        stream.flushed(window_bytes);
        let durable = stream.durable();
        if !stream.is_congested(window_bytes)
            && let Some(next) = self.held.remove(&tag)
        {
            let _ = next.send(Next::Go(place(stream)));
        }
        if let Some(watched) = self.durable.get(&tag) {
            watched.send_replace(durable.version);
        }
        if tag == Tag::SYSTEM {
            if stream.generation().is_some_and(|held| durable.version >= held.first_version) {
                self.lost = None;
            }
            for (_, reply) in self.configs.take_through(durable.version) {
                let _ = reply.send(self.read_config());
            }
        }
        // Before the next write begins: a page is all of one version.
        self.give_pages();
        self.meters.show(&self.streams);
    }

    pub(super) fn keep(&mut self, request: KeepRequest, reply: Reply<Nothing>) {
        match self.keepable(&request) {
            Ok(batch) => {
                self.seen = self.seen.max(request.epoch);
                let recorded = Box::new(request.recorded);
                self.keeping = Some((*recorded).clone());
                let write = self.store.write(batch, Durability::Synced);
                let done = write.map(move |result| Written::Kept(recorded, reply, result));
                self.writes.push(done.boxed());
            }
            Err(refusal) => drop(reply.send(Err(refusal.into()))),
        }
    }

    fn keepable(&self, request: &KeepRequest) -> Result<Batch, Refusal> {
        let KeepRequest { epoch, director, recorded } = request;
        self.fence(*epoch)?;
        // It may come before the epoch's assignment, but not from another director than that.
        if *epoch <= self.fence.epoch() {
            self.fence.holds(*epoch, *director)?;
        }
        if let Some(kept) = &self.keeping
            && (kept.stamp() > recorded.stamp()
                || (kept.stamp() == recorded.stamp() && kept != recorded))
        {
            let (kept, asked) = (kept.stamp().to_string(), recorded.stamp().to_string());
            return Err(Refusal::OlderConfig { kept, asked });
        }
        let mut batch = Batch::new();
        batch.put(records::META, records::CONFIG, encode_stored(recorded)?);
        records::put_level(&mut batch, recorded.config.format_level);
        // Those of the epoch, that is: of others it may only have heard once.
        let is_here = |stream: &Stream| {
            stream.generation().is_some() && stream.copy().is_none() && !stream.is_retired()
        };
        for (tag, _) in self.streams.iter().filter(|(_, stream)| is_here(stream)) {
            batch.put(records::META, records::assigned_key(*tag), Bytes::new());
        }
        // The director has the configuration kept after each assignment, so this records a release promptly.
        for (tag, _) in self.streams.iter().filter(|(_, stream)| stream.is_released()) {
            batch.put(records::META, records::released_key(*tag), Bytes::new());
        }
        Ok(batch)
    }
}
