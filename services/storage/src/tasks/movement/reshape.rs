//! The two writes that add or remove shards. At most one is in flight, and assignments are refused meanwhile.
//!
//! **Handover.** At a split or merge the children take over the rows of their parents; no row is copied. The assignment
//! names the children before their layout is recorded, and it may never be, so they wait in memory only. A parent has no
//! mutation after the children's recovery version. Once it is durable at their first version or later, the layout is
//! known to be recorded and the rows are those of the recovery version. One write then removes the parents' positions
//! and places the children there.
//!
//! **Sweep.** When the director orders it, one write deletes the released tags and all rows outside the assignment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plinth_api::Nothing;
use plinth_api::shards::SweepRequest;
use plinth_api::storage::TagAssignment;
use plinth_service::{Exit, Reply};
use plinth_store::record::RecordError;
use plinth_store::{Batch, Durability, Store as _, StoreError};
use plinth_system_config::{Recorded, TagOrigin};
use plinth_types::{KeyRange, RangeSet, Tag, Version};
use tokio::time::Instant;

use crate::faults;
use crate::format::history::archive::Archive;
use crate::format::history::summarizer::{MERGE_READ_BYTES, SummaryPlan};
use crate::format::history::summary::Summary;
use crate::format::records::{self, Position};
use crate::format::tables::{self, USER};
use crate::refusal::Refusal;
use crate::shard::stream::Stream;
use crate::support::background::InFlight;
use crate::support::command::{refuse, respond};
use crate::support::env::{Env, FULL_PAUSE};
use crate::support::shards::{FlushHold, Shard, Shards};
use crate::tasks::statistics::{ObservedWrite, Statistics};

pub(crate) struct Reshaper {
    env: Arc<Env>,
    write: InFlight<ReshapeWrite>,
    /// The time at which a handover that found the disk full is retried.
    retry_at: Option<Instant>,
}

enum Change {
    Handover { parents: BTreeSet<Tag>, children: Vec<Stream> },
    Sweep { tags: Vec<Tag>, reply: Reply<Nothing> },
}

/// The sources of a child's summary. The history of a merged shard begins at the later floor of its parents, so the other
/// parent's changes up to there must be summarized.
struct ChildSummary {
    tag: Tag,
    ranges: Vec<KeyRange>,
    floor: Version,
    parents: Vec<SummaryPlan>,
}

/// A handover or sweep that has finished.
pub(crate) struct ReshapeWrite {
    change: Change,
    /// The number of the assignment from which the write was computed.
    session: u64,
    /// A parent's flush would bring back the position that the handover deletes.
    _holds: Vec<FlushHold>,
    result: Result<(), StoreError>,
}

/// The tags that a handover has replaced, and those that replace them.
pub(crate) struct Reshaped {
    pub(crate) parents: BTreeSet<Tag>,
    pub(crate) children: Vec<Tag>,
}

