//! An epoch is taken up: what is here of its tags is followed, or copied.

use plinth_api::EpochFence;
use plinth_api::storage::{Assignment, Joining, TagAssignment};
use plinth_service::Exit;
use plinth_types::{Epoch, Tag, Version};
use tokio::time::Instant;

use super::{DISK, Driver, breached};
use crate::records::Position;
use crate::refusal::{Breach, Refusal};
use crate::stream::{Faults, Stream};

impl Driver {
    pub(super) fn assign(&mut self, assignment: Assignment) -> Result<Result<(), Refusal>, Exit> {
        let mut fence = self.fence;
        if let Err(refusal) = self.may_assign(&assignment, &mut fence) {
            return Ok(Err(refusal));
        }
        (self.row_headers, self.history) = (assignment.row_headers, assignment.history);
        let Assignment { epoch, generation, config_version, tags, logs, window_versions, .. } =
            assignment;
        self.forget_earlier_assignment();
        self.assigned_tags.clone_from(&tags);
        let tags = self.without_incomplete_copies(tags);
        let tags = self.hold_back_children(tags);
        tags.iter().for_each(|(tag, _)| self.prepare_stream(tag));
        let breach = self.streams.values().find_map(|stream| stream.check(generation).err());
        if let Some(breach) = breach {
            return Err(breached(&breach));
        }

        self.fence = fence;
        self.assigned = config_version;
        self.term = Some((generation, window_versions));
        self.seen = epoch;
        self.session += 1;
        self.logs = logs;
        for (tag, end) in &tags {
            self.assign_stream(tag, *end).map_err(|breach| breached(&breach))?;
        }
        for stream in self.streams.values_mut() {
            if tags.iter().all(|(tag, _)| tag.tag != stream.tag()) {
                stream.release();
            }
        }
        self.share_memory();
        for (tag, _) in tags {
            self.take_up(tag.tag, epoch, tag.joining);
        }
        // Whatever the disk refused may have been of a tag that was released. What is left says so again.
        self.context.set_check(DISK, Ok(()));
        self.context.set_epoch(epoch);
        self.context.set_state("assigned");
        self.show_streams();
        tracing::info!(
            epoch = epoch.0,
            recovery_version = generation.recovery_version.0,
            first_version = generation.first_version.0,
            "takes up the epoch"
        );
        self.answer_earlier_requests();
        self.flush()?;
        Ok(Ok(()))
    }

    /// Leaves out the tags that this storage should hold as a member but has only partly copied, as after a disk rollback.
    /// They are reported as lacking, and the other tags are served.
    fn without_incomplete_copies(&mut self, mut tags: Vec<TagAssignment>) -> Vec<TagAssignment> {
        let is_incomplete = |it: &mut TagAssignment| {
            it.joining.is_none() && self.streams.get(&it.tag).and_then(Stream::copy).is_some()
        };
        for TagAssignment { tag, .. } in tags.extract_if(.., is_incomplete) {
            tracing::error!(%tag, "this storage is a member of the team, but its copy is incomplete");
            self.lacks.insert(tag);
        }
        tags
    }

    /// Creates a tag's stream if there is none, and begins its copy if it needs one.
    fn prepare_stream(&mut self, tag: &TagAssignment) {
        let with_versions = self.copies_with_versions();
        let fresh = || Stream::restore(tag.tag, Position::default());
        let stream = self.streams.entry(tag.tag).or_insert_with(fresh);
        if begins_copy(stream, tag, with_versions) {
            stream.begin_copy(tag.ranges.clone(), with_versions);
        }
    }

    /// Begins the assignment's generation in a stream. `end` is the version at which a retired tag ends.
    pub(super) fn assign_stream(
        &mut self,
        tag: &TagAssignment,
        end: Option<Version>,
    ) -> Result<(), Breach> {
        let (Some(stream), Some((generation, window_versions))) =
            (self.streams.get_mut(&tag.tag), self.term)
        else {
            return Ok(());
        };
        let (runtime, joins, applied) =
            (self.context.runtime(), tag.joining.is_some(), stream.version());
        stream.faults = Faults {
            no_range_floors: runtime.fault("storage.clear_without_floor"),
            short_history: runtime.fault("storage.short_history"),
            serves_retired: end.is_some() && runtime.fault("storage.parent_serves"),
            skips_old_header: self.context.runtime().fault("storage.skips_old_header"),
            ..stream.faults
        };
        if runtime.fault("storage.keep_void") {
            stream.begin(generation, tag.ranges.clone(), window_versions, joins);
        }
        // A deliberate fault: the parent of a split is narrowed to its first child.
        let is_child = |it: &&TagAssignment| it.origin.iter().any(|it| it.parents == [tag.tag]);
        let child = self.waiting_children.iter().find(is_child);
        let owner = child.filter(|_| runtime.fault("storage.narrow_parent")).unwrap_or(tag);
        stream.assign(generation, owner.ranges.clone(), window_versions, joins)?;
        end.into_iter().for_each(|end| stream.retire(end));
        if stream.version() < applied {
            runtime.mark("storage.dropped_back");
        }
        Ok(())
    }

