use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::CommandFactory as _;
use plinth_types::{NodeId, ServiceKind};

use super::*;
use crate::commands::config::flags::ConfigAction;
use crate::commands::drill::flags::DrillAction;

#[test]
fn the_command_line_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn the_help_lists_every_command_in_one_group() {
    let command = Cli::command();
    let mut all: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
    let mut grouped = help::GROUPS.map(|(_, names)| names).concat();
    all.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, all);
    let text = help::complete(Cli::command()).render_help().to_string();
    assert!(text.contains("Keys:\n  get "), "{text}");
}

#[test]
fn the_error_for_a_lease_id_of_etcdctl_says_where_to_find_the_full_one() {
    for command in ["lease show", "lease renew", "lease revoke", "put a 1 --lease"] {
        let parse = |id: &str| {
            Cli::command().try_get_matches_from(format!("plinth {command} {id}").split(' '))
        };
        let error = parse("694d77aa9e38260f").unwrap_err().to_string();
        assert!(error.contains("`plinth lease list`"), "{error}");
        parse("0000000000006533694d77aa9e38260f").unwrap();
    }
}

/// Returns the errors for a command line, and for variables that are given as `NAME=VALUE` without `PLINTH_`.
fn mistakes(line: &str, variables: &[&str]) -> Vec<String> {
    let words: Vec<_> = format!("plinth {line}").split(' ').map(Into::into).collect();
    let variables = variables.iter().map(|variable| {
        let (name, value) = variable.split_once('=').unwrap();
        (format!("PLINTH_{name}").into(), value.into())
    });
    environment::mistakes(&Cli::command(), &words, variables)
}

#[test]
fn every_variable_of_every_command_is_refused_when_empty() {
    let mut commands = vec![(String::new(), Cli::command())];
    let mut checked = 0;
    while let Some((line, command)) = commands.pop() {
        for name in command.get_arguments().filter_map(|flag| flag.get_env()?.to_str()) {
            let variable = format!("{}=", name.strip_prefix("PLINTH_").unwrap());
            let errors = mistakes(line.trim(), &[&variable]);
            assert_eq!(errors.len(), usize::from(name != "PLINTH_ZONE"), "{line}: {name}");
            checked += 1;
        }
        let inner = command.get_subcommands();
        commands.extend(inner.map(|inner| (format!("{line} {}", inner.get_name()), inner.clone())));
    }
    assert!(checked > 100, "only {checked} variables were found");

    assert_eq!(mistakes("config set logs=3", &["URL=", "DATA_DIR="]).len(), 2);
    assert_eq!(mistakes("get a", &["BIND=", "OPTIONS="]), [""; 0]);
}

#[test]
fn a_misspelt_variable_is_refused_if_its_setting_is_missing() {
    assert_eq!(
        mistakes("node", &["GATEWAY_BNID=a:1"]),
        [
            "unknown variable PLINTH_GATEWAY_BNID; set PLINTH_GATEWAY_BIND, or unset PLINTH_GATEWAY_BNID"
        ]
    );
    for variable in ["URI=a:1", "TOKEN=secret", "CA_FILE=ca.pem", "CLUSTERID=1", "DATADIR=d"] {
        assert_eq!(mistakes("get a", &[variable]).len(), 1, "{variable}");
    }

    for (line, variables) in [
        ("get a", &["GATEWAY_BNID=a:1"][..]),
        ("get a", &["URL=a:1", "URL2=b:1"]),
        ("get a --token-file=token", &["TOKEN=secret"]),
        ("log", &["LOG_FILE=log", "BIN=plinth"]),
    ] {
        assert_eq!(mistakes(line, variables), [""; 0], "{line}: {variables:?}");
    }
}

#[test]
fn the_variables_of_kubernetes_compose_and_the_tests_are_no_mistakes() {
    let variables = [
        "PORT=tcp://10.0.0.1:4000",
        "PORT_4000_TCP_PORT=4000",
        "SERVICE_HOST=10.0.0.1",
        "SERVICE_PORT=4000",
        "ETCD_PORT=tcp://10.0.0.1:2379",
        "ETCD2_PORT=tcp://10.0.0.1:2379",
        "WORKER_PORT=tcp://10.0.0.1:80",
        "ETCD_HOST=127.0.0.1",
        "GATEWAY_PORT=4000",
        "JAEGER_PORT=16686",
        "IMAGE=plinth",
        "PROFILE=dev",
        "OPTIONS=",
        "HOME=/srv/plinth",
        "LOCK_KEY=",
        "LOCK_OWNER=1",
        "LOCK_TOKEN=1",
        "TEST_ROUNDS=1",
        "TEST_URL=a:1",
    ];
    for command in Cli::command().get_subcommands().map(clap::Command::get_name) {
        assert_eq!(mistakes(command, &variables), [""; 0], "{command}");
    }
}

