//! Output and exit statuses that all commands share.
//!
//! Anything that may contain a key, a value or a reason is printed through this module, which escapes control characters.

pub(crate) mod backups;
pub(crate) mod cells;
mod error;
pub(crate) mod escapes;
pub(crate) mod following;
mod optimisation;
pub(crate) mod progress;
mod standby;
mod stream;

use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use comfy_table::{ContentArrangement, Table, presets};
pub(crate) use plinth_node::errors::with_sources;
use plinth_telemetry::escape_controls;

pub(crate) use error::{ErrorKind, print_error, set_json_errors};
pub(crate) use optimisation::slow_build_notice;
pub(crate) use standby::standby_role;
pub(crate) use stream::{Stream, stderr, stdout};

/// The exit status of a failure that no other [`ErrorKind`] describes.
pub(crate) const FAILURE: u8 = 1;
/// The exit status of a wrong use.
pub(crate) const USAGE: u8 = 2;

/// Appended to a link to a trace, this makes Jaeger select the system transaction and collapse the other steps.
pub(crate) const FIND_SYSTEM_TRANSACTION: &str = "?uiFind=system_transaction";
/// The same for a start from storage. Jaeger scrolls to the first match, so selecting the founding
/// too keeps the reads of the storages in view.
pub(crate) const FIND_BOOTSTRAP_STEPS: &str = "?uiFind=found_group%20system_transaction";

/// Prints a line to standard error. Unlike `eprintln!`, it does not panic if that is full or closed.
macro_rules! note {
    ($($argument:tt)*) => {
        $crate::output::write_note(format_args!($($argument)*))
    };
}
pub(crate) use note;

/// Implements [`note!`]. A failure is ignored, because there is nowhere left to report it.
pub(crate) fn write_note(text: std::fmt::Arguments<'_>) {
    let _ = writeln!(stderr(), "{text}");
}

/// Set once [`say`] has lost output.
static OUTPUT_FAILED: AtomicBool = AtomicBool::new(false);

/// Prints a line of a command's result. The reader may close the pipe early, as `head` does.
///
/// Any other failure, such as a full disk, is reported once and makes [`has_failed`] true. The command continues, so
/// that it does not leave a change half done.
pub(crate) fn say(text: &dyn std::fmt::Display) {
    if let Err(error) = writeln!(stdout(), "{text}")
        && error.kind() != std::io::ErrorKind::BrokenPipe
        && !OUTPUT_FAILED.swap(true, Ordering::Relaxed)
    {
        let _ = fail(FAILURE, &format!("can't write to standard output: {error}"));
    }
}

/// Returns true if [`say`] has lost output, in which case the process must not exit with 0.
pub(crate) fn has_failed() -> bool {
    OUTPUT_FAILED.load(Ordering::Relaxed)
}

/// Says what is wrong with the use of a command.
pub(crate) fn usage(error: &anyhow::Error) -> ExitCode {
    fail(USAGE, &format!("{error:#}"))
}

/// Says why a command failed.
pub(crate) fn failure(error: &anyhow::Error) -> ExitCode {
    fail(FAILURE, &format!("{error:#}"))
}

/// Prints an error that does not come from the cluster, and returns the exit status.
pub(crate) fn fail(status: u8, message: &str) -> ExitCode {
    print_error(if status == USAGE { ErrorKind::Usage } else { ErrorKind::Failed }, message, None);
    ExitCode::from(status)
}

/// Formats a number of bytes, as in `230.0 MB`.
pub(crate) fn size(bytes: u64) -> String {
    let units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    match units.into_iter().find(|(scale, _)| bytes as f64 >= *scale) {
        Some((scale, unit)) => format!("{:.1} {unit}", bytes as f64 / scale),
        None => format!("{bytes} B"),
    }
}

/// Formats a number of seconds, as in `5 min`.
pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a status line, after a bar if the percentage is known.
pub(crate) fn progress_line(percent: Option<u32>, status: &str) -> String {
    const WIDTH: usize = 30;
    let Some(percent) = percent.map(|percent| percent.min(100)) else { return status.to_owned() };
    let filled = "#".repeat(WIDTH * percent as usize / 100);
    format!("[{filled:-<WIDTH$}] {percent:>3}%  {status}")
}

/// Replaces the status line on standard error, if that is a terminal. An empty line erases it.
pub(crate) fn redraw(line: &str) {
    let mut stderr = std::io::stderr();
    if stderr.is_terminal() {
        // A terminal that has gone away must not end the command.
        let _ = write!(stderr, "\r\x1b[K{}", escape_controls(line, &[]));
    }
}

/// Rows in columns, as wide as the terminal at most. Line feeds in a cell are escaped too, or it could forge a row.
pub(crate) fn columns<const N: usize>(rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    let arrangement = arrangement_for(table.width());
    table.load_style(presets::NOTHING).set_content_arrangement(arrangement);
    table.add_rows(
        rows.into_iter().map(|row| row.map(|cell| escape_controls(&cell, &[]).into_owned())),
    );
    table.trim_fmt()
}

/// Wraps cells only if the terminal's width is known. A terminal whose size was never set, as under `script`, reports 0.
const fn arrangement_for(width: Option<u16>) -> ContentArrangement {
    match width {
        None | Some(0) => ContentArrangement::Disabled,
        Some(_) => ContentArrangement::Dynamic,
    }
}

/// Rows in columns, under a header.
pub(crate) fn listing<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    columns(std::iter::once(header.map(str::to_owned)).chain(rows))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    #[test]
    fn a_terminal_of_width_zero_wraps_nothing() {
        let lines = |width: u16| {
            let mut table = Table::new();
            table.load_style(presets::NOTHING).set_width(width);
            table.set_content_arrangement(arrangement_for(Some(width)));
            table.add_row(["node", "coordinator-1, director-1, sequencer-1"]);
            table.trim_fmt().lines().count()
        };
        assert_eq!(lines(0), 1);
        assert!(lines(30) > 1);
    }

    /// The words of each line, so that columns may have any width.
    pub(crate) fn words(text: &str) -> Vec<String> {
        text.lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .filter(|line| !line.is_empty())
            .collect()
    }
}
