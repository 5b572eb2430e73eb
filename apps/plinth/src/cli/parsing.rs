//! Parses the process's arguments and variables, and reports usage errors.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command, CommandFactory as _, FromArgMatches as _};

use super::{Cli, environment, etcd_hints, help, leading_flags, local_url, prefix};
use crate::output::{USAGE, fail, note, set_detailed_exit_codes, set_json_errors};

/// Parses the process's arguments, or exits with a usage error.
pub(crate) fn parse() -> Cli {
    let command = Cli::command();
    let words = leading_flags::move_behind_command(&command, std::env::args_os().collect());
    let mut words = prefix::split_value(&command, words);
    let command = if matches!(&words[..], [_, help, all] if help == "help" && all == "--all") {
        words.pop();
        help::complete(command)
    } else {
        help::brief(command)
    };

    let variables = || std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let misspelt = environment::misspelt(&command, variables());
    for warning in [misspelt, etcd_hints::for_variables(&command, &words, variables())].concat() {
        note!("plinth: warning: {warning}");
    }

    let command = environment::without_unset(command, &|name| std::env::var_os(name));
    let command = environment::without_default_cluster_file(command, &words);
    let matches_of = |command: Command| {
        command.try_get_matches_from(&words).unwrap_or_else(|error| exit(error, &words))
    };
    let mut matches = matches_of(command.clone());

    // Only a command that needs a cluster and names none looks for a local one.
    if has_default_url(&matches)
        && let Some(url) = local_url::find()
    {
        matches = matches_of(with_default_url(command, url.leak()));
    }

    set_json_errors(has_switch(&matches, "json"));
    set_detailed_exit_codes(has_switch(&matches, "detailed_exit_codes"));
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| exit(error, &words))
}

/// Parses the command line of a worker that runs in its foreman's process.
pub(crate) fn parse_worker(words: impl Iterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let command = environment::without_unset(Cli::command(), &|name| std::env::var_os(name));
    Cli::from_arg_matches(&command.try_get_matches_from(words)?)
}

fn has_switch(matches: &ArgMatches, id: &str) -> bool {
    matches!(matches.try_get_one::<bool>(id), Ok(Some(true)))
        || matches.subcommand().is_some_and(|(_, inner)| has_switch(inner, id))
}

/// Looks only at the innermost command, because the outer ones have a default even if it names a URL.
fn has_default_url(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some((_, inner)) => has_default_url(inner),
        None => {
            matches!(matches.try_contains_id("url"), Ok(true))
                && matches.value_source("url") == Some(ValueSource::DefaultValue)
        }
    }
}

fn with_default_url(command: Command, url: &'static str) -> Command {
    command
        .mut_args(
            |flag| if flag.get_long() == Some("url") { flag.default_value(url) } else { flag },
        )
        .mut_subcommands(|subcommand| with_default_url(subcommand, url))
}

/// Prints the help or a usage error. The command line did not parse, so its words are searched for `--json`.
fn exit(mut error: clap::Error, words: &[OsString]) -> ! {
    if !error.use_stderr() {
        error.exit();
    }

    // Someone who types `plinth logs` does not mean to run a log.
    if let Some(ContextValue::Strings(mut names)) = error.remove(ContextKind::SuggestedSubcommand) {
        names.retain(|name| !help::is_service(name));
        if !names.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
        }
    }
    let root = Cli::command();
    let hints = [etcd_hints::for_flags(&root, words), missing_equals_signs(&root, words)].concat();

    if words.iter().take_while(|word| *word != "--").any(|word| word == "--json") {
        let mut lines = vec![error.to_string().trim_start_matches("error: ").trim_end().to_owned()];
        lines.extend(hints);
        set_json_errors(true);
        let _ = fail(USAGE, &lines.join("\n"));
    } else {
        // There is nowhere to report a failure to print.
        let _ = error.print();
        for hint in hints {
            note!("plinth: hint: {hint}");
        }
    }
    std::process::exit(USAGE.into())
}

/// Returns a hint for each flag that takes its value only after `=`, and is followed by a separate word.
fn missing_equals_signs(root: &Command, words: &[OsString]) -> Vec<String> {
    let mut command = root;
    let mut hints = Vec::new();
    for (word, next) in words.iter().zip(words.iter().skip(1)) {
        command = command.find_subcommand(word).unwrap_or(command);

        let Some(name) = word.to_str().and_then(|word| word.strip_prefix("--")) else { continue };
        let next = next.to_string_lossy();
        let mut flags = command.get_arguments();
        if flags.any(|flag| flag.get_long() == Some(name) && flag.is_require_equals_set())
            && !next.starts_with('-')
        {
            hints
                .push(format!("the value of --{name} needs an equals sign, as in --{name}={next}"));
        }
    }
    hints
}
