//! Parses the process's arguments and variables, and reports usage errors.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command, CommandFactory as _, FromArgMatches as _};
use plinth_types::ServiceKind;

use super::{Cli, environment, etcd_hints, help, leading_flags, local_url, prefix};
use crate::commands::node::WorkerCommand;
use crate::flags::EtcdArgs;
use crate::output::{ErrorKind, USAGE, note, print_error, set_json_errors};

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

    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for warning in etcd_hints::for_variables(&command, &words, names) {
        note!("plinth: warning: {warning}");
    }
    let mistakes = environment::mistakes(&command, &words, std::env::vars_os());

    let command = environment::without_injected(command, &|name| std::env::var_os(name));
    let command = environment::without_default_cluster_file(command, &words);
    let matches_of = |command: Command| match command.try_get_matches_from(&words) {
        Err(help) if !help.use_stderr() => help.exit(),
        _ if !mistakes.is_empty() => refuse(ErrorKind::Usage, &mistakes.join("\n"), &words),
        result => result.unwrap_or_else(|error| exit(error, &words)),
    };
    let mut matches = matches_of(command.clone());
    if let Some(message) = empty_argument(&command, &matches) {
        refuse(ErrorKind::Usage, &message, &words);
    }

    // Only a command that takes a cluster and names none looks for a local one.
    if has_default_url(&matches) {
        let url = match local_url::find() {
            Ok(url) => url,
            // Should it try a request after all, that fails without reaching any cluster.
            Err(_) if works_without_cluster(&matches) => Some(String::new()),
            Err(error) => refuse(error.kind(), &error.to_string(), &words),
        };
        if let Some(url) = url {
            matches = matches_of(with_default_url(command, url.leak()));
        }
    }

    set_json_errors(has_switch(&matches, "json"));
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| exit(error, &words));
    if let Err(message) = prefix::check(&cli.command) {
        refuse(ErrorKind::Usage, message, &words);
    }
    cli
}

/// Parses the command line of a worker that runs in its foreman's process.
pub(crate) fn parse_worker(words: Vec<OsString>) -> Result<Option<WorkerCommand>, clap::Error> {
    let command = environment::without_injected(Cli::command(), &|name| std::env::var_os(name));
    let cli = Cli::from_arg_matches(&command.try_get_matches_from(words)?)?;
    Ok(worker_of(cli.command))
}

/// Returns the service that a command runs, if that is a worker.
fn worker_of(command: super::Command) -> Option<WorkerCommand> {
    use super::Command;

    let (kind, args) = match command {
        Command::Coordinator(args) => (ServiceKind::Coordinator, args),
        Command::Director(args) => (ServiceKind::Director, args),
        Command::Sequencer(args) => (ServiceKind::Sequencer, args),
        Command::CommitProxy(args) => (ServiceKind::CommitProxy, args),
        Command::Resolver(args) => (ServiceKind::Resolver, args),
        Command::Log(args) => (ServiceKind::Log, args),
        Command::Storage(args) => (ServiceKind::Storage, args),
        Command::Gateway(args) => {
            return Some(WorkerCommand {
                kind: ServiceKind::Gateway,
                args: args.service,
                etcd: args.etcd,
            });
        }
        _ => return None,
    };
    Some(WorkerCommand { kind, args, etcd: EtcdArgs::default() })
}

/// Describes the first setting that is given as an empty word, as from an unset variable. Keys and values, which are
/// the arguments of the type `OsString`, may be empty.
fn empty_argument(command: &Command, matches: &ArgMatches) -> Option<String> {
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        if matches.value_source(id) == Some(ValueSource::CommandLine)
            && matches.try_get_many::<OsString>(id).is_err()
            && matches.get_raw(id).into_iter().flatten().any(|value| value.is_empty())
        {
            let name = argument.get_long().map_or(id.to_uppercase(), |long| format!("--{long}"));
            return Some(format!("{name} is empty; give it a value, or omit it"));
        }
    }

    let (name, inner) = matches.subcommand()?;
    empty_argument(command.find_subcommand(name)?, inner)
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
            has_value(matches, "url")
                && matches.value_source("url") == Some(ValueSource::DefaultValue)
        }
    }
}

fn works_without_cluster(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some(("list" | "verify", inner)) => has_value(inner, "backup"),
        Some(("check", inner)) => has_value(inner, "etcd_client_ca"),
        Some(("lock", inner)) => has_value(inner, "child_of"),
        Some((_, inner)) => works_without_cluster(inner),
        None => false,
    }
}

fn has_value(matches: &ArgMatches, id: &str) -> bool {
    matches!(matches.try_contains_id(id), Ok(true))
}

fn with_default_url(command: Command, url: &'static str) -> Command {
    command
        .mut_args(
            |flag| if flag.get_long() == Some("url") { flag.default_value(url) } else { flag },
        )
        .mut_subcommands(|subcommand| with_default_url(subcommand, url))
}

/// Prints an error and exits. The command line may not have parsed, so its words are searched for `--json`.
fn refuse(kind: ErrorKind, message: &str, words: &[OsString]) -> ! {
    set_json_errors(environment::has_flag(words, "json"));
    print_error(kind, message, None);
    std::process::exit(kind.exit_status().into())
}

/// Prints a usage error of clap with hints, and exits.
fn exit(mut error: clap::Error, words: &[OsString]) -> ! {
    // Someone who types `plinth logs` does not mean to run a log.
    if let Some(ContextValue::Strings(mut names)) = error.remove(ContextKind::SuggestedSubcommand) {
        names.retain(|name| !help::is_service(name));
        if !names.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
        }
    }
    let root = Cli::command();
    let hints = [etcd_hints::for_flags(&root, words), missing_equals_signs(&root, words)].concat();

    if environment::has_flag(words, "json") {
        let mut lines = vec![error.to_string().trim_start_matches("error: ").trim_end().to_owned()];
        lines.extend(hints);
        refuse(ErrorKind::Usage, &lines.join("\n"), words);
    }

    // There is nowhere to report a failure to print.
    let _ = error.print();
    for hint in hints {
        note!("plinth: hint: {hint}");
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
