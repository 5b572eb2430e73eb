//! The top-level help, with commands in groups. clap can group only flags.

use clap::Command;

/// Everyday commands come first.
pub(super) const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Data",
        &[
            "get",
            "put",
            "delete",
            "list",
            "watch",
            "add",
            "transaction",
            "lease",
            "lock",
            "shell",
            "export",
            "import",
        ],
    ),
    ("Running a cluster", &["up", "down", "dev", "init", "node"]),
    ("Troubleshooting", &["status", "slow", "top", "du", "events"]),
    (
        "Administration",
        &[
            "config", "nodes", "shards", "members", "layout", "users", "certs", "check", "health",
            "recover", "backup", "restore", "promote", "demote",
        ],
    ),
    ("Tools", &["drill", "bench", "jaeger", "completions", "man", "version"]),
    (
        "Single services, for containers",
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

/// Replaces the flat list of subcommands in the help of `command`.
pub(super) fn grouped(command: Command) -> Command {
    let heading = *command.get_styles().get_header();
    let mut template = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();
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
