//! The top-level help, with commands in groups. clap can group only flags.

use clap::Command;

/// Everyday commands come first.
pub(super) const GROUPS: [(&str, &[&str]); 10] = [
    ("Keys", &["get", "put", "delete", "list", "watch", "add", "transaction", "shell"]),
    ("Leases and locks", &["lease", "lock"]),
    ("A local cluster", &["up", "down", "dev", "drill"]),
    ("Deployment", &["init", "node", "certs"]),
    ("Troubleshooting", &["status", "events", "slow", "top", "du", "health", "check"]),
    ("Administration", &["config", "users", "nodes", "members", "shards", "layout", "read-only"]),
    ("Copies of the data", &["backup", "restore", "export", "import", "follow", "compare"]),
    ("Disasters", &["promote", "demote", "recover"]),
    ("Tools", &["bench", "jaeger", "completions", "man", "version"]),
    (
        SERVICES,
        &[
            "coordinator",
            "director",
            "foreman",
            "sequencer",
            "commit-proxy",
            "resolver",
            "log",
            "storage",
            "gateway",
        ],
    ),
];

/// The group that only the complete help lists, because a node starts these commands itself.
const SERVICES: &str = "Single services, for containers";

const OPENING: &str = "{about}\n\n{usage-heading} {usage}\n\n";

const CLOSING: &str = "
Commands connect to a local cluster, or to the one in --url or PLINTH_URL.

  plinth help COMMAND  describes a command and its flags
  plinth help --all    describes all commands, including the single services
  plinth --version     prints the version";

/// Returns true if the command runs a single service.
pub(super) fn is_service(name: &str) -> bool {
    GROUPS.iter().any(|(title, names)| *title == SERVICES && names.contains(&name))
}

/// Gives `command` a help that fits 24 lines of 80 columns, with one line for each group.
pub(super) fn brief(command: Command) -> Command {
    let heading = *command.get_styles().get_header();
    let mut template = OPENING.to_owned();
    for (title, names) in GROUPS.into_iter().filter(|(title, _)| *title != SERVICES) {
        let padding = " ".repeat(20 - title.len());
        template += &format!("{heading}{title}:{heading:#}{padding}{}\n", names.join(", "));
    }
    command.help_template(template + CLOSING)
}

/// Gives `command` the help of `plinth help --all`, with one line for each command.
pub(super) fn complete(command: Command) -> Command {
    let heading = *command.get_styles().get_header();
    let mut template = OPENING.to_owned();
    for (title, names) in GROUPS {
        template += &format!("{heading}{title}:{heading:#}\n");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {:<13} {about}\n", subcommand.get_name());
        }
        template.push('\n');
    }
    template += &format!("{heading}Options:{heading:#}\n{{options}}\n\n");
    command.help_template(template + "Run `plinth help COMMAND` for the flags of a command.")
}
