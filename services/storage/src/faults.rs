//! Deliberate bugs that simulations must notice. The real runtime never has them.
//!
//! Each function spoils an input or an output of a decision. Most fault points that only choose a legal behaviour, such as
//! small pages or a slow disk, are where that behaviour is. A stream's small sizes are chosen here, because one bug needs them.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::log::{Entry, Generation};
use plinth_api::storage::{RowChanges, TagAssignment};
use plinth_runtime::Runtime;
use plinth_store::data_files::FILES;
use plinth_store::{Batch, Durability, Store as _, StoreError};
use plinth_types::{Key, KeyRange, Version};
use tokio::time::sleep;

use crate::format::history::ReferredFiles;
use crate::format::history::remnants::Extraction;
use crate::format::history::resumption::Resumption;
use crate::format::history::summary::Summary;
use crate::format::large_values::ValueStore;
use crate::refusal::Refusal;
use crate::shard::copy::Copying;
use crate::shard::query::{Found, Query, Streams};
use crate::shard::stream::{Accepted, Stream};
use crate::shard::window::RowBudget;

/// The bugs that a shard has for the length of an assignment.
#[derive(Clone, Copy, Default)]
pub(crate) struct ShardFaults {
    no_range_floors: bool,
    counts_deleted_keys: bool,
    serves_retired: bool,
    skips_old_header: bool,
    summary_forgets_deletions: bool,
}

impl ShardFaults {
    /// Chooses the bugs of a new assignment, and the stream's sizes.
    pub(crate) fn choose(runtime: &Runtime, stream: &mut Stream, is_retired: bool) -> ShardFaults {
        let no_range_floors = runtime.fault("storage.clear_without_floor");
        let is_short = runtime.fault("storage.short_history");
        let has_small_blocks = runtime.fault("storage.short_history");
        let counts_deleted_keys = runtime.fault("storage.counts_deleted_keys");

        // Small sizes are legal. With the usual ones, a simulation has too few keys for any count to be known.
        stream.history_mut().set_short(is_short);
        stream.key_counter_mut().set_small_blocks(has_small_blocks || counts_deleted_keys);

        ShardFaults {
            no_range_floors,
            counts_deleted_keys,
            serves_retired: is_retired && runtime.fault("storage.parent_serves"),
            skips_old_header: runtime.fault("storage.skips_old_header"),
            summary_forgets_deletions: runtime.fault("storage.summary_forgets_deletions"),
        }
    }

    /// Entries are applied as below format level 13: a write ignores the header of the row that it replaces, and keeps no lease rows.
    pub(crate) fn on_entries(self, entries: &mut [Entry]) {
        if self.skips_old_header {
            entries.iter_mut().for_each(|entry| entry.row_fields = false);
        }
    }

    /// Older reads stay allowed where a flush has removed rows without keeping them.
    pub(crate) fn on_flush(self, stream: &mut Stream) {
        if self.no_range_floors {
            stream.history_mut().forget_range_floors();
        }
    }

    /// The known counts ignore deletions: each key that they are about to subtract is added first.
    pub(crate) fn before_flushed(self, stream: &mut Stream) {
        if !self.counts_deleted_keys {
            return;
        }
        let Some(written) = stream.positions().writing() else { return };

        let all = KeyRange::all();
        let changes =
            stream.window().presence_changes(&all, stream.durable().version, written.version);
        let deleted: Vec<Key> =
            changes.filter(|(_, by)| *by == Some(-1)).map(|(key, _)| key.clone()).collect();
        for key in deleted {
            stream.key_counter_mut().change(&key, Some(1), written.version);
        }
    }

    /// The summary of expired changes omits deletions.
    pub(crate) fn on_summary(self, summary: &mut Summary) {
        if self.summary_forgets_deletions {
            summary.forget_deletions();
        }
    }
}

