//! Deliberate bugs that simulations must notice. The real runtime never has them.
//!
//! Each function spoils an input or an output of a decision. A bug that leaves out a whole step is one line at that step.

use plinth_runtime::Runtime;
use plinth_types::Value;

use crate::format::Entry;

/// A segment lacks its last change.
pub(crate) fn on_segment(runtime: &Runtime, changes: &mut Vec<Entry>) {
    if runtime.fault("backup.skips_change") {
        changes.pop();
    }
}

/// A writer takes the segment of another copy of the cluster for its own.
pub(crate) fn on_foreign_segment(runtime: &Runtime, is_foreign: bool) -> bool {
    is_foreign && !runtime.fault("backup.any_token")
}

/// A snapshot is used to restore a version before its end.
pub(crate) fn on_inside_snapshot(runtime: &Runtime, is_inside: bool) -> bool {
    is_inside && !runtime.fault("backup.restore_inside_snapshot")
}

/// A new cluster overlooks the restore that its original had not finished.
pub(crate) fn on_undo_marker(runtime: &Runtime, marker: Option<Value>) -> Option<Value> {
    marker.filter(|_| !runtime.fault("backup.keeps_half_restore"))
}

/// The undoing of a batch omits its last step.
pub(crate) fn on_undo_steps<T>(runtime: &Runtime, steps: &mut Vec<T>) {
    if runtime.fault("backup.undo_skips_step") {
        steps.pop();
    }
}
