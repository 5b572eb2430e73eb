//! Makes `--prefix P`, `--prefix=P` and `P --prefix` select the same keys.
//!
//! Where a command's argument is a key or a prefix, `--prefix` is a switch, as in `etcdctl`. Elsewhere it takes a value.
//!
//! An empty prefix is refused. In `plinth list "$TENANT"` with an unset variable, it would select the keys of all tenants.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use clap::{Arg, ArgAction, Command};

/// Refuses an empty key that `--prefix` turns into a prefix.
pub(super) fn check(command: &super::Command) -> Result<(), &'static str> {
    match command {
        super::Command::Get(args) if args.prefix && args.key.is_empty() => {
            Err("the prefix is empty; to print every key, use `plinth list`")
        }
        super::Command::Watch(args) if args.prefix && args.key.is_empty() && !args.all => {
            Err("the prefix is empty; to watch every key, use `plinth watch --all`")
        }
        _ => Ok(()),
    }
}

/// Adds the switch to a command whose argument is a prefix anyway.
pub(super) fn add_switch(command: Command) -> Command {
    if !command.get_positionals().any(|argument| argument.get_id() == "prefix") {
        return command;
    }
    let switch = Arg::new("is_prefix").long("prefix").action(ArgAction::SetTrue);
    command.arg(switch.requires("prefix").help("Optional before PREFIX, as in the other commands"))
}

/// Turns `--prefix=P` into the switch and an argument, if the command that `words` name has the switch.
pub(super) fn split_value(root: &Command, mut words: Vec<OsString>) -> Vec<OsString> {
    let command = words.get(1).and_then(|name| root.find_subcommand(name));
    let has_switch = command.into_iter().flat_map(Command::get_arguments).any(|flag| {
        flag.get_long() == Some("prefix") && matches!(flag.get_action(), ArgAction::SetTrue)
    });
    if !has_switch || words.iter().any(|word| word == "--") {
        return words;
    }

    let found = words.iter().enumerate().find_map(|(index, word)| {
        let prefix = word.as_bytes().strip_prefix(b"--prefix=")?;
        Some((index, OsStr::from_bytes(prefix).to_owned()))
    });
    if let Some((index, prefix)) = found {
        words[index] = "--prefix".into();
        // The prefix may begin with a hyphen.
        words.extend(["--".into(), prefix]);
    }
    words
}