/// The stream joins a new epoch before it is assigned to it, and so keeps the versions that the recovery has discarded.
pub(crate) fn before_assignment(
    runtime: &Runtime,
    stream: &mut Stream,
    assigned: &TagAssignment,
    generation: Generation,
    window_versions: u64,
) {
    if runtime.fault("storage.keep_void") {
        let is_joining = assigned.joining.is_some();
        stream.begin_term(generation, assigned.ranges.clone(), window_versions, is_joining);
    }
}

/// The parent of a split is narrowed to its first child.
pub(crate) fn on_ranges<'a>(
    runtime: &Runtime,
    assigned: &'a TagAssignment,
    waiting_children: &'a [TagAssignment],
) -> &'a [KeyRange] {
    let is_child =
        |child: &&TagAssignment| child.origin.iter().any(|origin| origin.parents == [assigned.tag]);
    match waiting_children.iter().find(is_child) {
        Some(child) if runtime.fault("storage.narrow_parent") => &child.ranges,
        _ => &assigned.ranges,
    }
}

/// A child starts before its parents have reached their end.
pub(crate) fn on_parents_end(runtime: &Runtime, end: Version) -> Version {
    if runtime.fault("storage.child_starts_early") { Version::ZERO } else { end }
}

/// A copy counts as whole as soon as every page has come, and as of the newest page.
pub(crate) fn on_page(runtime: &Runtime, copy: &mut Copying) {
    if runtime.fault("storage.whole_too_early") && copy.has_everything() {
        copy.applied(copy.record().newest);
    }
}

/// The storage stays with a log that has stalled.
pub(crate) async fn before_switching_logs(runtime: &Runtime) {
    if runtime.fault("storage.never_switches_logs") {
        pending::<()>().await;
    }
}

/// Everything that a log has counts as committed.
pub(crate) fn on_accepted(runtime: &Runtime, accepted: &mut Accepted) {
    if runtime.fault("storage.take_all_for_committed") {
        accepted.known_committed = accepted.end;
    }
}

/// Entries are left out.
pub(crate) fn on_applying<'a>(
    runtime: &Runtime,
    entries: impl Iterator<Item = &'a Entry>,
) -> impl Iterator<Item = &'a Entry> {
    entries.filter(move |_| !runtime.fault("storage.skip_entry"))
}

/// Returns the function for the budgets of one entry's transactions. With the bug, they keep no value that they replace.
pub(crate) fn on_budgets(runtime: &Runtime) -> impl Fn(RowBudget) -> RowBudget + use<> {
    let drops_old_rows = runtime.fault("storage.drops_old_rows");
    move |budget| if drops_old_rows { RowBudget { value_bytes: 0, ..budget } } else { budget }
}

/// The logs are told to drop what is committed, although it is not durable here.
pub(crate) fn after_applying(runtime: &Runtime, stream: &Stream, pop: impl FnOnce(Version)) {
    if runtime.fault("storage.pop_above_durable") {
        pop(stream.committed());
    }
}

/// A flush counts as durable without a sync.
pub(crate) fn on_durability(runtime: &Runtime, durability: Durability) -> Durability {
    if runtime.fault("storage.durable_before_sync") { Durability::Buffered } else { durability }
}

/// The rows of a flush are written before its values. Returns the later write of those.
pub(crate) fn on_flush_batch(
    runtime: &Runtime,
    store: &Arc<ValueStore>,
    batch: &mut Batch,
) -> impl Future<Output = Result<(), StoreError>> + use<> {
    let mut late = None;
    if runtime.fault("storage.rows_before_values") {
        let values = batch.0.extract_if(.., |change| change.table() == FILES).collect();
        late = Some((Arc::clone(store), Batch(values))).filter(|(_, values)| !values.is_empty());
    }
    async move {
        let Some((store, values)) = late else { return Ok(()) };
        sleep(Duration::from_millis(500)).await;
        store.write(values, Durability::Synced).await
    }
}

/// Value files are removed although the history refers to them.
pub(crate) fn on_referred_files(runtime: &Runtime, referred: &mut ReferredFiles) {
    if runtime.fault("storage.removes_files_early") {
        referred.clear();
    }
}

