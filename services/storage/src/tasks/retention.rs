//! The expiry of history on disk. This module summarizes a shard's expired changes, and then makes the flush due that
//! deletes them. It also deletes the history of former parents, which have no flushes.
//!
//! If changes expire before their time, the write of the summary also saves those of quiet tenants as
//! [remnants](crate::format::history::remnants). One step at a time adds or deletes remnants.
//!
//! A merge drops the history that only one of its parents has, and has no time to read much of it. A storage with several
//! shards therefore summarizes large segments as soon as they are closed. Their expiry then uses the cached result.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::storage::{HistoryLimits, HoldRequest, HoldUsage};
use plinth_service::Exit;
use plinth_store::{Batch, Durability, Store as _, StoreError};
use plinth_system_config::Recorded;
use plinth_types::{Key, Tag};
use tokio::time::Instant;

use crate::faults;
use crate::format::history::SegmentPart;
use crate::format::history::archive::{Archive, Hold, Retention};
use crate::format::history::remnants::{Extraction, Remnants, tenant_borders};
use crate::format::history::summarizer::{MERGE_READ_BYTES, SummaryPlan};
use crate::format::history::summary::Summary;
use crate::format::records;
use crate::shard::stream::Stream;
use crate::support::background::InFlight;
use crate::support::env::{Env, disk_failed};
use crate::support::shards::Shards;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The size from which a segment is summarized before it expires. A merge can read all smaller ones itself.
const EARLY_SUMMARY_BYTES: u64 = 2 << 20;
/// The fault point at which every segment expires at once, and all keys count as one quiet tenant's.
/// A simulation's usual workloads have no users, and write too little to reach remnants otherwise.
const ONLY_REMNANTS: &str = "storage.keeps_only_remnants";

/// Returns the free bytes above the disk's reserve. History takes no more than that, so it is gone
/// before commits are refused for lack of space.
pub(crate) fn spare_bytes(env: &Env) -> u64 {
    let spare = env.disk_space().map(|disk| disk.free_bytes.saturating_sub(disk.reserve()));
    faults::on_spare_bytes(env.runtime(), spare.unwrap_or(u64::MAX))
}

/// Returns the size up to which a hold lets the history grow. Beyond the usual limit it takes only half of the spare space,
/// because expired history leaves the disk late, and a large one must not use up the space for commits meanwhile.
fn hold_limit(budget_bytes: u64, history_bytes: u64, spare_bytes: u64) -> u64 {
    budget_bytes.min(spare_bytes / 2).max(history_bytes.min(spare_bytes))
}

/// Returns the hold in force, with the limit for all shards together.
pub(crate) fn hold(shards: &Shards, spare_bytes: u64) -> Option<Hold> {
    let history = shards.orders().history();
    let hold = shards.holds().current(Instant::now()).filter(|_| history.ms > 0)?;
    Some(Hold { bytes: hold_limit(hold.bytes, history.bytes, spare_bytes), ..hold })
}

/// Adopts a gateway's report of the holds, and returns the space that they take.
pub(crate) fn adopt_hold(env: &Env, shards: &mut Shards, request: HoldRequest) -> HoldUsage {
    shards.holds_mut().report(request);
    let usage = hold_usage(env, shards);
    env.meters.show_hold(usage);
    usage
}

pub(crate) fn hold_usage(env: &Env, shards: &Shards) -> HoldUsage {
    let Some(hold) = hold(shards, spare_bytes(env)) else { return HoldUsage::default() };
    let held_bytes = shards.sharing().map(|it| it.archive().bytes_after(hold.oldest)).sum();
    let history = HoldUsage { held_bytes, limit_bytes: hold.bytes };

    let held = shards
        .streams()
        .flat_map(|stream| stream.archive().segment_names_after(stream.tag(), hold.oldest));
    shards.holds().garbage.nearer_to_limit(history, held)
}

/// Returns the limits of one tag's archive.
pub(crate) fn limits(env: &Env, shards: &Shards, tag: Tag, spare_bytes: u64) -> Retention {
    let share = |bytes| shards.share(tag, bytes, |stream| stream.archive().bytes());
    let history = shards.orders().history();
    let bytes = share(history.bytes.min(spare_bytes));
    let bytes = if env.fault(ONLY_REMNANTS) { bytes.min(1) } else { bytes };
    let limits = HistoryLimits { bytes, ..history };
    let hold = hold(shards, spare_bytes).map(|hold| Hold { bytes: share(hold.bytes), ..hold });
    Retention { hold, spare_bytes, ..Retention::new(limits, env.context.runtime().unix_ms()) }
}

/// Returns the limits of the whole storage. Without an assignment, the kept configuration has them.
fn storage_limits(shards: &Shards, kept: &Recorded, spare_bytes: u64) -> HistoryLimits {
    let parameters = &kept.config.parameters;
    let HistoryLimits { ms, bytes } = match shards.orders().tags() {
        [] => HistoryLimits { ms: parameters.history_ms, bytes: parameters.history_bytes },
        _ => shards.orders().history(),
    };
    HistoryLimits { ms, bytes: bytes.min(spare_bytes) }
}

