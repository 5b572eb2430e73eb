//! The set of tags on this storage: one [`Shard`] for each, and the assignment that they reflect.
//!
//! The set changes in three ways only: an assignment adds shards, a split or merge replaces parents with their children,
//! and a sweep removes shards that have moved away. A shard that an assignment leaves out is *released*: it keeps its
//! data, but serves and flushes nothing.

mod holds;
mod orders;
mod plan;
mod pull;
mod shard;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plinth_api::EpochFence;
use plinth_api::log::Generation;
use plinth_api::loss::{DiscardedCommits, LossReport};
use plinth_api::storage::{Assignment, CopyStatus, Status, TagAssignment, TagStatus};
use plinth_service::Exit;
use plinth_system_config::EpochStart;
use plinth_types::{Epoch, Key, KeyRange, Tag, Version};
use tokio::time::Instant;

use self::holds::Holds;
use self::orders::Orders;
use self::plan::{Plan, needs_new_copy};
pub(crate) use self::pull::{Pull, Puller};
pub(crate) use self::shard::{FlushHold, Shard};
use crate::faults::{self, ShardFaults};
use crate::format::history::remnants::Remnants;
use crate::format::records::{Found, Position};
use crate::refusal::{Breach, Refusal};
use crate::shard::copy::Copying;
use crate::shard::query;
use crate::shard::stream::Stream;
use crate::support::command::TaskId;
use crate::support::env::Env;

/// The check of `/readyz` that fails while a tag is stalled.
const STREAMS_CHECK: &str = "streams";

pub(crate) struct Shards {
    env: Arc<Env>,
    orders: Orders,
    holds: Holds,
    remnants: Remnants,
    shards: BTreeMap<Tag, Shard>,
    /// Assigned tags whose parents have not ended here yet. They have no shard.
    waiting_children: Vec<TagAssignment>,
    /// Assigned tags that cannot be followed, because their data is not here.
    missing: BTreeSet<Tag>,
    /// The commits for which the latest assignment was refused.
    discarded: Option<DiscardedCommits>,
}

impl Shards {
    /// Restores the shards that were found on disk. None is assigned yet.
    pub(crate) fn restore(env: Arc<Env>, found: &Found) -> Shards {
        let whole = found.tags.iter().map(|(tag, durable)| {
            let archive = found.archives.get(tag).cloned();
            archive.into_iter().fold(Stream::restore(*tag, *durable), Stream::with_archive)
        });
        let copies = found
            .copies
            .iter()
            .map(|(tag, copy)| Stream::copied(*tag, Copying::restore(copy.clone())));
        let shards = whole.chain(copies).map(|mut stream| {
            if found.released.contains(&stream.tag()) {
                stream.release();
            }
            (stream.tag(), Shard::new(stream))
        });
        let epochs = (found.tags.values().map(|it| it.epoch))
            .chain(found.copies.values().map(|(record, _)| record.newest.epoch))
            .chain(found.kept.iter().flatten().map(|it| it.stamp().epoch));
        Shards {
            env,
            orders: Orders::new(epochs.fold(Epoch::ZERO, Epoch::max)),
            holds: Holds::default(),
            remnants: found.remnants.clone(),
            shards: shards.collect(),
            waiting_children: Vec::new(),
            missing: BTreeSet::new(),
            discarded: None,
        }
    }

    pub(crate) fn orders(&self) -> &Orders {
        &self.orders
    }

    pub(crate) fn holds(&self) -> &Holds {
        &self.holds
    }

    pub(crate) fn holds_mut(&mut self) -> &mut Holds {
        &mut self.holds
    }

    pub(crate) fn remnants(&self) -> &Remnants {
        &self.remnants
    }

    pub(crate) fn remnants_mut(&mut self) -> &mut Remnants {
        &mut self.remnants
    }

    /// Returns the bytes of all history on disk, before compression.
    pub(crate) fn history_bytes(&self) -> u64 {
        self.streams().map(|stream| stream.archive().bytes()).sum::<u64>() + self.remnants.bytes()
    }

    /// Updates the metrics of the shards.
    pub(crate) fn show(&self) {
        self.env.meters.show(self.streams(), || self.history_bytes());
    }

    /// Refuses the orders of earlier epochs from now on.
    pub(crate) fn observe_epoch(&mut self, epoch: Epoch) {
        self.orders.observe_epoch(epoch);
    }

    pub(crate) fn get(&self, tag: Tag) -> Option<&Shard> {
        self.shards.get(&tag)
    }

    pub(crate) fn get_mut(&mut self, tag: Tag) -> Option<&mut Shard> {
        self.shards.get_mut(&tag)
    }