impl Reshaper {
    pub(crate) fn new(env: Arc<Env>) -> Reshaper {
        Reshaper { env, write: InFlight::new(), retry_at: None }
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.write.len() > 0
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(crate) fn on_timer(&mut self, now: Instant) {
        self.retry_at.take_if(|at| *at <= now);
    }

    /// Begins the handover to all children whose parents have ended.
    pub(crate) fn start_handover(
        &mut self,
        shards: &Shards,
        statistics: &mut Statistics,
        kept: Option<&Recorded>,
    ) -> Result<(), Exit> {
        if self.is_writing() || self.retry_at.is_some() {
            return Ok(());
        }
        let waiting = shards.waiting_children().iter();
        let waiting = waiting.filter_map(|child| Some((child, child.origin.as_ref()?)));
        let ready: Vec<_> =
            waiting.filter(|(child, origin)| self.is_ready(shards, kept, child, origin)).collect();
        if !ready.is_empty() {
            let (batch, summaries, change) = prepare_handover(shards, &ready)
                .map_err(|error| Exit::failure(format!("cannot encode a record: {error}")))?;
            let observed = statistics.observe(&batch);
            let env = Arc::clone(&self.env);
            let batch = self.env.read_disk(move |_| with_summaries(&env, batch, &summaries));
            let store = Arc::clone(&self.env.store);
            self.begin(shards, change, observed, async move {
                store.write(batch.await, Durability::Synced).await
            });
        }
        Ok(())
    }

    fn is_ready(
        &self,
        shards: &Shards,
        kept: Option<&Recorded>,
        child: &TagAssignment,
        origin: &TagOrigin,
    ) -> bool {
        if origin.parents.is_empty() {
            // An abandoned shard's successor deletes rows, so its layout must be known to be recorded.
            let recorded = kept.and_then(|it| it.config.sharding.origin(origin.tag));
            // A storage that was away may still follow the abandoned shard's parent, for the sake of a sibling.
            return recorded == Some(origin) && !shards.has_unfinished_parent(&child.ranges);
        }
        let end = faults::on_parents_end(self.env.runtime(), origin.first_version);
        let has_ended = |parent: &Stream| !parent.is_writing() && parent.durable().version >= end;
        origin.parents.iter().all(|parent| shards.stream(*parent).is_some_and(has_ended))
    }

    /// Begins to delete the released tags. The response follows once that is durable.
    pub(crate) fn sweep(
        &mut self,
        shards: &Shards,
        statistics: &mut Statistics,
        request: &SweepRequest,
        reply: Reply<Nothing>,
    ) {
        let tags = match self.sweepable(shards, request) {
            Ok(tags) if tags.is_empty() => return respond(reply, Ok(Nothing {})),
            Ok(tags) => tags,
            Err(refusal) => return refuse(reply, refusal),
        };
        let mut batch = Batch::new();
        // The ranges of a released tag are not stored, and a current tag may have some of its keys by now.
        let assigned: RangeSet = shards.orders().tags().iter().flat_map(|it| &it.ranges).collect();
        for gap in assigned.gaps(&KeyRange::all()) {
            batch.delete_range(USER, gap.from.0.clone(), tables::end_of(&gap).0);
            tables::delete_values(&mut batch, &gap);
        }
        for tag in &tags {
            records::delete_tag(&mut batch, *tag);
            Archive::delete_segments(&mut batch, *tag);
        }
        let observed = statistics.observe(&batch);
        let write = self.env.store.write(batch, Durability::Synced);
        self.begin(shards, Change::Sweep { tags, reply }, observed, write);
    }

    fn sweepable(&self, shards: &Shards, request: &SweepRequest) -> Result<Vec<Tag>, Refusal> {
        let orders = shards.orders();
        orders.serves(request.epoch)?;
        let assigned: BTreeSet<Tag> = orders.tags().iter().map(|it| it.tag).collect();
        if orders.config_version() > request.config_version || assigned != request.tags {
            return Err(Refusal::Starting("the storage has another assignment"));
        }
        // A tag that is assigned but cannot be followed keeps its records, which show that it is missing.
        let has_left = |it: &&Stream| !assigned.contains(&it.tag()) && it.tag() != Tag::SYSTEM;
        let left = shards.streams().filter(has_left);
        match left.clone().find(|stream| self.is_writing() || stream.is_writing()) {
            Some(stream) => Err(Refusal::Writing(stream.tag())),
            None => Ok(left.map(Stream::tag).collect()),
        }
    }

    fn begin(
        &mut self,
        shards: &Shards,
        change: Change,
        observed: ObservedWrite,
        write: impl Future<Output = Result<(), StoreError>> + Send + 'static,
    ) {
        debug_assert!(!self.is_writing(), "two writes change the set of shards");
        let retired = shards.iter().filter(|it| it.stream.is_retired());
        let (_holds, session) =
            (retired.map(Shard::hold_flushes).collect(), shards.orders().session());
        self.write.push(async move {
            let result = write.await;
            drop(observed);
            ReshapeWrite { change, session, _holds, result }
        });
    }

    pub(crate) async fn written(&mut self) -> ReshapeWrite {
        self.write.next().await
    }

    /// Changes the shards in memory as the write has changed them on disk. Returns the tags of a successful handover.
    pub(crate) fn finish(
        &mut self,
        shards: &mut Shards,
        write: ReshapeWrite,
    ) -> Result<Option<Reshaped>, Exit> {
        // Shards of another assignment could depend on the rows that were just deleted.
        assert_eq!(write.session, shards.orders().session(), "assigned while shards were reshaped");
        match (write.change, write.result) {
            (Change::Handover { parents, children }, Ok(())) => {
                parents.iter().for_each(|parent| shards.remove(*parent));
                let tags = children.iter().map(Stream::tag).collect();
                for child in children {
                    tracing::info!(tag = %child.tag(), version = %child.version(), "a new shard begins");
                    shards.add_child(child)?;
                }
                self.env.mark("storage.succession");
                return Ok(Some(Reshaped { parents, children: tags }));
            }
            (Change::Handover { children, .. }, Err(error)) => {
                self.retry_at = Some(Instant::now() + FULL_PAUSE);
                children.iter().try_for_each(|child| self.env.write_failed(child.tag(), &error))?;
            }
            (Change::Sweep { tags, reply }, Ok(())) => {
                for tag in tags {
                    tracing::info!(%tag, "a shard that has moved away is deleted");
                    self.env.mark("storage.swept");
                    shards.remove(tag);
                }
                respond(reply, Ok(Nothing {}));
            }
            (Change::Sweep { tags, reply }, Err(error)) => {
                tags.iter().try_for_each(|tag| self.env.write_failed(*tag, &error))?;
                refuse(reply, Refusal::Store(error));
            }
        }
        Ok(None)
    }
}

/// Returns the write that puts some children in the place of their parents.
fn prepare_handover(
    shards: &Shards,
    ready: &[(&TagAssignment, &TagOrigin)],
) -> Result<(Batch, Vec<ChildSummary>, Change), RecordError> {
    let mut summaries = Vec::new();
    let (mut batch, mut parents, mut children) = (Batch::new(), BTreeSet::new(), Vec::new());
    for (child, origin) in ready {
        if origin.parents.is_empty() {
            // The successor of an abandoned shard begins empty.
            child.ranges.iter().for_each(|range| tables::delete_keys(&mut batch, child.tag, range));
        }
        let origins = shards.waiting_children().iter().flat_map(|it| &it.origin);
        let siblings = origins.filter(|it| it.parents == origin.parents).count();
        let streams = origin.parents.iter().filter_map(|parent| shards.stream(*parent));
        let archives: Vec<_> =
            streams.clone().map(|it| (it.tag(), it.ranges(), it.archive())).collect();
        let position = Position { epoch: origin.epoch, version: origin.recovery_version };
        let archive = Archive::inherit(&archives, position.version, siblings);
        archive.put_inherited(&mut batch, child.tag)?;
        // Without a summary, the successor of an abandoned shard refuses all earlier watches.
        if !origin.parents.is_empty() {
            let (tag, ranges, floor) = (child.tag, child.ranges.clone(), archive.floor());
            let plan = |parent: &Stream| SummaryPlan {
                read_limit: MERGE_READ_BYTES,
                ..parent.summary_plan(floor)
            };
            summaries.push(ChildSummary {
                tag,
                ranges,
                floor,
                parents: streams.map(plan).collect(),
            });
        }
        records::put_position(&mut batch, child.tag, position)?;
        children.push(Stream::restore(child.tag, position).with_archive(archive));
        parents.extend(&origin.parents);
    }
    let current = shards.orders().tags().iter().filter(|it| !it.is_retired);
    let assigned: RangeSet = current.flat_map(|it| &it.ranges).collect();
    for parent in parents.iter().filter_map(|parent| shards.stream(*parent)) {
        records::delete_tag(&mut batch, parent.tag());
        batch.put(records::META, records::ancestor_key(parent.tag()), Vec::new());
        // This storage may have left one of the children while it was behind.
        for gap in parent.ranges().iter().flat_map(|range| assigned.gaps(range)) {
            tables::delete_keys(&mut batch, parent.tag(), &gap);
        }
    }
    Ok((batch, summaries, Change::Handover { parents, children }))
}

/// Adds the children's summaries to the write of a handover. Blocks. The parents' flushes are held, so their plans stay valid.
fn with_summaries(env: &Env, mut batch: Batch, children: &[ChildSummary]) -> Batch {
    // The children of a split share one read of their parent.
    let mut summaries = BTreeMap::new();
    for plan in children.iter().flat_map(|child| &child.parents) {
        summaries
            .entry((plan.tag, plan.through))
            .or_insert_with(|| env.summarizer.summarize(&*env.store, plan));
    }

    for ChildSummary { tag, ranges, floor, parents } in children {
        let parents = parents.iter().map(|plan| &summaries[&(plan.tag, plan.through)]);
        if let Err(error) = Summary::inherit(parents, ranges, *floor).put(&mut batch, *tag) {
            tracing::error!(%tag, %error, "cannot encode a summary; older watches cannot resume at this replica");
        }
    }
    batch
}
