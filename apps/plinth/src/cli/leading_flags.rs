//! Accepts the connection flags before the command, as in `plinth --url HOST:PORT get KEY`.
//!
//! They are moved behind the command before parsing. With clap's global flags every command would accept them, and
//! `plinth --url HOST:PORT down` would ignore the address and stop the local cluster.

use std::ffi::OsString;

use clap::{Arg, Args as _, Command};

use crate::flags::AskArgs;

/// Returns the flags as the top-level help and the completions show them.
pub(super) fn flags() -> Vec<Arg> {
    let command = AskArgs::augment_args(Command::new("plinth"));
    // A variable would count as an argument, and a bare `plinth` would no longer print the help.
    command.get_arguments().map(|flag| flag.clone().global(false).env(None)).collect()
}

/// Moves the leading flags of `words`, which begin with the program, behind the names of the command and its subcommands.
pub(super) fn move_behind_command(root: &Command, mut words: Vec<OsString>) -> Vec<OsString> {
    let flags = flags();
    let mut flags_end = 1;
    while let Some(word) = words.get(flags_end).map(|word| word.to_string_lossy()) {
        let Some(long) = word.strip_prefix("--") else { break };
        let name = long.split_once('=').map_or(long, |(name, _)| name);
        let Some(flag) = flags.iter().find(|flag| flag.get_long() == Some(name)) else { break };
        let value_follows = flag.get_action().takes_values() && name == long;
        flags_end += 1 + usize::from(value_follows);
    }
    let (mut command, mut names_end) = (root, flags_end);
    while let Some(inner) = words.get(names_end).and_then(|word| command.find_subcommand(word)) {
        (command, names_end) = (inner, names_end + 1);
    }
    if names_end > flags_end {
        words[1..names_end].rotate_left(flags_end - 1);
    }
    words
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::cli::Cli;

    fn moved(line: &str) -> Vec<OsString> {
        move_behind_command(&Cli::command(), line.split(' ').map(OsString::from).collect())
    }

    #[test]
    fn leading_flags_go_to_the_command() {
        for (line, expected) in [
            ("plinth --url a:1 --json get get", "plinth get --url a:1 --json get"),
            ("plinth --url=a:1 config set logs=5", "plinth config set --url=a:1 logs=5"),
            ("plinth --ca get put -- k v", "plinth put --ca get -- k v"),
            ("plinth --json drill kill", "plinth drill kill --json"),
            ("plinth put k --json", "plinth put k --json"),
            ("plinth --url a:1 --help", "plinth --url a:1 --help"),
            ("plinth --url", "plinth --url"),
        ] {
            assert_eq!(moved(line), expected.split(' ').collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_command_without_the_flag_refuses_it() {
        let error = Cli::try_parse_from(moved("plinth --url a:1 down")).unwrap_err();
        assert!(error.to_string().contains("unexpected argument '--url'"), "{error}");
    }
}
