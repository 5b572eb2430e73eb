//! Refuses environment variables that are empty or misspelt.
//!
//! A command that ignored them would fall back to a default. After a failed substitution in a script, `PLINTH_URL=""`
//! would select the local cluster, and `PLINTH_TOKEN_FILE=""` its administrator.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Arg, Command};

use crate::files::data_dir;

/// Variables that resemble those of flags, but belong to Compose or to a parent process.
const OTHERS: [&str; 2] = ["PLINTH_ETCD_HOST", plinth_telemetry::LOG_FILE];

/// Returns true for the values that Kubernetes supplies although nobody has set them. A missing label yields an empty
/// zone, and a Service named `plinth-etcd` yields `PLINTH_ETCD_PORT=tcp://…`.
fn is_injected(name: &OsStr, value: &OsStr) -> bool {
    let is_port = name.as_encoded_bytes().ends_with(b"_PORT");
    let is_address = value.as_encoded_bytes().starts_with(b"tcp://");
    (is_port && is_address) || (name == "PLINTH_ZONE" && value.is_empty())
}

/// Makes all commands ignore the variables that Kubernetes has injected.
pub(super) fn without_injected(
    command: Command,
    read: &dyn Fn(&OsStr) -> Option<OsString>,
) -> Command {
    let is_unset = |name: &OsStr| read(name).is_some_and(|value| is_injected(name, &value));
    command
        .mut_args(|flag| if flag.get_env().is_some_and(is_unset) { flag.env(None) } else { flag })
        .mut_subcommands(|subcommand| without_injected(subcommand, read))
}

/// Makes `plinth node` with `--join` ignore a `PLINTH_CLUSTER_FILE` that does not exist, such as the default of the package's
/// unit. If the file exists, the node may belong to its cluster, so the two settings still conflict.
pub(super) fn without_default_cluster_file(command: Command, words: &[OsString]) -> Command {
    let joins = has_flag(words, "join") || std::env::var_os("PLINTH_JOIN").is_some();
    let Some(file) = std::env::var_os("PLINTH_CLUSTER_FILE") else { return command };

    if joins && matches!(Path::new(&file).try_exists(), Ok(false)) {
        return command
            .mut_subcommand("node", |node| node.mut_arg("cluster_file", |flag| flag.env(None)));
    }
    command
}

/// Returns true if `words` have the flag with this long name.
pub(super) fn has_flag(words: &[OsString], long: &str) -> bool {
    let mut flags = words.iter().map(|word| word.to_string_lossy()).take_while(|word| word != "--");
    flags.any(|word| word.strip_prefix("--").and_then(|rest| rest.split('=').next()) == Some(long))
}

/// Returns an error message for each variable that the command of `words` would read but that is empty, and for each
/// unknown variable that resembles a setting which the command lacks.
pub(super) fn mistakes(
    root: &Command,
    words: &[OsString],
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Vec<String> {
    let variables: BTreeMap<String, OsString> = variables
        .filter(|(name, value)| !is_injected(name, value))
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
        .collect();
    let mut known = BTreeSet::from(OTHERS);
    collect(root, &mut known);

    // The parent of a node or worker has been checked. A mistake that does not concern it must not stop its children.
    let is_child = variables.contains_key(plinth_telemetry::LOG_FILE);

    let mut messages = Vec::new();
    for (read, flag) in read_variables(root, words) {
        match variables.get(read) {
            // A flag does not excuse this, because a node's workers inherit the variable but not every flag.
            Some(value) if value.is_empty() => {
                messages.push(format!("{read} is empty; give it a value, or unset it"));
            }
            None if !is_child && !has_flag(words, flag) => {
                let unknown = variables.keys().filter(|name| !known.contains(name.as_str()));
                for name in unknown.filter(|name| resembles(name, read)) {
                    messages.push(format!("unknown variable {name}; set {read}, or unset {name}"));
                }
            }
            _ => {}
        }
    }
    messages
}

/// Returns the variables that the command of `words` reads, each with the flag that overrides it.
fn read_variables<'a>(root: &'a Command, words: &[OsString]) -> BTreeMap<&'a str, &'a str> {
    let mut flags: Vec<&Arg> = Vec::new();
    let mut command = root;
    for word in words.iter().skip(1) {
        if let Some(inner) = command.find_subcommand(word) {
            flags.extend(inner.get_arguments());
            command = inner;
        }
    }

    let mut read: BTreeMap<&str, &str> = flags
        .into_iter()
        .filter_map(|flag| Some((flag.get_env()?.to_str()?, flag.get_long()?)))
        .collect();
    if read.contains_key("PLINTH_URL") {
        read.insert(data_dir::VARIABLE, "url");
    }
    read
}

/// Recognizes a typing error, and a name with or without the ending `_FILE`, such as `PLINTH_TOKEN`.
fn resembles(name: &str, known: &str) -> bool {
    let [Some(name), Some(known)] = [name, known].map(|it| it.strip_prefix("PLINTH_")) else {
        return false;
    };

    // Two edits turn a short name into an unrelated one, such as `ZONE` into `HOME`.
    let edits = if known.len() <= 4 { 1 } else { 2 };
    strsim::osa_distance(name, known) <= edits
        || name.trim_end_matches("_FILE") == known.trim_end_matches("_FILE")
}

fn collect<'a>(command: &'a Command, known: &mut BTreeSet<&'a str>) {
    known.extend(command.get_arguments().filter_map(|argument| argument.get_env()?.to_str()));
    command.get_subcommands().for_each(|subcommand| collect(subcommand, known));
}