#[test]
fn injected_variables_are_not_read() {
    let is_read = |value: &str, variable: &str| {
        let command = environment::without_injected(Cli::command(), &|_| Some(value.into()));
        let mut flags = command.get_subcommands().flat_map(clap::Command::get_arguments);
        flags.any(|flag| flag.get_env().is_some_and(|name| name == variable))
    };
    assert!(!is_read("", "PLINTH_ZONE") && !is_read("tcp://10.0.0.1:2379", "PLINTH_ETCD_PORT"));
    assert!(is_read("2379", "PLINTH_ETCD_PORT") && is_read("tcp://10.0.0.1:4000", "PLINTH_URL"));
}

#[test]
fn a_watch_of_all_keys_has_the_empty_prefix() {
    let parse = |line: &str| Cli::try_parse_from(format!("plinth watch {line}").split(' '));
    let Command::Watch(args) = parse("--all").unwrap().command else { panic!("another command") };
    assert!(args.prefix && args.key.is_empty());
    assert!(parse("--prefix").is_err() && parse("a --all").is_err());
}

#[test]
fn a_node_without_flags_is_told_of_join() {
    let Err(error) = Cli::try_parse_from(["plinth", "node"]) else { panic!("it parses") };
    assert!(error.to_string().contains("plinth node --join <HOSTS>"), "{error}");
}

#[test]
fn only_join_replaces_the_name_and_the_cluster_file() {
    let parses = |flags: &str| Cli::try_parse_from(format!("plinth {flags}").split(' ')).is_ok();
    assert!(parses("node --join a,b --set logs=5") && parses("node --node a --cluster-file f"));
    for wrong in
        ["node --node a", "node --cluster-file f", "node --join a --cluster-file f", "log --node a"]
    {
        assert!(!parses(wrong), "{wrong}");
    }
}

#[test]
fn a_standby_takes_the_flags_of_a_restore_except_those_that_choose_versions() {
    for command in ["up", "node --join a", "init --dir d --nodes a"] {
        let parses = |flags: &str| {
            Cli::try_parse_from(format!("plinth {command} {flags}").split(' ')).is_ok()
        };
        assert!(parses("--standby-of s3://b --timeline t --dry-run --key-file k"), "{command}");
        assert!(parses("--from s3://b --timeline t --dry-run --at 5 --min-version 9"), "{command}");

        for other in ["--from s3://b", "--at 5", "--min-version 9"] {
            assert!(!parses(&format!("--standby-of s3://b {other}")), "{command} {other}");
        }
        for alone in ["--timeline t", "--dry-run", "--at 5"] {
            assert!(!parses(alone), "{command} {alone}");
        }
    }
}

/// clap waives a required flag that conflicts with a given argument, as --abandon does with a source.
#[test]
fn keys_are_kept_only_by_an_abandoned_import() {
    let parses =
        |flags: &str| Cli::try_parse_from(format!("plinth import {flags}").split(' ')).is_ok();
    assert!(parses("--abandon --keep-keys"));
    assert!(!parses("--keep-keys") && !parses("snapshot.db --keep-keys"));
}

/// Covers the commands that need other machines too, which the tests of real processes cannot run.
#[test]
fn every_command_in_the_manual_parses() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut paths = vec![root.join("docs"), root.join("README.md")];
    let mut parsed = 0;
    while let Some(page) = paths.pop() {
        if page.is_dir() {
            paths.extend(std::fs::read_dir(&page).unwrap().map(|entry| entry.unwrap().path()));
        }
        if page.extension().is_none_or(|extension| extension != "md") {
            continue;
        }

        let text = std::fs::read_to_string(&page).unwrap().replace("\\\n", "");
        let code = text.lines().filter(|line| line.starts_with("    ") && !line.contains('…'));
        for line in code.map(str::trim).filter(|line| line.starts_with("plinth ")) {
            // The manual keeps a version and a lease in these variables.
            let line = line.replace("$V", "1").replace("$LEASE", &"0".repeat(32));
            let words = shlex::split(&line).unwrap_or_else(|| panic!("{line}"));
            let is_operator = |word: &String| word.starts_with(['|', '>', '&']);
            let result = Cli::try_parse_from(words.into_iter().take_while(|it| !is_operator(it)));
            assert!(result.is_ok(), "{}: {line}: {result:?}", page.display());
            parsed += 1;
        }
    }
    assert!(parsed > 50, "only {parsed} commands were found");
}

#[test]
fn parameters_are_set_by_name_and_number() {
    let parse = |arguments: &[&str]| {
        Cli::try_parse_from([&["plinth", "config", "set"], arguments].concat())
    };
    let parsed = parse(&["logs=5", "window_versions = 7000000", "--dry-run", "--json"]);
    let Command::Config(args) = parsed.unwrap().command else { panic!("another command") };
    let Some(ConfigAction::Set(set)) = args.action else { panic!("another action") };
    let expected = [("logs".to_owned(), 5), ("window_versions".to_owned(), 7_000_000)];
    assert_eq!((set.assignments.as_slice(), set.dry_run), (&expected[..], true));
    assert!(args.ask.json);
    for wrong in ["logs", "logs=", "logs=many", "=5", "logs=-1"] {
        assert!(parse(&[wrong]).is_err(), "{wrong}");
    }
    assert!(parse(&[]).is_err());
}

