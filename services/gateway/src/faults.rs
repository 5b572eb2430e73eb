//! Deliberate bugs that simulations must notice. The real runtime never has them.
//!
//! Each function spoils an input or an output of a decision. A bug that leaves out a whole step is one line at that step.
//! `etcd::watch` has its own module for the bugs of its streams.

use plinth_runtime::Runtime;
use plinth_service::Failure;
use plinth_types::Version;

use crate::access::Growth;

/// A caller may write keys outside its grants.
pub(crate) fn on_write_check(
    runtime: &Runtime,
    result: Result<(), Failure>,
) -> Result<(), Failure> {
    if result.is_err() && runtime.fault("gateway.write_unchecked") { Ok(()) } else { result }
}

/// A caller may read keys outside its grants.
pub(crate) fn on_read_check(runtime: &Runtime, result: Result<(), Failure>) -> Result<(), Failure> {
    if result.is_err() && runtime.fault("gateway.read_unchecked") { Ok(()) } else { result }
}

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
        return Growth { bytes: growth.bytes.max(1), creates: true, leased_bytes: 0 };
    }
    growth
}

/// The measurements of a full user are discarded.
pub(crate) fn on_measured<T>(runtime: &Runtime, result: Option<T>, is_full: bool) -> Option<T> {
    if is_full && runtime.fault("gateway.quota_stays_full") { None } else { result }
}

/// A request of etcd's API that is only late gets the error of a gateway that is cut off.
pub(crate) fn on_cut_off(runtime: &Runtime, is_cut_off: bool) -> bool {
    is_cut_off || runtime.fault("gateway.etcd_late_is_no_leader")
}

/// A Txn that keeps losing conflicts does not reserve its keys.
pub(crate) fn on_reserving(runtime: &Runtime, reserves: bool) -> bool {
    reserves && !runtime.fault("gateway.etcd_never_reserve")
}
