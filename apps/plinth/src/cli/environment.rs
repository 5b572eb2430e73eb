//! Detects misspelt environment variables, as in `/etc/plinth/node.env`.

use std::collections::BTreeSet;

use clap::Command;

/// Variables that only clients, scripts or parent processes use.
const OTHERS: [&str; 3] = ["PLINTH_OPTIONS", "PLINTH_TOKEN", plinth_telemetry::LOG_FILE];

/// Returns a warning for each of `names` that no command reads, but that resembles a variable that one does.
pub(super) fn misspelt(command: &Command, names: impl Iterator<Item = String>) -> Vec<String> {
    let mut known = BTreeSet::from(OTHERS);
    collect(command, &mut known);
    let unknown = names.filter(|name| name.starts_with("PLINTH_") && !known.contains(&**name));
    let warning = |name: String| {
        let distances = known.iter().map(|known| (strsim::osa_distance(known, &name), known));
        let (_, meant) = distances.min().filter(|(distance, _)| *distance <= 2)?;
        Some(format!("unknown variable {name} ignored; did you mean {meant}?"))
    };
    unknown.filter_map(warning).collect()
}

fn collect<'a>(command: &'a Command, known: &mut BTreeSet<&'a str>) {
    known.extend(command.get_arguments().filter_map(|argument| argument.get_env()?.to_str()));
    command.get_subcommands().for_each(|subcommand| collect(subcommand, known));
}