/// Prepares to save the changes of quiet tenants from those that a plan summarizes.
fn extraction(
    env: &Env,
    shards: &Shards,
    plan: &SummaryPlan,
    kept: &Recorded,
    retention: &Retention,
) -> Option<Extraction> {
    let archive = shards.stream(plan.tag)?.archive();
    let borders = if env.fault(ONLY_REMNANTS) {
        Arc::from([Key::default()])
    } else {
        tenant_borders(&kept.config)?
    };

    let mut extraction =
        Extraction::new(archive, (plan.tag, &plan.ranges), plan.through, borders, retention)?;
    faults::on_extraction(env.runtime(), &mut extraction);
    Some(extraction)
}

pub(crate) struct HistoryExpiry {
    env: Arc<Env>,
    /// The time of the next check. `None` while there is no history, so that an empty storage sleeps.
    due: Option<Instant>,
    /// Former parents whose history is still on disk.
    ancestors: BTreeSet<Tag>,
    /// Shards whose expired changes are waiting to be summarized. One is read at a time.
    queue: Vec<(SummaryPlan, Option<Extraction>)>,
    /// True while a step that may change the remnants is in flight, or an early summary.
    is_summarizing: bool,
    /// The segments that have been summarized early. Each is read once, even if the cache has evicted its summary.
    summarized_early: BTreeSet<SegmentPart>,
    steps: InFlight<ExpiryStep>,
}

/// A disk operation that has finished.
pub(crate) enum ExpiryStep {
    /// The remnants after an extraction come with the write that stores them.
    Summarized(SummaryPlan, Summary, Option<(Remnants, Batch)>),
    SummaryStored(SummaryPlan, Option<Remnants>, Result<(), StoreError>),
    RemnantsDeleted(Result<(), StoreError>),
    SummarizedEarly,
    AncestorDeleted(Tag, Result<(), StoreError>),
}

impl HistoryExpiry {
    pub(crate) fn new(env: Arc<Env>, ancestors: BTreeSet<Tag>) -> HistoryExpiry {
        HistoryExpiry {
            env,
            due: None,
            ancestors,
            queue: Vec::new(),
            is_summarizing: false,
            summarized_early: BTreeSet::new(),
            steps: InFlight::new(),
        }
    }

    pub(crate) fn add_ancestors(&mut self, parents: BTreeSet<Tag>) {
        self.ancestors.extend(parents);
    }

