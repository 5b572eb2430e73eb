//! Deliberate bugs that simulations must notice. The real runtime never has them.
//!
//! Each function spoils an input or an output of a decision.

use std::time::Duration;

use plinth_api::storage::KeyValue;
use plinth_runtime::Runtime;
use plinth_types::Value;

use crate::cluster::Commit;

/// The lease clock counts the whole `gap` since the last probe, even during an outage, or runs fast or slow.
pub(crate) fn on_clock_step(runtime: &Runtime, step: Duration, gap: Duration) -> Duration {
    if runtime.fault("leases.count_outages") {
        gap
    } else if runtime.fault("leases.fast_clock") {
        step * 2
    } else if runtime.fault("leases.slow_clock") {
        step / 20
    } else {
        step
    }
}

/// Batches renew no lease.
pub(crate) fn on_batches(runtime: &Runtime, rows: &mut [KeyValue]) {
    if runtime.fault("leases.miss_batches") {
        rows.iter_mut().for_each(|row| row.value = Value::default());
    }
}

/// No lease is closed, so the writes of its holder can keep it from ending.
pub(crate) fn on_closing(runtime: &Runtime, closes: bool) -> bool {
    closes && !runtime.fault("leases.never_close")
}

/// A lease that is closed, but still has keys, counts as ended.
pub(crate) fn on_closed(runtime: &Runtime, is_closed: bool) -> bool {
    is_closed && !runtime.fault("leases.report_closed_as_ended")
}

/// No other key is thought to lie between those of a lease.
pub(crate) fn on_adjacent_keys(runtime: &Runtime, are_adjacent: bool) -> bool {
    are_adjacent || runtime.fault("leases.presume_adjacent_keys")
}

/// Detached keys count towards the size at which a removal takes several transactions.
pub(crate) fn on_large_removal(runtime: &Runtime, is_large: bool) -> bool {
    is_large || runtime.fault("leases.count_detached_keys")
}

/// A removal conflicts with every write to its keys, where the storages could check their leases instead.
pub(crate) fn on_leased_clears(runtime: &Runtime, uses_them: bool) -> bool {
    uses_them && !runtime.fault("leases.conflict_with_keys")
}

/// The leader does not sweep.
pub(crate) fn on_sweeping(runtime: &Runtime, sweeps: bool) -> bool {
    sweeps && !runtime.fault("leases.never_sweep")
}

/// A sweep removes the entry of a key that is being attached again.
pub(crate) fn on_sweep(runtime: &Runtime, commit: &mut Commit) {
    if runtime.fault("leases.sweep_without_conflict") {
        commit.reads.clear();
    }
}
