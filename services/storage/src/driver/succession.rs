//! Splits and merges: children take over the rows of their parents. No row is copied.
//!
//! The assignment names the children before their layout is recorded, and it may never be, so they wait in memory only.
//! A parent has no mutation after the children's recovery version. Once it is durable at their first version or later,
//! the layout is known to be recorded and the rows are those of the recovery version. One write then removes the
//! parents' positions and places the children there.

use std::collections::{BTreeMap, BTreeSet};

use futures::FutureExt as _;
use plinth_api::storage::TagAssignment;
use plinth_service::Exit;
use plinth_store::record::RecordError;
use plinth_store::{Batch, Durability, Store as _, StoreError};
use plinth_system_config::TagOrigin;
use plinth_types::{KeyRange, RangeSet, Tag, Version};
use tokio::time::Instant;

use super::{Driver, FULL_PAUSE, Written, breached};
use crate::history::archive::Archive;
use crate::records::{self, Position};
use crate::stream::Stream;
use crate::tables;

/// The tags of one write.
pub(super) struct Succession {
    parents: BTreeSet<Tag>,
    children: Vec<Stream>,
}

impl Driver {
    /// Sets aside the children that do not exist here yet, and returns the tags to follow. Each retired tag among those
    /// comes with the version at which it ends.
    pub(super) fn hold_back_children(
        &mut self,
        tags: Vec<TagAssignment>,
    ) -> Vec<(TagAssignment, Option<Version>)> {
        let is_waiting = |it: &TagAssignment| {
            it.origin.is_some()
                && it.joining.is_none()
                && !it.is_retired
                && !self.streams.contains_key(&it.tag)
        };
        let (children, others): (Vec<_>, Vec<_>) = tags.into_iter().partition(is_waiting);
        let is_here = |parent: &Tag| {
            self.streams.contains_key(parent) && others.iter().any(|it| it.tag == *parent)
        };
        let mut ends = BTreeMap::new();
        for child in children {
            let Some(origin) = &child.origin else { continue };
            if origin.parents.iter().all(is_here) {
                ends.extend(origin.parents.iter().map(|parent| (*parent, origin.first_version)));
                self.waiting_children.push(child);
            } else {
                // The disk has gone back to before a split. An empty copy in its place would serve wrong data.
                tracing::error!(tag = %child.tag, "neither the tag nor its parents are here");
                self.lacks.insert(child.tag);
            }
        }
        // A parent without waiting children has ended here. Applying it again would overwrite their rows.
        let followed = others.into_iter().map(|it| (ends.get(&it.tag).copied(), it));
        followed
            .filter(|(end, it)| !it.is_retired || end.is_some())
            .map(|(end, it)| (it, end))
            .collect()
    }

    /// Returns true if a retired tag is still being applied to some of these keys. No other tag may write them until it
    /// has ended, or its old mutations would overwrite newer rows.
    pub(super) fn has_unfinished_parent(&self, ranges: &[KeyRange]) -> bool {
        let retired = self.streams.values().filter(|stream| stream.is_retired());
        let mut written = retired.flat_map(Stream::ranges);
        written.any(|range| ranges.iter().any(|own| own.intersection(range).is_some()))
    }

    fn can_succeed(&self, child: &TagAssignment, origin: &TagOrigin) -> bool {
        if origin.parents.is_empty() {
            // An abandoned shard's successor deletes rows, so its layout must be known to be recorded.
            let kept = self.kept.as_ref().and_then(|it| it.config.sharding.origin(origin.tag));
            // A storage that was away may still follow the abandoned shard's parent, for the sake of a sibling.
            return kept == Some(origin) && !self.has_unfinished_parent(&child.ranges);
        }
        let is_early = self.context.runtime().fault("storage.child_starts_early");
        let has_ended = |parent: &Stream| {
            !parent.is_writing() && (is_early || parent.durable().version >= origin.first_version)
        };
        origin.parents.iter().all(|parent| self.streams.get(parent).is_some_and(has_ended))
    }

    /// Begins the write for all children whose parents have ended.
    pub(super) fn succeed(&mut self) -> Result<(), Exit> {
        if self.is_reshaping || self.succession_due.is_some() || self.waiting_children.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::new();
        let succession = self
            .prepare_succession(&mut batch)
            .map_err(|error| Exit::failure(format!("cannot encode a record: {error}")))?;
        if !succession.children.is_empty() {
            self.is_reshaping = true;
            self.sample_write(&batch);
            let write = self.store.write(batch, Durability::Synced);
            self.writes.push(write.map(|result| Written::Succession(succession, result)).boxed());
        }
        Ok(())
    }

    fn prepare_succession(&self, batch: &mut Batch) -> Result<Succession, RecordError> {
        let (mut parents, mut children) = (BTreeSet::new(), Vec::new());
        let waiting = self.waiting_children.iter().filter_map(|it| Some((it, it.origin.as_ref()?)));
        for (child, origin) in waiting.clone().filter(|(it, origin)| self.can_succeed(it, origin)) {
            if origin.parents.is_empty() {
                child.ranges.iter().for_each(|range| tables::delete_keys(batch, child.tag, range));
            }
            let siblings = waiting.clone().filter(|(_, it)| it.parents == origin.parents).count();
            let streams = origin.parents.iter().filter_map(|parent| self.streams.get(parent));
            let archives: Vec<_> = streams.map(|it| (it.tag(), it.archive())).collect();
            let position = Position { epoch: origin.epoch, version: origin.recovery_version };
            let archive = Archive::inherit(&archives, position.version, siblings);
            archive.put_inherited(batch, child.tag)?;
            batch.put(records::META, records::tag_key(child.tag), records::tag_value(position)?);
            children.push(Stream::restore(child.tag, position).with_archive(archive));
            parents.extend(&origin.parents);
        }
        let current = self.assigned_tags.iter().filter(|it| !it.is_retired);
        let held: RangeSet = current.flat_map(|it| &it.ranges).collect();
        for parent in parents.iter().filter_map(|parent| self.streams.get(parent)) {
            records::delete_tag(batch, parent.tag());
            batch.put(records::META, records::ancestor_key(parent.tag()), Vec::new());
            // This storage may have left one of the children while it was behind.
            for gap in parent.ranges().iter().flat_map(|range| held.gaps(range)) {
                tables::delete_keys(batch, parent.tag(), &gap);
            }
        }
        Ok(Succession { parents, children })
    }

    /// Replaces the parents with their children in memory. No assignment was accepted during the write.
    pub(super) fn succeeded(
        &mut self,
        Succession { parents, children }: Succession,
        result: Result<(), StoreError>,
    ) -> Result<(), Exit> {
        self.is_reshaping = false;
        if let Err(error) = result {
            self.succession_due = Some(Instant::now() + FULL_PAUSE);
            return children.iter().try_for_each(|child| self.cannot_write(child.tag(), &error));
        }
        parents.iter().for_each(|parent| self.remove_stream(*parent));
        self.ancestors.extend(parents);
        for child in children {
            let tag = child.tag();
            tracing::info!(%tag, version = %child.version(), "a new shard begins");
            self.streams.insert(tag, child);
            let assignment = self.waiting_children.extract_if(.., |it| it.tag == tag).next();
            if let Some(assignment) = assignment {
                self.assign_stream(&assignment, None).map_err(|breach| breached(&breach))?;
                self.take_up(tag, self.fence.epoch(), None);
            }
        }
        self.context.runtime().mark("storage.succession");
        self.share_memory();
        self.answer_earlier_requests();
        Ok(())
    }
}
