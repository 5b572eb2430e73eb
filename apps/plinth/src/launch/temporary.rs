//! Separates obstacles to a start that can disappear by themselves from mistakes in the settings.
//!
//! At boot, an address may not be assigned yet, a name may not resolve yet, a port may be taken for a moment, and the
//! clock may be behind the start of a certificate's validity. `plinth.service` restarts a node after exit status 1 and
//! gives up after status 2, so every service reports these with status 1.

use std::process::ExitCode;

use crate::output::{failure, usage};

/// The context of an error that may not recur at the next start, although the settings stay the same.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Temporary(pub(crate) String);

/// Prints why a service cannot start, and returns its exit status.
pub(crate) fn refuse_start(error: &anyhow::Error) -> ExitCode {
    if error.is::<Temporary>() { failure(error) } else { usage(error) }
}