/// The reclaimer does not learn of a shortage, and so never rewrites a file that is mostly live.
pub(crate) fn on_shortage(runtime: &Runtime, is_short: bool) -> bool {
    is_short && !runtime.fault("storage.keeps_live_files")
}

/// A repair overlooks the damaged records.
pub(crate) fn on_damaged_records<T>(runtime: &Runtime, records: Vec<T>) -> Vec<T> {
    if runtime.fault("storage.skips_repair") { Vec::new() } else { records }
}

/// A remnant claims to have all changes of its period, but has none.
pub(crate) fn on_extraction(runtime: &Runtime, extraction: &mut Extraction) {
    if runtime.fault("storage.remnants_lack_changes") {
        extraction.forget_segments();
    }
}

/// The disk seems to have no space for history.
pub(crate) fn on_spare_bytes(runtime: &Runtime, bytes: u64) -> u64 {
    if runtime.fault("storage.keeps_no_history") { 0 } else { bytes }
}

/// A read does not wait for its version, or is served at a newer one.
pub(crate) fn on_query<'a>(runtime: &Runtime, streams: impl Streams<'a>, query: &mut Query) {
    if runtime.fault("storage.read_too_early") {
        let applied = streams.map(Stream::version).max().unwrap_or_default();
        query.version = query.version.min(applied);
    }
    query.newest |= runtime.fault("storage.read_newest");
}

/// A retired tag serves reads as if it still had every change: a refused read runs again on copies that are not retired.
pub(crate) fn on_read<'a>(
    result: Result<Found, Refusal>,
    shards: impl Iterator<Item = (&'a Stream, ShardFaults)> + Clone,
    read: impl FnOnce(&[Stream]) -> Result<Found, Refusal>,
) -> Result<Found, Refusal> {
    let is_refused = matches!(result, Err(Refusal::WrongShard(_)));
    if !is_refused || !shards.clone().any(|(_, faults)| faults.serves_retired) {
        return result;
    }

    let mut copies = Vec::new();
    for (stream, faults) in shards {
        let mut copy = stream.clone();
        if faults.serves_retired {
            copy.set_end(None);
        }
        copies.push(copy);
    }
    read(&copies)
}

/// A storage that has left a team reports the team's keys as absent.
pub(crate) fn on_response(
    runtime: &Runtime,
    query: &Query,
    result: Result<Found, Refusal>,
) -> Result<Found, Refusal> {
    match result {
        Err(Refusal::WrongShard(_))
            if query.ranges.is_empty() && runtime.fault("storage.leaver_serves") =>
        {
            let rows = vec![None; query.keys.len()];
            Ok(Found { version: query.version, rows, ..Found::default() })
        }
        result => result,
    }
}

/// A watch reports a value that is applied, but not known to be committed.
pub(crate) fn on_watched_version(runtime: &Runtime, stream: &Stream, version: Version) -> Version {
    if runtime.fault("storage.watch_uncommitted") { stream.version() } else { version }
}

/// No change is late enough to wake the watches of keys.
pub(crate) fn on_waking_after(runtime: &Runtime, version: Version) -> Version {
    if runtime.fault("storage.forget_watches") { Version(u64::MAX) } else { version }
}

/// A watch below the archive's floor is refused, even if its ranges have not changed.
pub(crate) fn on_resumption(
    runtime: &Runtime,
    stream: &Stream,
    after: Version,
    resumption: Result<Resumption, Refusal>,
) -> Result<Resumption, Refusal> {
    if runtime.fault("storage.refuses_quiet_ranges") {
        return Err(stream.history().gone(after));
    }
    resumption
}

/// The feed omits the last change of a response.
pub(crate) fn on_changes(runtime: &Runtime, result: &mut Result<RowChanges, Refusal>) {
    if let Ok(response) = result
        && runtime.fault("storage.feed_skips_change")
    {
        response.changes.pop();
    }
}
