//! Names the counterparts of etcd's flags and variables, for those who bring a unit file or a script from etcd.
//!
//! None of them is accepted in place of Plinth's, because few mean exactly the same.

use std::ffi::OsString;

use clap::Command;

/// Flags of etcd, separated by spaces, and what to do instead. A final `*` matches any ending. The first match applies.
type Counterparts = [(&'static str, &'static str)];

/// The flags of the server. Each has a variable, such as `ETCD_DATA_DIR`.
#[rustfmt::skip]
const SERVER: &Counterparts = &[
    ("name", "use --node or PLINTH_NODE"),
    ("data-dir wal-dir", "use --data-dir or PLINTH_DATA_DIR"),
    ("config-file", "use flags or their variables; see `plinth help node`"),
    ("listen-client-urls listen-client-http-urls", "use --etcd-bind or PLINTH_ETCD_BIND, or --etcd-port with `plinth up`"),
    ("advertise-client-urls", "use --etcd-advertise or PLINTH_ETCD_ADVERTISE"),
    ("listen-peer-urls", "use --bind or PLINTH_BIND"),
    ("initial-advertise-peer-urls", "use --advertise or PLINTH_ADVERTISE"),
    ("initial-cluster-state", "omit it; with --join, a node finds out whether the cluster exists"),
    ("initial-cluster-token", "use --secret-file or PLINTH_SECRET_FILE"),
    ("initial-cluster discovery*", "use --join or PLINTH_JOIN"),
    ("trusted-ca-file client-cert-auth", "use --etcd-client-ca or PLINTH_ETCD_CLIENT_CA"),
    ("client-crl-file", "use --etcd-client-crl or PLINTH_ETCD_CLIENT_CRL"),
    ("auto-tls peer-auto-tls", "create certificates with `plinth init --tls`, and use --tls-dir or PLINTH_TLS_DIR"),
    ("cert-file key-file client-cert-file client-key-file peer-*", "use --tls-dir or PLINTH_TLS_DIR"),
    ("auth-token* bcrypt-cost", "omit it; see `plinth users`"),
    ("heartbeat-interval election-timeout", "use `plinth config set failure_timeout_ms=MS`"),
    ("auto-compaction-*", "use `plinth config set history_ms=MS`"),
    ("quota-backend-bytes", "omit it; the disks are the limit, and `plinth users` sets quotas"),
    ("snapshot-count snapshot-catchup-entries max-snapshots max-wals backend-*", "omit it; the stores manage their files themselves"),
    ("max-txn-ops", "use --etcd-max-txn-ops or PLINTH_ETCD_MAX_TXN_OPS"),
    ("max-concurrent-streams", "use --etcd-max-streams or PLINTH_ETCD_MAX_STREAMS"),
    ("max-request-bytes", "omit it; a request may have 1.5 MiB"),
    ("metrics listen-metrics-urls enable-grpc-gateway", "omit it; the port of --etcd-bind serves /metrics, the probes and JSON"),
    ("log-level", "use --log or PLINTH_LOG"),
    ("logger log-outputs enable-log-rotation log-rotation-*", "logs go to standard error; use --log-format or PLINTH_LOG_FORMAT"),
    ("enable-distributed-tracing distributed-tracing-* experimental-enable-distributed-tracing experimental-distributed-tracing-*", "use --otlp or PLINTH_OTLP"),
    ("warning-* experimental-warning-*", "use --slow-request-ms or PLINTH_SLOW_REQUEST_MS"),
    ("corrupt-check-time experimental-corrupt-* experimental-initial-corrupt-check experimental-compact-hash-*", "omit it; `plinth check` always runs in the background"),
    ("force-new-cluster", "use `plinth recover`"),
    ("enable-v2 v2-deprecation proxy*", "omit it; Plinth has no v2 API"),
    ("cipher-suites tls-min-version tls-max-version client-cert-allowed-hostname cors host-whitelist", "Plinth has no such setting"),
    ("experimental-* feature-gates grpc-keepalive-* socket-reuse-* pre-vote strict-reconfig-check initial-election-tick-advance enable-pprof unsafe-no-fsync watch-progress-notify-interval", "Plinth has no such setting"),
];

/// The flags of `etcdctl`. Its variables get no hint, since it may be in use beside `plinth`.
const CLIENT: &Counterparts = &[
    ("endpoints", "use --url or PLINTH_URL, with a gateway's HTTP port"),
    ("cacert", "use --ca or PLINTH_CA"),
    ("user password", "use --token-file or PLINTH_TOKEN_FILE"),
    ("write-out", "use --json"),
];

/// The commands that take etcd's place. Single services are left out, or each would repeat its foreman's warnings.
const SERVER_COMMANDS: [&str; 3] = ["node", "up", "dev"];

