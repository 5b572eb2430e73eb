//! Destructive commands ask a person, run in a script, and refuse the likely mistakes.

use anyhow::ensure;
use serde_json::{Value, json};

use crate::Outcome;
use crate::gateway::{Caller, Gateway};

const CLUSTER: &str = "000000000000000000000000000000c1";
const QUESTION: &str = "Continue? [y/N]";

/// A command, a part of its effect, and its first change.
type Case = (&'static str, &'static str, &'static str);

/// The commands that a script runs without `--yes`.
const ASKING: [Case; 23] = [
    ("delete --prefix a/", "delete 3 keys with the prefix 'a/'", "POST /v1/transactions"),
    ("delete --prefix a/ 2>>log", "delete 3 keys with the prefix 'a/'", "POST /v1/transactions"),
    (
        "lease revoke 00000000000000000000000000000001",
        "delete the key 'job'",
        "DELETE /v1/leases/00000000000000000000000000000001",
    ),
    ("config set history_ms=0", "from 600000 to 0", "PATCH /v1/config"),
    ("restore --prefix a/ --overwrite", "5 replaced, 2 deleted", "POST /v1/backup/restore"),
    (
        "import keys.jsonl --overwrite",
        "overwrite any existing keys that keys.jsonl",
        "POST /v1/transactions",
    ),
    ("import --abandon", "delete its keys", "DELETE /v1/import"),
    ("backup stop", "stop the backup to s3://b/prod", "DELETE /v1/backup"),
    ("backup start s3://b/new", "stop the backup to s3://b/prod", "PUT /v1/backup"),
    ("backup start s3://b/prod --retention 7m", "from 7d to 7m", "PUT /v1/backup"),
    ("promote --force", "lose the commits", "POST /v1/standby/promote"),
    ("follow --stop", "stop following etcd", "DELETE /v1/follow"),
    ("read-only on", "refuse all writes", "PUT /v1/read_only"),
    ("demote", "discard the commits", "POST /v1/standby/demote"),
    ("recover --plan 00c0ffee", "apply plan 00c0ffee", "POST /v1/recovery_plan"),
    (
        "members remove coordinator-1@a",
        "remove coordinator-1@a",
        "DELETE /v1/members/coordinator-1@a",
    ),
    ("nodes keep node-1", "drain and remove node-2", "POST /v1/nodes/node-2/drain"),
    ("config raise 28", "level to 28", "PUT /v1/format_level"),
    ("users remove billing", "remove the user billing", "DELETE /v1/users/billing"),
    ("users token billing", "the tokens of billing", "POST /v1/users/billing/token"),
    ("users disable", "authentication off", "PUT /v1/authentication"),
    ("users apply users.json --prune", "remove these users: billing", "POST /v1/users"),
    ("users issuer remove idp", "tokens from idp", "DELETE /v1/issuers/idp"),
];

/// The commands that need `--yes` in a script.
const INSISTING: [Case; 4] = [
    ("delete --all", "delete everything (3 keys)", "POST /v1/transactions"),
    ("restore --all --overwrite", "5 replaced, 2 deleted", "POST /v1/backup/restore"),
    ("restore --from /mnt/absent --overwrite", "5 replaced, 2 deleted", "POST /v1/backup/restore"),
    ("shards abandon 2", "the keys from 'm' to the end are lost", "POST /v1/shards/abandon"),
];

/// Starts a gateway that refuses every change, so that a command ends at its first one.
fn start() -> anyhow::Result<Gateway> {
    let standby = json!({"state": "replaced", "url": "s3://b/prod", "primary": CLUSTER,
        "behind_ms": 0, "is_forced": false, "warnings": []});
    let gateway =
        Gateway::start(&json!({"GET /v1/standby": {"standby": standby, "has_standby": false}}))?;

    let directory = gateway.directory.path();
    std::fs::write(directory.join("keys.jsonl"), r#"{"key": "a", "value": "1"}"#)?;
    std::fs::write(directory.join("users.json"), r#"{"anonymous": {}}"#)?;
    Ok(gateway)
}

/// The effects of one run.
#[derive(Debug)]
struct Run {
    status: Option<i32>,
    /// Standard output and error.
    text: String,
    changes: Vec<String>,
}

fn run(gateway: &Gateway, caller: Caller, line: &str, input: &str) -> anyhow::Result<Run> {
    let output = gateway.run(caller, line, input)?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok(Run { status: output.status.code(), text, changes: gateway.changes() })
}

fn proceeds_unasked(gateway: &Gateway, caller: Caller, line: &str, change: &str) -> Outcome {
    let run = run(gateway, caller, line, "")?;
    let has_changed = run.changes.iter().any(|made| made == change);
    ensure!(has_changed && !run.text.contains(QUESTION), "{caller:?}: {line}: {run:?}");
    Ok(())
}

#[test]
fn a_person_sees_the_cluster_and_the_effect_and_decides() -> Outcome {
    let gateway = start()?;
    let cluster = format!("in cluster {CLUSTER} at {}, this would ", gateway.address);

    for (line, effect, change) in ASKING.into_iter().chain(INSISTING) {
        let declined = run(&gateway, Caller::Person, line, "\n")?;
        let is_shown = [&cluster, effect, QUESTION].iter().all(|part| declined.text.contains(part));
        let is_stopped = declined.status == Some(1) && declined.changes.is_empty();
        ensure!(is_shown && is_stopped, "{line}: {declined:?}");

        let accepted = run(&gateway, Caller::Person, line, "y\n")?;
        ensure!(accepted.changes.iter().any(|made| made == change), "{line}: {accepted:?}");

        proceeds_unasked(&gateway, Caller::Person, &format!("{line} --yes"), change)?;
    }
    Ok(())
}

#[test]
fn a_script_is_never_asked() -> Outcome {
    let gateway = start()?;
    for caller in [Caller::Script, Caller::ScriptOnTerminal, Caller::Remote, Caller::Sudo] {
        for (line, _, change) in ASKING {
            proceeds_unasked(&gateway, caller, line, change)?;
        }

        for (line, effect, change) in INSISTING {
            let refused = run(&gateway, caller, line, "y\n")?;
            let is_shown =
                [CLUSTER, effect, "--yes"].iter().all(|part| refused.text.contains(part));
            let is_stopped = refused.status == Some(1) && refused.changes.is_empty();
            ensure!(is_shown && is_stopped, "{caller:?}: {line}: {refused:?}");

            proceeds_unasked(&gateway, caller, &format!("{line} --yes"), change)?;
        }
    }
    Ok(())
}

#[test]
fn a_command_that_loses_nothing_does_not_ask() -> Outcome {
    let gateway = start()?;
    for (line, change) in [
        ("backup start s3://b/prod --retention 30d", "PUT /v1/backup"),
        ("restore --prefix a/ --into b/", "POST /v1/backup/restore"),
        ("import keys.jsonl", "POST /v1/transactions"),
        ("config set history_ms=900000", "PATCH /v1/config"),
        ("users token billing --keep-last", "POST /v1/users/billing/token"),
    ] {
        proceeds_unasked(&gateway, Caller::Person, line, change)?;
    }

    for line in ["delete --all --dry-run", "restore --all --overwrite --dry-run"] {
        let run = run(&gateway, Caller::Person, line, "")?;
        ensure!(run.status == Some(0) && run.changes.is_empty(), "{line}: {run:?}");
    }
    Ok(())
}

#[test]
fn an_empty_variable_or_a_misplaced_url_changes_nothing_even_with_yes() -> Outcome {
    let gateway = start()?;
    for (line, advice) in [
        ("delete --prefix ''", "delete --all"),
        ("delete --prefix", "required"),
        ("delete --all a/", "cannot be used"),
        ("delete a --dry-run", "required"),
        ("restore --prefix '' --overwrite", "--all"),
        ("restore --prefix a/ --into '' --overwrite", "--all"),
        ("restore --prefix '' --into b/", "--all"),
        ("restore --from '' --overwrite", "--all"),
        ("import keys.jsonl --into ''", "--into is empty"),
        ("import keys.jsonl --prefix '' --into b/", "--prefix is empty"),
        ("restore --all --prefix a/ --overwrite", "either"),
        ("restore --from s3://b/old --overwrite", "--from is a key"),
        ("restore --from file:///old --prefix users/ --overwrite", "--from is a key"),
        ("restore --from gs://b/old --overwrite", "--from is a key"),
        ("restore --from /usr --overwrite", "--from is a key"),
        ("restore --all --into '' --overwrite", "--into is empty"),
        ("restore --to s3://b/old --overwrite", "--to is a key"),
        ("backup start s3://b/prod --retention 30", "30d"),
        ("backup stop --cluster-id ''", "--cluster-id"),
    ] {
        let run = run(&gateway, Caller::Script, &format!("{line} --yes"), "")?;
        let is_refused = run.status == Some(2) && run.changes.is_empty();
        ensure!(is_refused && run.text.contains(advice), "{line}: {run:?}");
    }
    Ok(())
}

#[test]
fn an_empty_argument_selects_neither_all_keys_nor_an_empty_cluster() -> Outcome {
    let gateway = start()?;
    for (line, advice) in [
        ("export ''", "the prefix is empty"),
        ("export --prefix= --format etcd-snapshot", "the prefix is empty"),
        ("up --from '' --dry-run", "--from"),
        ("up --standby-of '' --dry-run", "--standby-of"),
    ] {
        let run = run(&gateway, Caller::Script, line, "")?;
        let is_refused = run.status == Some(2) && run.changes.is_empty();
        ensure!(is_refused && run.text.contains(advice), "{line}: {run:?}");
    }
    Ok(())
}

#[test]
fn a_grant_without_its_prefix_or_a_lifetime_without_a_unit_is_refused() -> Outcome {
    let gateway = start()?;
    for (line, advice) in [
        ("users grant billing --write=", "the prefix is empty"),
        ("users add a --expires-in 90", "90d"),
    ] {
        let run = run(&gateway, Caller::Script, line, "")?;
        let is_refused = run.status == Some(2) && run.changes.is_empty();
        ensure!(is_refused && run.text.contains(advice), "{line}: {run:?}");
    }
    Ok(())
}

#[test]
fn ranges_that_are_meant_are_restored() -> Outcome {
    let gateway = start()?;
    for selection in [
        "--from m",
        "--from m/",
        "--from /registry/m s3://b/prod",
        "--from '' --to m",
        "--all --into old/",
        "--from s3://a --to s3://b",
        "--prefix s3:// --from s3://b",
        "--from s3://a s3://b/prod",
    ] {
        let line = format!("restore {selection} --overwrite");
        proceeds_unasked(&gateway, Caller::Script, &line, "POST /v1/backup/restore")?;
    }
    Ok(())
}

#[test]
fn a_deleted_prefix_is_reported_on_standard_error() -> Outcome {
    let committed: Value = json!({"version": "9", "versionstamp": "0".repeat(20), "reads": []});
    let gateway = Gateway::start(&json!({"POST /v1/transactions": committed}))?;

    let output = gateway.run(Caller::Script, "delete --prefix a/", "")?;
    let expected = format!("plinth: deleted 3 keys with the prefix 'a/' at {}\n", gateway.address);
    assert_eq!(String::from_utf8(output.stderr)?, expected);
    ensure!(output.status.success() && output.stdout.is_empty());
    Ok(())
}

#[test]
fn raising_the_level_names_the_issuers_that_then_need_mappings() -> Outcome {
    for (level, is_named) in [(27, true), (28, false)] {
        let config = json!({"format_level": level, "issuers": {"idp": {}}});
        let gateway = Gateway::start(&json!({"GET /v1/config": config}))?;

        let (_, said) = gateway.script("plinth config raise 28 --dry-run")?;
        ensure!(said.contains("a token of idp needs a mapping") == is_named, "{said}");
    }
    Ok(())
}
