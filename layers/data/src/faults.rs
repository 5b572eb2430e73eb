//! Deliberate bugs that simulations must notice. The real runtime never has them.
//!
//! Each function spoils an input or an output of a decision. A bug that leaves out a whole step is one line at that step.

use plinth_runtime::Runtime;
use plinth_service::Failure;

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