    fn forget_earlier_assignment(&mut self) {
        self.tasks.clear();
        self.shared_calls.clear();
        self.behind.clear();
        self.held.clear();
        self.pulls.clear();
        self.waiting_children.clear();
        self.stuck.clear();
        self.lacks.clear();
        self.due.clear();
        self.joining.clear();
    }

    /// Retries the waiting requests. Those of an earlier epoch, or for keys that have moved away, are refused.
    pub(super) fn answer_earlier_requests(&mut self) {
        for (deadline, (request, reply)) in self.reads.take_all() {
            self.note_read(&request, Instant::now());
            self.read(request, reply, deadline);
        }
        let watches = [self.watches.take_all(), self.early_watches.take_all()];
        for (deadline, watch) in watches.into_iter().flatten() {
            self.watch(watch, deadline);
        }
        self.tell_followers();
    }

    fn may_assign(&self, assignment: &Assignment, fence: &mut EpochFence) -> Result<(), Refusal> {
        let Assignment { epoch, director, generation, config_version, tags, logs, .. } = assignment;
        self.fence(*epoch)?;
        fence.take(*epoch, *director)?;
        if self.is_reshaping {
            return Err(Refusal::Starting("the storage is adding or deleting shards"));
        }
        let invalid = |detail: String| Err(Refusal::Assignment(detail));
        if *epoch == self.fence.epoch() && *config_version < self.assigned {
            return invalid(format!(
                "it belongs to configuration {config_version}, and comes late"
            ));
        }
        if generation.epoch != *epoch {
            return invalid(format!("its generation belongs to epoch {}", generation.epoch));
        }
        if generation.first_version <= generation.recovery_version {
            return invalid("its first version is not above its recovery version".to_owned());
        }
        if let Some(tag) =
            tags.iter().find(|tag| !logs.iter().any(|log| log.tags.contains(&tag.tag)))
        {
            return invalid(format!("no log holds tag {}", tag.tag));
        }
        // A write that is under way would be taken for one of the new copy's.
        let with_versions = assignment.row_headers || self.copies_with_versions();
        let is_busy = |tag: &&TagAssignment| {
            let stream = self.streams.get(&tag.tag).filter(|stream| stream.is_writing());
            stream.is_some_and(|stream| begins_copy(stream, tag, with_versions))
        };
        if let Some(tag) = tags.iter().find(is_busy) {
            return Err(Refusal::Writing(tag.tag));
        }
        let same = |stream: &Stream| {
            stream.generation().is_none_or(|held| held.epoch != *epoch || held == *generation)
        };
        if self.streams.values().all(same) { Ok(()) } else { Err(Refusal::Reassigned(*epoch)) }
    }

    /// Fetches what is lacking of a tag's copy, or follows the logs.
    pub(super) fn take_up(&mut self, tag: Tag, epoch: Epoch, joining: Option<Joining>) {
        let copy = self.streams.get(&tag).and_then(Stream::copy);
        let is_fetched = copy.is_some_and(|copy| !copy.has_everything());
        if let Some(joining) = joining {
            if is_fetched {
                if copy.is_some_and(|copy| copy.record().keys > 0) {
                    self.context.runtime().mark("storage.copy_resumed");
                }
                self.fetch(tag, epoch, &joining);
            }
            self.joining.insert(tag, joining);
        }
        if is_fetched {
            return;
        }
        if tag != Tag::SYSTEM && self.awaits_system_transaction() {
            self.behind.insert(tag);
        } else {
            self.follow(tag, epoch);
        }
    }
}

/// A newcomer that has a whole copy only follows the logs, as long as they have what it lacks. One that has left the team
/// and returns copies again: the logs have not kept the tag for it meanwhile, even if one of them still has it.
fn begins_copy(stream: &Stream, tag: &TagAssignment, with_versions: bool) -> bool {
    let is_right = match stream.copy() {
        Some(copy) => copy.is_of(&tag.ranges, with_versions),
        None => stream.durable() != Position::default(),
    };
    tag.joining.is_some() && (!is_right || stream.is_released())
}
