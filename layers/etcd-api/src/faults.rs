//! Deliberate bugs that simulations must notice. The real runtime never has them.
//!
//! Each function spoils an input or an output of a decision. A bug that leaves out a whole step is one line at that step.
//! `watch` has its own module for the bugs of its streams.

use plinth_runtime::Runtime;

/// A request of etcd's API that is only late gets the error of a gateway that is cut off.
pub(crate) fn on_cut_off(runtime: &Runtime, is_cut_off: bool) -> bool {
    is_cut_off || runtime.fault("gateway.etcd_late_is_no_leader")
}

/// A Txn that keeps losing conflicts does not reserve its keys.
pub(crate) fn on_reserving(runtime: &Runtime, reserves: bool) -> bool {
    reserves && !runtime.fault("gateway.etcd_never_reserve")
}
