//! Deliberate faults, which the real runtime never has. All but [`on_start`] are bugs that simulations must notice.

use std::collections::VecDeque;

use plinth_api::log::{Assignment, Entry, PullQuery, PushAnswer};
use plinth_runtime::Runtime;
use plinth_store::Durability;
use plinth_types::Version;

use crate::machine::Machine;
pub(crate) use crate::machine::faults::{after_joining, after_keeping};
use crate::records::{Found, Row};
use crate::refusal::Refusal;

/// The last entry cannot be read, as after a power cut. An entry that is known to be committed stays, because its loss would
/// be damage.
pub(crate) fn on_start(runtime: &Runtime, found: &mut Found) {
    if !runtime.fault("log.tear_end") {
        return;
    }

    let heard = found.entries.iter().map(|entry| entry.known_committed).max();
    let known = heard.unwrap_or_default().max(found.state.known_committed);
    if let Some(last) = found.entries.pop_if(|last| last.version > known) {
        found.state.end = last.prev;
        found.torn_end = true;
    }
}

/// The log keeps data that may be void, or discards data that a repeated recovery needs.
pub(crate) fn on_assignment(runtime: &Runtime, machine: &Machine, assignment: &mut Assignment) {
    let Some(keeps) = &mut assignment.keeps else { return };
    if keeps.is_empty() && runtime.fault("log.keeps_void_tail") {
        keeps.extend(machine.holdings().tags);
    } else if !keeps.is_empty() && runtime.fault("log.clears_before_catching_up") {
        keeps.clear();
    }
}

/// The pages that other logs have sent seem empty.
pub(crate) fn on_copies<'a>(
    runtime: &Runtime,
    pages: impl IntoIterator<Item = &'a mut Vec<Entry>>,
) {
    if runtime.fault("log.copy_nothing") {
        pages.into_iter().for_each(Vec::clear);
    }
}

/// As [`on_copies`], for a page that is merged into the log's own entries.
pub(crate) fn on_merged_page(runtime: &Runtime, entries: &mut VecDeque<Entry>) {
    if runtime.fault("log.copy_nothing") {
        entries.clear();
    }
}

/// A locked log acknowledges a push of an earlier epoch.
pub(crate) fn on_refused_push(
    runtime: &Runtime,
    version: Version,
    refusal: Refusal,
) -> Result<PushAnswer, Refusal> {
    if matches!(refusal, Refusal::Stale { .. }) && runtime.fault("log.locked_takes_pushes") {
        return Ok(PushAnswer { durable: version });
    }
    Err(refusal)
}

/// The log confirms every epoch.
pub(crate) fn on_confirmation(runtime: &Runtime, result: &mut Result<(), Refusal>) {
    if runtime.fault("log.confirm_stale") {
        *result = Ok(());
    }
}

/// The log skips what it has dropped instead of reporting it, which would make up for [`after_keeping`].
pub(crate) fn on_pull(runtime: &Runtime, machine: &Machine, query: &mut PullQuery) {
    if runtime.fault("log.forgets_newcomers") {
        query.after = query.after.max(machine.popped(query.tag));
    }
}

/// A write omits the lock, or the entries.
pub(crate) fn on_rows(runtime: &Runtime, rows: &mut Vec<Row>) {
    if runtime.fault("log.lock_not_persisted") {
        rows.retain(|row| !matches!(row, Row::Lock(_)));
    }
    if runtime.fault("log.lose_entry") {
        rows.retain(|row| !matches!(row, Row::Entry(_)));
    }
}

/// A write counts as durable without a sync.
pub(crate) fn on_durability(runtime: &Runtime, durability: &mut Durability) {
    if runtime.fault("log.ack_before_sync") {
        *durability = Durability::Buffered;
    }
}
