//! Prints the error that ends a command: as text, or with `--json` as one line of JSON.
//!
//! Both go to standard error, so that a script never takes an error for a result.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use serde_json::Value;

static IS_JSON: AtomicBool = AtomicBool::new(false);

/// The class of an error. Scripts depend on these names, which `docs/reference/cli.md` lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ErrorKind {
    /// The command line, or a file that it names, is wrong.
    Usage,
    /// A condition does not hold, or a concurrent change has won.
    ConditionFailed,
    /// The key, lease or other object does not exist.
    NotFound,
    /// The cluster rejects the request, and would reject it again.
    Refused,
    /// The cluster cannot serve the request now, and has not applied it.
    Unavailable,
    /// A change may have been applied, or may still be.
    UnknownOutcome,
    /// Any other failure.
    Failed,
}

impl ErrorKind {
    /// Returns the exit status of a failure of this class.
    pub(crate) const fn exit_status(self) -> u8 {
        match self {
            ErrorKind::Failed => super::FAILURE,
            ErrorKind::Usage => super::USAGE,
            ErrorKind::NotFound => 3,
            ErrorKind::ConditionFailed => 4,
            ErrorKind::Unavailable => 5,
            ErrorKind::UnknownOutcome => 6,
            ErrorKind::Refused => 7,
        }
    }
}

#[derive(Serialize)]
struct ErrorLine<'a> {
    error: ErrorKind,
    message: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<&'a Value>,
}

/// Chooses the form of all later errors of this process.
pub(crate) fn set_json_errors(is_json: bool) {
    IS_JSON.store(is_json, Ordering::Relaxed);
}

/// Prints an error. `problem` is the cluster's response, if there was one.
pub(crate) fn print_error(kind: ErrorKind, message: &str, problem: Option<&Value>) {
    let line = if IS_JSON.load(Ordering::Relaxed) {
        serde_json::to_string(&ErrorLine { error: kind, message, problem }).unwrap_or_default()
    } else {
        format!("error: {message}")
    };

    // There is nowhere left to report a failure.
    let _ = writeln!(super::stderr(), "{line}");
}
