//! `plinth shell`: reads and writes keys line by line, after fdbcli.

mod command;
mod completion;
mod editor;
mod input;
mod session;

use std::process::ExitCode;

use clap::Args;
use plinth_api::gateway::ReadResult;
use plinth_types::{Key, Value};

use self::command::{COMMANDS, Command, parse};
use self::input::Input;
use self::session::Session;
use crate::connection::request::{Refused, failed};
use crate::flags::AskArgs;
use crate::output::escapes::escape;
use crate::output::{FAILURE, USAGE, fail, has_failed, note, say};

/// The flags of `plinth shell`.
#[derive(Args, Clone, Debug)]
pub struct ShellArgs {
    /// Which cluster to ask
    #[command(flatten)]
    pub ask: AskArgs,
}

/// Carries out lines until they end. What a pipe or a file says ends with the first line that fails.
pub(crate) fn shell(args: &ShellArgs) -> ExitCode {
    let mut session = Session::new(&args.ask);
    let mut input = match Input::new(&args.ask) {
        Ok(input) => input,
        Err(refused) => return failed(refused),
    };
    loop {
        let line = match input.line(prompt(&session)) {
            Ok(Some(line)) => line,
            Ok(None) => break,
            Err(refused) => return failed(refused),
        };

        match carry_out(&mut session, &line) {
            Ok(true) if has_failed() => {
                let _ = session.reset();
                return ExitCode::from(FAILURE);
            }
            Ok(true) => {}
            Ok(false) => break,
            Err(refused) => {
                let has_own_status = refused.status != FAILURE;
                let status = failed(refused);
                if !input.is_terminal() {
                    // A wrong line is not a wrong use of `plinth shell`.
                    return if has_own_status { ExitCode::from(FAILURE) } else { status };
                }
            }
        }
    }
    if session.reset().is_ok() {
        if !input.is_terminal() {
            return fail(FAILURE, "the script ended without commit; its transaction was discarded");
        }
        note!("plinth: the open transaction was discarded");
    }
    ExitCode::SUCCESS
}

/// Says whether a transaction is open.
const fn prompt(session: &Session<'_>) -> &'static str {
    if session.is_open() { "plinth (open)> " } else { "plinth> " }
}

/// Does what a line says; whether there may be more.
fn carry_out(session: &mut Session<'_>, line: &str) -> Result<bool, Refused> {
    match parse(line).map_err(|why| Refused::new(USAGE, why))? {
        None => {}
        Some(Command::Exit) => return Ok(false),
        Some(Command::Help) => say(&help()),
        Some(Command::Begin) => session.begin()?,
        Some(Command::Reset) => session.reset()?,
        Some(Command::Commit) => {
            say(&format_args!("committed at {}", session.commit()?));
        }
        Some(Command::Steps(steps)) => {
            let (reads, version) = session.step(*steps)?;
            reads.iter().for_each(show);
            if let Some(version) = version {
                say(&format_args!("committed at {version}"));
            }
        }
    }
    Ok(true)
}

fn show(read: &ReadResult) {
    let line = |key: &Key, value: &Value| {
        say(&format_args!("{} is {}", quoted(key.as_bytes()), quoted(value.as_bytes())));
    };
    match read {
        ReadResult::Key { key, value: Some(value), .. } => line(key, value),
        ReadResult::Key { key, value: None, .. } => {
            say(&format_args!("{} has no value", quoted(key.as_bytes())));
        }
        ReadResult::Range { items, more, .. } => {
            items.iter().for_each(|item| line(&item.key, &item.value));
            if *more {
                say(&"more keys follow; raise the limit to see them");
            }
        }
    }
}

/// As a line of the shell takes it again.
fn quoted(bytes: &[u8]) -> String {
    format!("\"{}\"", escape(bytes).replace('"', "\\\""))
}

fn help() -> String {
    let rows = COMMANDS.map(|(name, takes, does)| [format!("{name} {takes}"), does.to_owned()]);
    let words = "Quote words that contain spaces; JSON needs no quotes. \\xNN is a byte. Outside a transaction, each command commits at once.";
    format!("{}\n{words}", crate::output::columns(rows))
}
