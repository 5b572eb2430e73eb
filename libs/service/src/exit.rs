//! The reason and status with which a service exits.

use plinth_types::ServiceRef;

/// How a service ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    /// The exit status that a process of its own would have: 0 is well.
    pub status: u8,
    /// Why.
    pub reason: String,
    /// Which other services have not answered it.
    pub suspects: Vec<ServiceRef>,
    /// True if nothing failed although the status is not 0, as when a split ends an epoch. Selects only the log level.
    pub is_routine: bool,
}

impl Exit {
    /// The status of a panic.
    pub const PANIC: u8 = 101;

    /// An end of this status that nobody else is suspected of.
    #[must_use]
    pub fn new(status: u8, reason: impl Into<String>) -> Exit {
        Exit { status, reason: reason.into(), suspects: Vec::new(), is_routine: false }
    }

    /// It was asked to stop, or had nothing left to do.
    #[must_use]
    pub fn clean() -> Exit {
        Exit::new(0, "stopped")
    }

    /// It failed.
    #[must_use]
    pub fn failure(reason: impl Into<String>) -> Exit {
        Exit::new(1, reason)
    }

    /// It was started wrongly: bad options, a foreign directory.
    #[must_use]
    pub fn usage(reason: impl Into<String>) -> Exit {
        Exit::new(2, reason)
    }

    pub(crate) fn panic(task: &str, message: &str) -> Exit {
        Exit::new(Exit::PANIC, format!("{task} panicked: {message}"))
    }
}
