//! Deliberate bugs that simulations must notice. The real runtime never has them.
//!
//! Each function spoils an input or an output of a decision. A bug that leaves out a whole step is
//! one line at that step.

use plinth_backup::format::Entry;
use plinth_runtime::Runtime;

/// A standby takes each change for a transaction of its own.
pub(crate) fn on_same_transaction<F: Fn(&Entry, &Entry) -> bool>(
    runtime: &Runtime,
    is_same: F,
) -> impl Fn(&Entry, &Entry) -> bool + use<F> {
    let cuts_anywhere = runtime.fault("standby.splits_transactions");
    move |a, b| is_same(a, b) && !cuts_anywhere
}

/// A standby overwrites the state that it serves, instead of staging the next one.
pub(crate) fn on_served_state(runtime: &Runtime, has_state: bool) -> bool {
    has_state && !runtime.fault("standby.reloads_in_place")
}

/// A promoted standby continues below the versions of its primary.
pub(crate) fn on_low_version(runtime: &Runtime, is_too_low: bool) -> bool {
    is_too_low && !runtime.fault("standby.keeps_version")
}

/// A primary overlooks that it has been replaced.
pub(crate) fn on_successor<T>(runtime: &Runtime, successor: Option<T>) -> Option<T> {
    successor.filter(|_| !runtime.fault("standby.primary_ignores_successor"))
}
