//! Deletes what this storage no longer needs: tags that have moved away, and the expired history of former parents.

use std::collections::BTreeSet;

use futures::FutureExt as _;
use plinth_api::Nothing;
use plinth_api::shards::SweepRequest;
use plinth_service::{Exit, Reply};
use plinth_store::{Batch, Durability, Store as _, StoreError};
use plinth_types::{KeyRange, RangeSet, Tag};

use super::{Driver, Written};
use crate::history::archive::Archive;
use crate::records::{self, USER};
use crate::refusal::Refusal;
use crate::stream::Stream;
use crate::tables;

impl Driver {
    /// Deletes the released tags with all rows outside the assignment, in one write.
    pub(super) fn sweep(&mut self, request: &SweepRequest, reply: Reply<Nothing>) {
        let tags = match self.sweepable(request) {
            Ok(tags) if tags.is_empty() => return drop(reply.send(Ok(Nothing {}))),
            Ok(tags) => tags,
            Err(refusal) => return drop(reply.send(Err(refusal.into()))),
        };
        let mut batch = Batch::new();
        // The keys of a released tag are not stored, and a current tag may have some of them by now.
        let held: RangeSet = self.assigned_tags.iter().flat_map(|it| &it.ranges).collect();
        for gap in held.gaps(&KeyRange::all()) {
            batch.delete_range(USER, gap.from.0.clone(), tables::end_of(&gap).0);
        }
        for tag in &tags {
            records::delete_tag(&mut batch, *tag);
            Archive::delete_segments(&mut batch, *tag);
        }
        self.is_reshaping = true;
        self.sample_write(&batch);
        let write = self.store.write(batch, Durability::Synced);
        self.writes.push(write.map(|result| Written::Sweep(tags, reply, result)).boxed());
    }

    fn sweepable(&self, request: &SweepRequest) -> Result<Vec<Tag>, Refusal> {
        self.fence.serves(request.epoch)?;
        let assigned: BTreeSet<Tag> = self.assigned_tags.iter().map(|it| it.tag).collect();
        if self.assigned > request.config_version || assigned != request.tags {
            return Err(Refusal::Starting("the storage has another assignment"));
        }
        // A tag that is assigned but cannot be followed keeps its records, which show that it is lacking.
        let is_released = |it: &&Stream| !assigned.contains(&it.tag()) && it.tag() != Tag::SYSTEM;
        let released = self.streams.values().filter(is_released);
        // Rows in the old format have their versions under system keys, which may lie in a gap.
        let is_busy = self.is_reshaping || !self.store.is_converted();
        match released.clone().find(|stream| is_busy || stream.is_writing()) {
            Some(stream) => Err(Refusal::Writing(stream.tag())),
            None => Ok(released.map(Stream::tag).collect()),
        }
    }

    pub(super) fn swept(
        &mut self,
        tags: Vec<Tag>,
        reply: Reply<Nothing>,
        result: Result<(), StoreError>,
    ) -> Result<(), Exit> {
        self.is_reshaping = false;
        for tag in tags {
            match &result {
                Ok(()) => {
                    tracing::info!(%tag, "a shard that has moved away is deleted");
                    self.context.runtime().mark("storage.swept");
                    self.remove_stream(tag);
                }
                Err(error) => self.cannot_write(tag, error)?,
            }
        }
        let _ = reply.send(result.map(|()| Nothing {}).map_err(|it| Refusal::Store(it).into()));
        Ok(())
    }

    /// Forgets a tag. Its puller and poppers end when their channels close.
    pub(super) fn remove_stream(&mut self, tag: Tag) {
        self.streams.remove(&tag);
        self.durable.remove(&tag);
        self.behind.remove(&tag);
        self.held.remove(&tag);
        self.due.remove(&tag);
        self.pulls.forget(tag);
        self.stuck.remove(&tag);
        self.show_streams();
    }

    /// Deletes the history of former parents once no tag refers to it.
    pub(super) fn expire_ancestors(&mut self) {
        let is_unused = |tag: &Tag| self.streams.values().all(|it| !it.archive().refers_to(*tag));
        for tag in self.ancestors.extract_if(.., is_unused) {
            let mut batch = Batch::new();
            Archive::delete_segments(&mut batch, tag);
            batch.delete(records::META, records::ancestor_key(tag));
            let write = self.store.write(batch, Durability::Buffered);
            self.writes.push(write.map(move |result| Written::Ancestor(tag, result)).boxed());
        }
    }
}
