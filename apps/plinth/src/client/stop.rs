//! The errors of the commands for data, and their exit statuses.

use std::io;
use std::process::ExitCode;

use plinth_api::ErrorCode;
use plinth_types::Key;

use super::escapes::escape;
use crate::connection::request::Refused;
use crate::output::{FAILURE, USAGE, note};

/// Why a command ends early.
pub(crate) enum Stop {
    /// There is no such key.
    Missing(Key),
    /// It has got no good answer, or was told nonsense.
    Refused(Refused),
    /// Its output can't be written.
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

/// The exit status, after a word on standard error where there is something to say.
pub(crate) fn end(result: Result<(), Stop>) -> ExitCode {
    let (status, message) = match result {
        Ok(()) => return ExitCode::SUCCESS,
        // The reader has closed the pipe, as `head` does.
        Err(Stop::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            return ExitCode::SUCCESS;
        }
        Err(Stop::Output(error)) => (FAILURE, format!("can't write to standard output: {error}")),
        Err(Stop::Missing(key)) => (FAILURE, format!("there is no key {}", escape(key.as_bytes()))),
        Err(Stop::Refused(refused)) if refused.is(ErrorCode::NotReady) => (
            refused.status,
            format!(
                "{}\nhint: `plinth status` shows why the cluster is unavailable",
                refused.message
            ),
        ),
        Err(Stop::Refused(refused)) => (refused.status, refused.message),
    };
    note!("error: {message}");
    ExitCode::from(status)
}

pub(crate) fn usage(message: String) -> Stop {
    Stop::Refused(Refused::new(USAGE, message))
}