#[test]
fn the_format_level_is_raised_to_a_number() {
    let parse = |arguments: &[&str]| {
        Cli::try_parse_from([&["plinth", "config", "raise"], arguments].concat())
    };
    let parsed = parse(&["3", "--without", "node-3,node-4", "--dry-run"]).unwrap();
    let Command::Config(args) = parsed.command else { panic!("another command") };
    let Some(ConfigAction::Raise(raise)) = args.action else { panic!("another action") };
    let without: Vec<&str> = raise.without.iter().map(NodeId::as_str).collect();
    assert_eq!((raise.level, raise.dry_run), (Some(3), true));
    assert_eq!(without, ["node-3", "node-4"]);
    assert!(parse(&[]).is_ok());
    for wrong in [&["-1"][..], &["newest"], &["3", "4"]] {
        assert!(parse(wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn a_foreman_makes_only_what_directors_ask_for() {
    let parse = |makes| {
        let line = ["plinth", "foreman", "--node", "a", "--cluster-file", "f", "--makes", makes];
        Cli::try_parse_from(line)
    };
    let Command::Foreman(args) = parse("log,commit-proxy").unwrap().command else {
        panic!("another command")
    };
    assert_eq!(args.makes, Some(vec![ServiceKind::Log, ServiceKind::CommitProxy]));
    for wrong in ["coordinator", "director,log", "nonsense", ""] {
        let error = parse(wrong).unwrap_err().to_string();
        assert!(error.contains("sequencer, commit-proxy, resolver, log, storage"), "{error}");
    }
}

#[test]
fn a_value_may_look_like_a_flag_that_does_not_exist() {
    let parse = |arguments: &[&str]| Cli::try_parse_from([&["plinth", "put"], arguments].concat());
    for value in ["-5", "--", "-", "--nonsense", ""] {
        let line: &[&str] = if value == "--" { &["k", "--", "--"] } else { &["k", value] };
        let Command::Put(args) = parse(line).unwrap().command else { panic!("another command") };
        assert_eq!(args.value.unwrap(), value);
    }
    let Command::Put(args) = parse(&["k", "--file", "f"]).unwrap().command else {
        panic!("another command")
    };
    assert_eq!((args.value, args.file), (None, Some("f".into())));
    for wrong in [&["k"][..], &["k", "v", "--file", "f"], &["k", "v", "w"]] {
        assert!(parse(wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn a_drill_takes_the_sequencer_unless_it_is_told_otherwise() {
    let parse = |line: &[&str]| {
        let line = [&["plinth", "drill"], line].concat();
        Cli::try_parse_from(line).map(|cli| match cli.command {
            Command::Drill(args) => args.action,
            other => panic!("{other:?}"),
        })
    };
    let DrillAction::Freeze(freeze) = parse(&["freeze"]).unwrap() else { panic!("another drill") };
    assert_eq!((&*freeze.fault.target, freeze.seconds), ("sequencer", 5));
    let DrillAction::Kill(kill) = parse(&["kill", "log-1@node-2"]).unwrap() else {
        panic!("another drill")
    };
    assert_eq!(kill.target, "log-1@node-2");
    assert!(parse(&["freeze", "--seconds", "0"]).is_err() && parse(&[]).is_err());
}

/// Scripts that follow the manual of 0.5.0 keep working. A flag that has left the manual may be
/// hidden. The file lists the commands, flags and variables of that manual, and never changes.
#[test]
fn every_command_and_flag_of_release_0_5_0_is_there() {
    // The deliberate breaks. The changelog has the upgrade step of each.
    const BREAKS: [&str; 2] = ["status --detailed-exit-codes", "status PLINTH_DETAILED_EXIT_CODES"];

    let release: BTreeMap<String, String> =
        serde_json::from_str(include_str!("release-0.5.0.json")).unwrap();
    assert!(release.len() > 60, "{} commands", release.len());
    let mut root = Cli::command();
    root.build();

    let mut gone = Vec::new();
    for (path, names) in &release {
        let mut command = &root;
        for name in path.split_whitespace() {
            let found = command.find_subcommand(name);
            command = found.unwrap_or_else(|| panic!("plinth {path} is gone"));
        }

        let mut known = BTreeSet::new();
        for argument in command.get_arguments() {
            known.extend(argument.get_long().map(|flag| format!("--{flag}")));
            known.extend(argument.get_env().map(|name| name.to_string_lossy().into_owned()));
        }
        let missing = names.split_whitespace().filter(|name| !known.contains(*name));
        gone.extend(missing.map(|name| format!("{path} {name}")));
    }
    assert_eq!(gone, BREAKS);
}