fn advice(table: &Counterparts, flag: &str) -> Option<&'static str> {
    let matches = |pattern: &str| match pattern.strip_suffix('*') {
        Some(prefix) => flag.starts_with(prefix),
        None => flag == pattern,
    };
    table.iter().find(|(flags, _)| flags.split(' ').any(matches)).map(|(_, advice)| *advice)
}

/// Returns the command that `words` name after the program. Without one, `plinth` itself stands in for etcd or `etcdctl`.
fn named_command<'a>(root: &'a Command, words: &[OsString]) -> Option<&'a Command> {
    root.find_subcommand(words.get(1)?)
}

fn is_server(command: Option<&Command>) -> bool {
    command.is_none_or(|command| SERVER_COMMANDS.contains(&command.get_name()))
}

/// Returns a hint for each of etcd's flags on a command line that did not parse.
pub(super) fn for_flags(root: &Command, words: &[OsString]) -> Vec<String> {
    let command = named_command(root, words);

    // These two are Plinth's flags as well, but name a service and a backup's key.
    let is_own = |flag: &str| {
        let mut own = command.into_iter().flat_map(Command::get_arguments);
        !["name", "key-file"].contains(&flag) && own.any(|own| own.get_long() == Some(flag))
    };

    let mut hints = Vec::new();
    for word in words.iter().filter_map(|word| word.to_str()).take_while(|word| *word != "--") {
        // Go accepts one hyphen as well as two.
        let flag = word.split_once('=').map_or(word, |(flag, _)| flag).trim_start_matches('-');
        if !word.starts_with('-') || is_own(flag) {
            continue;
        }

        let server = advice(SERVER, flag).filter(|_| is_server(command));
        if let Some(advice) = server.or_else(|| advice(CLIENT, flag)) {
            hints.push(format!("instead of etcd's --{flag}: {advice}"));
        }
    }
    hints
}

/// Returns a warning for each of etcd's variables among `names`, if the command would replace an etcd server. Other names
/// with that prefix are common: a Kubernetes Service called `etcd` yields `ETCD_PORT`.
pub(super) fn for_variables(
    root: &Command,
    words: &[OsString],
    names: impl Iterator<Item = String>,
) -> Vec<String> {
    if !is_server(named_command(root, words)) {
        return Vec::new();
    }

    let warning = |name: String| {
        let flag = name.strip_prefix("ETCD_")?.to_ascii_lowercase().replace('_', "-");
        Some(format!("etcd's variable {name} is ignored: {}", advice(SERVER, &flag)?))
    };
    names.filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn each_of_etcds_flags_gets_a_hint_unless_the_command_has_it() {
        let hints = |line: &str| for_flags(&Cli::command(), &words(line));

        assert_eq!(
            hints("plinth node --name cors --data-dir d -initial-cluster=a=b --peer-key-file k"),
            [
                "instead of etcd's --name: use --node or PLINTH_NODE",
                "instead of etcd's --initial-cluster: use --join or PLINTH_JOIN",
                "instead of etcd's --peer-key-file: use --tls-dir or PLINTH_TLS_DIR",
            ]
        );
        assert!(hints("plinth --listen-client-urls http://a:2379")[0].contains("--etcd-bind"));
        assert!(hints("plinth get k --endpoints=a:2379")[0].contains("--url"));
        assert_eq!(hints("plinth get --name a --unknown -- --endpoints"), [""; 0]);
    }

    #[test]
    fn only_a_server_warns_and_only_of_etcds_settings() {
        let warnings = |line: &str| {
            let names = ["ETCD_NAME", "ETCD_PORT", "ETCD_SERVICE_HOST", "ETCDCTL_USER", "NAME"];
            for_variables(&Cli::command(), &words(line), names.map(str::to_owned).into_iter())
        };

        let expected = ["etcd's variable ETCD_NAME is ignored: use --node or PLINTH_NODE"];
        assert_eq!(warnings("plinth node"), expected);
        assert_eq!(warnings("plinth"), expected);
        assert_eq!(warnings("plinth get k"), [""; 0]);
    }

    #[test]
    fn every_flag_and_variable_in_a_hint_exists() {
        let root = Cli::command();
        let flags: Vec<_> = root.get_subcommands().flat_map(Command::get_arguments).collect();

        for (_, advice) in SERVER.iter().chain(CLIENT) {
            for word in advice.split([' ', ',', ';', '`']) {
                if let Some(long) = word.strip_prefix("--") {
                    assert!(flags.iter().any(|it| it.get_long() == Some(long)), "{word}");
                } else if word.starts_with("PLINTH_") {
                    let reads = |flag: &&clap::Arg| flag.get_env().is_some_and(|it| it == word);
                    assert!(flags.iter().any(reads), "{word}");
                }
            }
        }
    }
}
