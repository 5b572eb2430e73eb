//! Output and exit statuses that all commands share.

use std::io::Write as _;
use std::process::ExitCode;

use comfy_table::{ContentArrangement, Table, presets};

/// The exit status of a request that the cluster refuses or of a failure.
pub(crate) const FAILURE: u8 = 1;
/// The exit status of a wrong use.
pub(crate) const USAGE: u8 = 2;

/// An error with what caused it, as one line.
#[must_use]
pub(crate) fn with_sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        source = inner.source();
    }
    text
}

/// Prints what a command has found out. The reader may close the pipe early, as `head` does.
///
/// # Panics
/// It can't be written for another reason.
pub(crate) fn say(text: &dyn std::fmt::Display) {
    if let Err(error) = writeln!(std::io::stdout(), "{text}") {
        assert_eq!(
            error.kind(),
            std::io::ErrorKind::BrokenPipe,
            "can't write to standard output: {error}"
        );
    }
}

/// Says what is wrong with the use of a command.
pub(crate) fn usage(error: &anyhow::Error) -> ExitCode {
    complain(error, USAGE)
}

/// Says why a command failed.
pub(crate) fn failure(error: &anyhow::Error) -> ExitCode {
    complain(error, FAILURE)
}

fn complain(error: &anyhow::Error, status: u8) -> ExitCode {
    eprintln!("error: {error:#}");
    ExitCode::from(status)
}

/// Rows in columns, as wide as the terminal at most.
pub(crate) fn columns<const N: usize>(rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic);
    table.add_rows(rows);
    table.trim_fmt()
}

/// Rows in columns, under a header.
pub(crate) fn listing<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    columns(std::iter::once(header.map(str::to_owned)).chain(rows))
}
