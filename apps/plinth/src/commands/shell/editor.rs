//! The terminal's side of the shell: a line that can be edited, a history, completion of commands and keys.

use std::path::PathBuf;

use rustyline::completion::Completer;
use rustyline::config::Configurer as _;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{CompletionType, Context, Helper};

/// Lines that the history keeps.
const HISTORY: usize = 1_000;

/// Gives what a line may go on with: from where on it is replaced, and by what.
pub(super) type Complete<'a> = Box<dyn Fn(&str) -> (usize, Vec<String>) + 'a>;

/// Reads lines from a terminal.
pub(super) struct Editor<'a> {
    editor: rustyline::Editor<Completion<'a>, FileHistory>,
    history: Option<PathBuf>,
}

impl<'a> Editor<'a> {
    pub(super) fn new(complete: Complete<'a>) -> rustyline::Result<Editor<'a>> {
        let mut editor = rustyline::Editor::new()?;
        editor.set_max_history_size(HISTORY)?;
        editor.set_history_ignore_space(true);
        editor.set_completion_type(CompletionType::List);
        editor.set_helper(Some(Completion(complete)));
        let history = history_path();
        if let Some(path) = &history {
            // The first time there is none.
            let _ = editor.load_history(path);
        }
        Ok(Editor { editor, history })
    }

    /// The next line; none at the end. Ctrl-C leaves a line and begins another.
    pub(super) fn line(&mut self, prompt: &str) -> rustyline::Result<Option<String>> {
        loop {
            match self.editor.readline(prompt) {
                Ok(line) => {
                    self.editor.add_history_entry(&line)?;
                    self.save();
                    return Ok(Some(line));
                }
                Err(ReadlineError::Interrupted) => {}
                Err(ReadlineError::Eof) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }

    /// Notes the new lines. A history that can't be written is no reason to end.
    fn save(&mut self) {
        use std::os::unix::fs::DirBuilderExt as _;
        let Some(path) = &self.history else { return };
        if let Some(directory) = path.parent() {
            let _ = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
        }
        let _ = self.editor.append_history(path);
    }
}

/// `plinth/history` in the user's state directory.
fn history_path() -> Option<PathBuf> {
    let named = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    let state = named.filter(|path| path.is_absolute());
    let state = state.or_else(|| Some(std::env::home_dir()?.join(".local/state")))?;
    Some(state.join("plinth/history"))
}

struct Completion<'a>(Complete<'a>);

impl Completer for Completion<'_> {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _context: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok((self.0)(line.get(..position).unwrap_or(line)))
    }
}

impl Hinter for Completion<'_> {
    type Hint = String;
}
impl Highlighter for Completion<'_> {}
impl Validator for Completion<'_> {}
impl Helper for Completion<'_> {}