    /// Returns the shard that a task works for, unless a later assignment has replaced the task.
    pub(crate) fn of_task(&mut self, task: TaskId) -> Option<&mut Shard> {
        self.shards.get_mut(&task.tag).filter(|_| task.session == self.orders.session())
    }

    pub(crate) fn stream(&self, tag: Tag) -> Option<&Stream> {
        self.get(tag).map(|shard| &shard.stream)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Shard> + Clone {
        self.shards.values()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Shard> {
        self.shards.values_mut()
    }

    pub(crate) fn streams(&self) -> impl Iterator<Item = &Stream> + Clone {
        self.iter().map(|shard| &shard.stream)
    }

    pub(crate) fn streams_mut(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.iter_mut().map(|shard| &mut shard.stream)
    }

    pub(crate) fn waiting_children(&self) -> &[TagAssignment] {
        &self.waiting_children
    }

    /// Returns the stream that serves a key.
    pub(crate) fn serving(&self, key: &Key) -> Result<&Stream, Refusal> {
        query::serving(self.streams(), key)
    }

    /// Returns the stream whose history has the changes of all these ranges.
    pub(crate) fn serving_all(&self, ranges: &[KeyRange]) -> Result<&Stream, Refusal> {
        let first = ranges.first().map(|range| range.from.clone()).unwrap_or_default();
        let stream = self.serving(&first)?;
        let is_held = |range| stream.ranges().iter().any(|held| held.covers(range));
        // Earlier releases ask the only shard for ranges that reach into the configuration.
        let holds_all = !stream.is_partial() || ranges.iter().all(is_held);
        if holds_all { Ok(stream) } else { Err(Refusal::WrongShard(first)) }
    }

    /// Returns true while a recovery waits for the epoch's system transaction to be durable here. No other tag is pulled
    /// or flushed meanwhile: users' data may be far behind, and nobody commits or reads any before that.
    pub(crate) fn awaits_system_transaction(&self) -> bool {
        // The logs of a salvage may never have learned that it committed.
        let system = self.get(Tag::SYSTEM).filter(|_| !self.orders.is_salvage());
        system.is_some_and(|it| it.pull.stall.is_none() && it.stream.awaits_first_version())
    }

    /// Returns true if a retired tag is still being applied to some of these keys. No other tag may write them until it
    /// has ended, or its old mutations would overwrite newer rows.
    pub(crate) fn has_unfinished_parent(&self, ranges: &[KeyRange]) -> bool {
        let mut written = self.streams().filter(|it| it.is_retired()).flat_map(Stream::ranges);
        written.any(|range| ranges.iter().any(|own| own.intersection(range).is_some()))
    }

    /// Keeps a tag pulling until it has reached a version.
    pub(crate) fn want(&mut self, tag: Tag, version: Version) {
        let Some(Shard { stream, pull, .. }) = self.get_mut(tag) else { return };
        if stream.version() >= version {
            return;
        }

        pull.await_version(version);
        if stream.is_partial() && pull.want(version) {
            // Idle shards wake together, because they then share one request to the log.
            self.iter_mut().for_each(|shard| shard.pull.end_idling());
        }
    }

    /// Records why a tag makes no progress, or with `None` that it does again.
    pub(crate) fn set_stall(&mut self, tag: Tag, stall: Option<String>) {
        if let Some(shard) = self.get_mut(tag).filter(|shard| shard.pull.stall != stall) {
            shard.pull.stall = stall;
            self.show_stalls();
        }
    }

    fn show_stalls(&self) {
        let first = self.iter().find_map(|it| Some((it.tag(), it.pull.stall.as_ref()?)));
        let result = first.map_or(Ok(()), |(tag, detail)| {
            Err(format!("tag {tag} can't be pulled from any log: {detail}"))
        });
        self.env.context.set_check(STREAMS_CHECK, result);
    }

    /// Returns the assigned streams of users' keys, which divide the limits of memory and history among them.
    pub(crate) fn sharing(&self) -> impl Iterator<Item = &Stream> {
        self.streams().filter(|it| it.tag() != Tag::SYSTEM && it.generation().is_some())
    }

    /// Returns a tag's part of `limit`: an equal share, or whatever the others leave if that is more. A busy shard can
    /// thus use nearly all of it, and gives it back as the others grow.
    pub(crate) fn share(&self, tag: Tag, limit: u64, used: impl Fn(&Stream) -> u64) -> u64 {
        let others = self.sharing().filter(|it| it.tag() != tag && tag != Tag::SYSTEM);
        let (count, taken) =
            others.fold((1, 0), |(count, taken), it| (count + 1, taken + used(it)));
        limit.saturating_sub(taken).max(limit / count)
    }

    /// Returns the bytes that a tag's window may hold now.
    pub(crate) fn window_limit(&self, tag: Tag) -> usize {
        self.share(tag, self.env.limits.window_bytes as u64, |it| it.window_bytes() as u64) as usize
    }

    /// Returns the memory of the other users' shards that a flush has yet to free.
    pub(crate) fn backlog_beside(&self, tag: Tag) -> usize {
        self.sharing().filter(|it| it.tag() != tag).map(Stream::backlog_bytes).sum()
    }

    /// Divides the memory for recent changes equally.
    fn share_memory(&mut self) {
        let count = self.sharing().count();
        self.streams_mut().for_each(|stream| stream.history_mut().share_memory(count));
    }

    /// Returns the newest version that any tag knows to be committed.
    pub(crate) fn newest_commit(&self) -> Version {
        self.streams().map(Stream::known_committed).max().unwrap_or_default()
    }

    /// Returns the last epoch that this storage took part in, if it has commits and others lie between that and the assignment's.
    pub(crate) fn missed_since(&self, assignment: &Assignment) -> Option<Epoch> {
        let seen = self.orders.newest_epoch();
        let is_at_stake = self.newest_commit() > Version::ZERO && !assignment.tags.is_empty();
        (is_at_stake && seen.next() < assignment.epoch).then_some(seen)
    }

    pub(crate) fn loss_report(&self) -> LossReport {
        LossReport { discarded: self.discarded }
    }

    /// Refuses an assignment if its recovery, or the missed one in `discarding`, has dropped a version that is committed here.
    fn check_commits(
        &mut self,
        assignment: &Assignment,
        discarding: Option<Generation>,
    ) -> Result<(), Refusal> {
        // Data that a new copy replaces no longer matters. Tags that are not assigned are evidence of a loss all the same.
        let is_replaced = |stream: &Stream| {
            let mut own = assignment.tags.iter().filter(|assigned| assigned.tag == stream.tag());
            own.any(|assigned| needs_new_copy(stream, assigned))
        };
        let kept: Vec<&Stream> = self.streams().filter(|stream| !is_replaced(stream)).collect();
        let check = |generation| kept.iter().try_for_each(|stream| stream.check(generation));
        let result = discarding.into_iter().chain([assignment.generation]).try_for_each(check);
        let Err(breach) = result else {
            self.discarded = None;
            return Ok(());
        };

        if self.discarded.is_none() {
            tracing::error!(%breach, "an invariant is broken");
        }
        let commits = DiscardedCommits {
            epoch: breach.epoch,
            recovery_version: breach.recovery_version,
            newest: self.newest_commit().max(breach.version),
            refused_epoch: assignment.epoch,
        };
        self.discarded = Some(commits);
        Err(Refusal::Discarded(commits))
    }

    /// Adopts an assignment, and returns the tags to pull or copy. A refusal changes no data. `discarding` is a missed
    /// generation that has dropped commits of this storage. The outer error is a bug, at which the storage must stop.
    pub(crate) fn assign(
        &mut self,
        assignment: Assignment,
        discarding: Option<Generation>,
        is_reshaping: bool,
    ) -> Result<Result<Vec<Tag>, Refusal>, Exit> {
        let fence = match self.admit(&assignment, is_reshaping) {
            Ok(fence) => fence,
            Err(refusal) => return Ok(Err(refusal)),
        };
        if let Err(refusal) = self.check_commits(&assignment, discarding) {
            return Ok(Err(refusal));
        }

        let Plan { followed, ends, waiting, missing } =
            Plan::new(&assignment.tags, |tag| self.stream(tag));
        self.orders.accept(assignment, fence);
        self.holds.note_assignment(Instant::now());
        (self.waiting_children, self.missing) = (waiting, missing);
        self.iter_mut().for_each(Shard::end_assignment);
        self.show_stalls();

        for it in &followed {
            let empty = || Shard::new(Stream::restore(it.tag, Position::default()));
            let stream = &mut self.shards.entry(it.tag).or_insert_with(empty).stream;
            if needs_new_copy(stream, it) {
                debug_assert!(!stream.is_writing(), "the assignment should have been refused");
                stream.begin_copy(it.ranges.clone());
            }
        }

        for it in &followed {
            self.assign_shard(it, ends.get(&it.tag).copied())?;
        }
        let tags: Vec<Tag> = followed.iter().map(|it| it.tag).collect();
        self.streams_mut().filter(|it| !tags.contains(&it.tag())).for_each(Stream::release);
        self.share_memory();
        Ok(Ok(tags))
    }

    /// Returns the new fence if an assignment can be adopted now.
    fn admit(&self, assignment: &Assignment, is_reshaping: bool) -> Result<EpochFence, Refusal> {
        let fence = self.orders.fence_for(assignment)?;
        if is_reshaping {
            // The write in flight was computed from the current assignment.
            return Err(Refusal::Starting("the storage is adding or deleting shards"));
        }
        self.orders.validate(assignment)?;
        // A write in flight would count as one of the new copy's.
        let is_busy = |it: &&TagAssignment| {
            let writing = self.stream(it.tag).filter(|stream| stream.is_writing());
            writing.is_some_and(|stream| needs_new_copy(stream, it))
        };
        if let Some(it) = assignment.tags.iter().find(is_busy) {
            return Err(Refusal::Writing(it.tag));
        }
        let Assignment { epoch, generation, .. } = *assignment;
        let mut current = self.streams().filter_map(Stream::generation);
        if current.any(|it| it.epoch == epoch && it != generation) {
            return Err(Refusal::Reassigned(epoch));
        }
        Ok(fence)
    }

    /// Begins the assignment's generation in a shard. `end` is the version at which a retired tag ends.
    fn assign_shard(&mut self, it: &TagAssignment, end: Option<Version>) -> Result<(), Exit> {
        let (Some(shard), Some(&Assignment { generation, window_versions, loss_floor, .. })) =
            (self.shards.get_mut(&it.tag), self.orders.assignment())
        else {
            return Ok(());
        };
        shard.join(it.joining.clone());
        let runtime = self.env.runtime();
        let stream = &mut shard.stream;
        let applied = stream.version();

        shard.faults = ShardFaults::choose(runtime, stream, end.is_some());
        faults::before_assignment(runtime, stream, it, generation, window_versions);
        let ranges = faults::on_ranges(runtime, it, &self.waiting_children).to_vec();

        stream
            .assign(generation, ranges, window_versions, it.joining.is_some())
            .map_err(breached)?;

        // The successor of an abandoned shard begins empty at the recovery version, at which the lost keys still existed.
        let abandonment = it.origin.as_ref().filter(|origin| origin.parents.is_empty());
        let abandoned_below = abandonment.map(|origin| origin.recovery_version.plus(1));
        stream.set_loss_floor(loss_floor.max(abandoned_below).unwrap_or_default());
        stream.set_end(end);
        if stream.version() < applied {
            self.env.mark("storage.dropped_back");
        }
        Ok(())
    }

    /// Gives a waiting child its shard, once its records are durable.
    pub(crate) fn add_child(&mut self, stream: Stream) -> Result<(), Exit> {
        let tag = stream.tag();
        let replaced = self.shards.insert(tag, Shard::new(stream));
        debug_assert!(replaced.is_none(), "a waiting child already had a shard");
        let assignment = self.waiting_children.extract_if(.., |it| it.tag == tag).next();
        assignment.map_or(Ok(()), |it| self.assign_shard(&it, None))?;
        self.share_memory();
        Ok(())
    }

    /// Forgets a tag whose records have been deleted. Its puller and poppers exit when their channels close.
    pub(crate) fn remove(&mut self, tag: Tag) {
        let removed = self.shards.remove(&tag);
        debug_assert!(removed.is_none_or(|it| !it.stream.is_writing()), "removed during a write");
        self.show_stalls();
    }

    pub(crate) fn status(
        &self,
        format_level: Option<u32>,
        epoch_start: Option<EpochStart>,
    ) -> Status {
        let lost = self.iter().filter(|it| it.pull.has_lost_data).map(Shard::tag);
        Status {
            store: self.env.id,
            epoch: self.orders.epoch(),
            config_version: Some(self.orders.config_version()),
            tags: self.iter().map(|shard| self.tag_status(shard)).collect(),
            released: self.streams().filter(|it| it.is_released()).map(Stream::tag).collect(),
            queue_bytes: self.streams().map(|it| it.window_bytes() as u64).sum(),
            lacks: lost.chain(self.missing.iter().copied()).collect(),
            is_full: self.env.is_disk_full(),
            format_level,
            epoch_start,
            held_version: self.holds.current(Instant::now()).map(|hold| hold.oldest),
        }
    }

    fn tag_status(&self, Shard { stream, pull, .. }: &Shard) -> TagStatus {
        let mut status = TagStatus { is_idle: pull.is_idle(), ..stream.status() };
        // During a rolling upgrade, a director that ignores `released` would take a shard that has left for the new copy
        // when it returns. Only a storage that is still in the layout can get a shard back.
        if stream.is_released() && stream.tag() != Tag::SYSTEM && !self.orders.tags().is_empty() {
            status.copying = Some(CopyStatus::default());
        }
        status
    }
}

fn breached(breach: Breach) -> Exit {
    tracing::error!(%breach, "an invariant is broken");
    Exit::failure(breach.to_string())
}
