//! Where the shell's lines come from: a terminal, or a pipe or file.

use std::fmt::Display;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read, Write as _};

use plinth_dump::Decoding;
use plinth_service::BODY_LIMIT;

use super::completion::complete;
use super::editor::Editor;
use crate::connection::request::Refused;
use crate::flags::AskArgs;
use crate::output::FAILURE;

/// The lines of standard input.
pub(super) struct Input<'a> {
    is_terminal: bool,
    editor: Option<Editor<'a>>,
    lines: BufReader<Box<dyn Read>>,
    decoding: Decoding,
}

impl Input<'_> {
    pub(super) fn new(ask: &AskArgs) -> Result<Input<'_>, Refused> {
        let is_terminal = io::stdin().is_terminal();
        // A terminal that can't do it has lines all the same.
        let editor = || Editor::new(Box::new(|line| complete(ask, line))).ok();

        // A script may have a byte-order mark, or be in UTF-16. It is decoded as it arrives,
        // because a pipe may stay open.
        let stdin: Box<dyn Read> = Box::new(io::stdin());
        let (decoding, text) = if is_terminal {
            (Decoding::default(), stdin)
        } else {
            Decoding::begin(stdin).map_err(unreadable)?
        };

        let lines = BufReader::new(text);
        Ok(Input { is_terminal, editor: is_terminal.then(editor).flatten(), lines, decoding })
    }

    /// Whether a person writes them.
    pub(super) const fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Returns the next line, or `None` at the end. A line that cannot be read is an error, or a script would seem to have
    /// succeeded without its rest.
    pub(super) fn line(&mut self, prompt: &str) -> Result<Option<String>, Refused> {
        if let Some(editor) = &mut self.editor {
            return Ok(editor.line(prompt).ok().flatten());
        }
        if self.is_terminal {
            // A terminal that is gone gives no more lines either.
            let _ = write!(io::stdout(), "{prompt}").and_then(|()| io::stdout().flush());
        }

        let mut line = Vec::new();
        let read = self.lines.by_ref().take(BODY_LIMIT as u64 + 1).read_until(b'\n', &mut line);
        match read.map_err(unreadable)? {
            0 => Ok(None),
            // A value may have NULs, but no command begins with one.
            1..=BODY_LIMIT if line.iter().take(2).any(|byte| *byte == 0) => Err(unreadable(
                "it begins with NUL bytes, so the script may be UTF-16 without a byte-order mark; \
                 save it as UTF-8",
            )),
            1..=BODY_LIMIT => {
                self.decoding.check(&line).map_err(unreadable)?;
                String::from_utf8(line)
                    .map(Some)
                    .map_err(|_| unreadable(r"it is not UTF-8; write other bytes as \xNN"))
            }
            _ => Err(unreadable(format!("it exceeds the limit of {BODY_LIMIT} bytes"))),
        }
    }
}

fn unreadable(why: impl Display) -> Refused {
    Refused::new(FAILURE, format!("cannot read a line: {why}"))
}
