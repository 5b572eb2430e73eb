//! Confirms a command that deletes, overwrites or stops something. All such commands ask in this one way.
//!
//! Whoever types the command sees its effect and the cluster, and is asked. A script is never
//! asked, even on a terminal, because nobody may be there to answer.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};

use rustix::process::{getpid, getppid, getsid};
use rustix::termios::tcgetpgrp;

use super::request::{ANSWER, Refused, request};
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::{FAILURE, Stream, note, stderr};

/// Asks whoever has typed the command. A script proceeds.
///
/// `effect` completes the sentence "this would …", or returns `None` if nothing would be lost. It is called only to ask, so
/// its requests cost a script nothing.
pub(crate) fn confirm(
    ask: &AskArgs,
    flags: ConfirmArgs,
    effect: impl FnOnce() -> Result<Option<String>, Refused>,
) -> Result<(), Refused> {
    if flags.yes || !is_typed() {
        return Ok(());
    }

    match effect()? {
        Some(effect) => prompt(&describe(ask, &effect)),
        None => Ok(()),
    }
}

/// As [`confirm`], but refuses a script that lacks `--yes`. This is for the loss of a whole shard, of all keys, or of
/// clients' access.
pub(crate) fn confirm_even_in_scripts(
    ask: &AskArgs,
    flags: ConfirmArgs,
    effect: impl FnOnce() -> Result<String, Refused>,
) -> Result<(), Refused> {
    if flags.yes {
        return Ok(());
    }

    let description = describe(ask, &effect()?);
    if is_typed() {
        return prompt(&description);
    }
    let message = format!("{description}\nhint: nothing was changed; repeat with --yes to proceed");
    Err(Refused::new(FAILURE, message))
}

/// Returns true if the command was typed at a shell's prompt.
///
/// An interactive shell makes each command the leader of the terminal's foreground process group. A script's commands stay
/// in the script's group. The command of `ssh -t` or `docker run -t` leads the whole session, and may be a script's too.
/// With `docker run --init`, process 1 puts the command in the foreground instead.
/// `sudo` runs its command like an interactive shell, whoever has called it.
fn is_typed() -> bool {
    let own = getpid();
    let of_sudo = std::env::var("SUDO_COMMAND").unwrap_or_default();
    let is_run_by_sudo = of_sudo.split(' ').any(|word| word.ends_with("/plinth"));

    !is_run_by_sudo
        && getppid().is_some_and(|parent| !parent.is_init())
        && tcgetpgrp(io::stdin()) == Ok(own)
        && getsid(None).is_ok_and(|session| session != own)
}

fn describe(ask: &AskArgs, effect: &str) -> String {
    // A gateway nests the coordinator's status. The id is unknown to a user who may not read the status.
    let status = request(ask, "/v1/status", None, ANSWER).unwrap_or_default();
    match status["coordinator"]["cluster"].as_str().or(status["cluster"].as_str()) {
        Some(id) => format!("in cluster {id} at {}, this would {effect}", ask.url),
        None => format!("in the cluster at {}, this would {effect}", ask.url),
    }
}

fn prompt(description: &str) -> Result<(), Refused> {
    note!("plinth: {description}");

    // A terminal that fails has not agreed.
    let mut answer = String::new();
    let _ = show_question(description).and_then(|()| io::stdin().read_line(&mut answer));
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        Ok(())
    } else {
        Err(Refused::new(FAILURE, "not confirmed; nothing was changed".to_owned()))
    }
}

fn show_question(description: &str) -> io::Result<()> {
    const QUESTION: &str = "Continue? [y/N] ";
    if io::stderr().is_terminal() {
        return write!(stderr(), "{QUESTION}");
    }

    // Standard error goes to a log, as with `2>&1 | tee`, and the person may not see it.
    let mut terminal = Stream::new(File::options().write(true).open("/dev/tty")?);
    write!(terminal, "plinth: {description}\n{QUESTION}")
}
