//! Deliberate bugs that simulations must notice. The real runtime never has them.
//!
//! Each function spoils an input or an output of a decision. A bug that leaves out a whole step is one line at that step.

use plinth_runtime::Runtime;
use plinth_types::Version;

use crate::quota::Growth;

/// Writes count towards a quota only once a periodic measurement finds them.
pub(crate) fn on_charging(runtime: &Runtime, bytes: u64) -> u64 {
    if runtime.fault("gateway.writes_are_not_charged") { 0 } else { bytes }
}

/// A quota stops counting a write that may still commit.
pub(crate) fn on_doubt(runtime: &Runtime, until: Option<Version>) -> Option<Version> {
    until.filter(|_| !runtime.fault("gateway.late_writes_are_forgotten"))
}

/// A quota takes every put for one that creates its key.
pub(crate) fn on_growth(runtime: &Runtime, growth: Growth) -> Growth {
    if runtime.fault("gateway.updates_create_keys") {
        return Growth { bytes: growth.bytes.max(1), creates: true, ..Growth::default() };
    }
    growth
}

/// The measurements of a full user are discarded.
pub(crate) fn on_measured<T>(runtime: &Runtime, result: Option<T>, is_full: bool) -> Option<T> {
    if is_full && runtime.fault("gateway.quota_stays_full") { None } else { result }
}
