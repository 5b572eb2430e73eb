//! The errors of the commands for data, and their exit statuses.

use std::io;
use std::process::ExitCode;

use plinth_api::ErrorCode;

use crate::connection::request::{Refused, failed};
use crate::output::{ErrorKind, FAILURE, USAGE, fail};

/// Why a command ends early.
pub(crate) enum Stop {
    /// A request has failed, or an argument is wrong.
    Refused(Refused),
    /// Standard output cannot be written.
    Output(io::Error),
}

impl From<Refused> for Stop {
    fn from(refused: Refused) -> Stop {
        Stop::Refused(refused)
    }
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Stop {
        Stop::Output(error)
    }
}

/// Prints the error of a command, if any, and returns its exit status.
pub(crate) fn end(result: Result<(), Stop>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The reader has closed the pipe, as `head` does.
        Err(Stop::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(Stop::Output(error)) => {
            fail(FAILURE, &format!("can't write to standard output: {error}"))
        }
        Err(Stop::Refused(mut refused)) => {
            if refused.is_from_standby() {
                refused.message +=
                    "\nhint: `plinth get` and `plinth list` read a standby with --stale";
            } else if refused.is(ErrorCode::NotReady) && !refused.awaits_operator() {
                refused.message += "\nhint: `plinth status` shows why the cluster is unavailable";
            }
            failed(refused)
        }
    }
}

/// Fails a report that has these gaps. A person can use the rest, but a script must not take it for the whole.
pub(crate) fn require_complete(gaps: impl IntoIterator<Item = String>) -> Result<(), Stop> {
    let gaps: Vec<String> = gaps.into_iter().collect();
    if gaps.is_empty() {
        return Ok(());
    }

    let message = format!("the report is incomplete: {}", gaps.join("; "));
    Err(Refused::of_kind(ErrorKind::Unavailable, message).into())
}

pub(crate) fn usage(message: String) -> Stop {
    Stop::Refused(Refused::new(USAGE, message))
}
