//! Progress and summaries of exports and imports.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use plinth_dump::Record;
use tokio::time::Instant;

use crate::output::{progress_line, redraw, size};

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// An amount of data.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) keys: u64,
    /// Bytes of keys and values.
    pub(crate) bytes: u64,
}

impl Totals {
    pub(crate) fn count(&mut self, record: &Record) {
        self.keys += 1;
        self.bytes += (record.key.0.len() + record.value.0.len()) as u64;
    }
}

impl std::fmt::Display for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", counted(self.keys, "key"), size(self.bytes))
    }
}

/// Formats a number with its noun, as in `1 key` and `2 keys`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A status line on standard error, if that is a terminal. It is erased when dropped.
pub(crate) struct Progress {
    is_visible: bool,
    started: Instant,
    drawn: Instant,
}

impl Progress {
    pub(crate) fn new(is_wanted: bool) -> Progress {
        let now = Instant::now();
        Progress { is_visible: is_wanted && io::stderr().is_terminal(), started: now, drawn: now }
    }

    /// Redraws the line, at most five times a second. A bar is shown if `percent` is known.
    pub(crate) fn show(&mut self, percent: Option<u64>, status: impl FnOnce() -> String) {
        if !self.is_visible || self.drawn.elapsed() < REDRAW_INTERVAL {
            return;
        }
        self.drawn = Instant::now();
        let status = format!("{}, {} s", status(), self.started.elapsed().as_secs());
        redraw(&progress_line(percent.map(|percent| percent.min(100) as u32), &status));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_visible {
            redraw("");
        }
    }
}