    pub(crate) fn schedule(&mut self, shards: &Shards) {
        let has_history = |it: &Stream| it.generation().is_some() && it.archive().bytes() > 0;
        let has_leftovers = !self.ancestors.is_empty() || !shards.remnants().is_empty();
        if self.due.is_none() && (has_leftovers || shards.streams().any(has_history)) {
            self.due = Some(Instant::now() + CHECK_INTERVAL);
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.due
    }

    pub(crate) fn on_timer(&mut self, shards: &mut Shards, kept: Option<&Recorded>, now: Instant) {
        if self.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        let bytes = spare_bytes(&self.env);
        let all: Vec<_> =
            shards.iter().map(|it| limits(&self.env, shards, it.tag(), bytes)).collect();
        let plans = shards
            .streams_mut()
            .zip(all)
            .filter_map(|(stream, limits)| stream.check_retention(&limits));
        let plans = plans.collect();
        if !self.is_summarizing {
            self.begin_expiry(shards, plans, kept, bytes);
        }
        if !self.is_summarizing {
            self.summarize_early(shards, bytes);
        }

        let is_unused = |tag: &Tag| shards.streams().all(|it| !it.archive().refers_to(*tag));
        for tag in self.ancestors.extract_if(.., is_unused) {
            let mut batch = Batch::new();
            Archive::delete_segments(&mut batch, tag);
            batch.delete(records::META, records::ancestor_key(tag));
            // No sync is needed: if the write is lost, the ancestor is found again at the next start.
            let write = self.env.store.write(batch, Durability::Buffered);
            self.steps.push(async move { ExpiryStep::AncestorDeleted(tag, write.await) });
        }
    }

    /// Deletes the expired remnants, and then works through the plans.
    fn begin_expiry(
        &mut self,
        shards: &mut Shards,
        plans: Vec<SummaryPlan>,
        kept: Option<&Recorded>,
        spare_bytes: u64,
    ) {
        let Some(kept) = kept else {
            self.queue = plans.into_iter().map(|plan| (plan, None)).collect();
            return self.summarize_next(shards);
        };
        let limits = storage_limits(shards, kept, spare_bytes);
        let retention = Retention::new(limits, self.env.context.runtime().unix_ms());
        for plan in plans {
            let extraction = extraction(&self.env, shards, &plan, kept, &retention);
            self.queue.push((plan, extraction));
        }

        match shards.remnants_mut().expire(limits, retention.now_ms) {
            Some(batch) => {
                // No sync is needed: if the write is lost, the remnants expire again after the next start.
                let write = self.env.store.write(batch, Durability::Buffered);
                self.steps.push(async move { ExpiryStep::RemnantsDeleted(write.await) });
                self.is_summarizing = true;
            }
            None => self.summarize_next(shards),
        }
    }

    fn summarize_next(&mut self, shards: &Shards) {
        // The write of the previous extraction has ended, or was never begun.
        self.env.store.files().end_remnant_appends();
        self.is_summarizing = !self.queue.is_empty();
        let Some((plan, extraction)) = self.queue.pop() else { return };
        let extraction = extraction.map(|extraction| (extraction, shards.remnants().clone()));
        let env = Arc::clone(&self.env);
        self.steps.push(self.env.read_disk(move |store| {
            let summary = env.summarizer.summarize(store, &plan);
            let extracted = extraction.and_then(|(extraction, mut remnants)| {
                let batch = extraction.run(store, &mut remnants).ok()?;
                Some((remnants, batch))
            });
            ExpiryStep::Summarized(plan, summary, extracted)
        }));
    }

    /// Begins to put the summary of one large segment into the cache, if this storage has shards that could be merged.
    fn summarize_early(&mut self, shards: &Shards, spare_bytes: u64) {
        let streams = || shards.streams().filter(|it| it.tag() != Tag::SYSTEM);
        if streams().count() < 2 || self.env.fault("storage.summarizes_late") {
            return;
        }

        let (mut done, mut next) = (BTreeSet::new(), None);
        for stream in streams().filter(|it| it.archive().bytes() >= MERGE_READ_BYTES as u64) {
            let retention = limits(&self.env, shards, stream.tag(), spare_bytes);
            let archive = stream.archive();
            for part in archive.closed_segments(stream.tag(), EARLY_SUMMARY_BYTES, &retention) {
                if self.summarized_early.contains(&part) {
                    done.insert(part);
                } else {
                    next.get_or_insert((stream, part));
                }
            }
        }
        self.summarized_early = done;

        let Some((stream, part)) = next else { return };
        self.summarized_early.insert(part);
        self.is_summarizing = true;
        let plan =
            SummaryPlan { parts: vec![part], will_repeat: true, ..stream.summary_plan(part.last) };
        let env = Arc::clone(&self.env);
        self.steps.push(self.env.read_disk(move |store| {
            drop(env.summarizer.summarize(store, &plan));
            ExpiryStep::SummarizedEarly
        }));
    }

    pub(crate) async fn next_step(&mut self) -> ExpiryStep {
        self.steps.next().await
    }

    pub(crate) fn finish(&mut self, shards: &mut Shards, step: ExpiryStep) -> Result<(), Exit> {
        match step {
            ExpiryStep::Summarized(plan, mut summary, extracted) => {
                let Some(shard) = shards.get(plan.tag).filter(|it| it.stream.is_current(&plan))
                else {
                    self.summarize_next(shards);
                    return Ok(());
                };
                shard.faults.on_summary(&mut summary);

                let (remnants, batch) = extracted.unzip();
                let mut batch = batch.unwrap_or_default();
                summary
                    .put(&mut batch, plan.tag)
                    .map_err(|error| Exit::failure(error.to_string()))?;
                // Writes become durable in order, so the flush that raises the floor syncs this one too.
                let write = self.env.store.write(batch, Durability::Buffered);
                self.steps
                    .push(async move { ExpiryStep::SummaryStored(plan, remnants, write.await) });
            }
            ExpiryStep::SummarizedEarly => self.summarize_next(shards),
            ExpiryStep::RemnantsDeleted(result) => {
                match result {
                    Ok(()) => shards.remnants_mut().forget_expired(),
                    // The next check tries again.
                    Err(StoreError::Full { .. }) => {}
                    Err(error) => return Err(disk_failed(&error)),
                }
                shards.show();
                self.summarize_next(shards);
            }
            ExpiryStep::SummaryStored(plan, remnants, result) => {
                if let Some(remnants) = remnants
                    && result.is_ok()
                {
                    *shards.remnants_mut() = remnants;
                }
                match (result, shards.get_mut(plan.tag)) {
                    (Ok(()), Some(shard)) => shard.stream.expire(&plan),
                    // The next check tries again. If the disk stays full, the history is dropped without a summary.
                    (Ok(()) | Err(StoreError::Full { .. }), _) => {}
                    (Err(error), _) => return Err(disk_failed(&error)),
                }
                self.summarize_next(shards);
            }
            ExpiryStep::AncestorDeleted(_, Ok(())) => {}
            ExpiryStep::AncestorDeleted(tag, Err(error)) => {
                self.ancestors.insert(tag);
                self.env.write_failed(tag, &error)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_yields_to_the_disk_and_never_shortens_the_history() {
        for (spare_bytes, limit) in [(100, 16), (20, 10), (3, 2), (1, 1), (0, 0)] {
            assert_eq!(hold_limit(16, 2, spare_bytes), limit, "{spare_bytes}");
        }
        assert_eq!(hold_limit(1, 2, 100), 2);
    }
}
