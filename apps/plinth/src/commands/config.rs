//! The commands that ask a running cluster: `status`, `config`, `layout`, `nodes`, `members`, and
//! `health` of one service; and `config set`, `config raise`, `nodes drain`, `undrain` and
//! `remove`, and `members add` and `remove`, which change it.

pub(crate) mod parameters;

use std::process::ExitCode;
use std::time::Duration;

use plinth_api::config::{PATCH_CONFIG, RAISE_LEVEL};
use plinth_api::coordinator::{CONFIG, NODES, Nodes};
use plinth_api::members::ADD_MEMBER;
use plinth_system_config::{FORMAT_LEVEL, Feature};
use reqwest::Method;
use serde_json::Value;

use super::nodes::flags::{MembersAction, NodesAction, OrderArgs, RaiseArgs, SetArgs};
use super::nodes::keep;
use super::status;
use crate::connection::confirm::confirm;
use crate::connection::request::{ANSWER, Answer, Refused, Sent, client_builder, exchange, failed};
use crate::connection::tls;
use crate::flags::{AskArgs, HealthArgs};
use crate::output::{FAILURE, FIND_SYSTEM_TRANSACTION, USAGE, columns, note, say};

/// The same for a change: the director waits until it is in storage.
const CHANGE: Duration = Duration::from_secs(25);
/// The same for a change of the coordinators' membership: a newcomer is given their log first.
const MEMBERS: Duration = Duration::from_secs(60);
/// How often a change is asked for while the configuration changes under it.
const TRIES: u32 = 5;

/// Changes parameters, and prints what became of it.
pub(crate) fn set(args: &AskArgs, set: &SetArgs) -> ExitCode {
    report(args, change(args, set), outcome)
}

/// Prints the result of a change, with a link to the trace of its system transaction.
fn report(
    args: &AskArgs,
    result: Result<Answer, Refused>,
    describe: fn(&Value) -> String,
) -> ExitCode {
    match result {
        Ok(Answer { document, .. }) if args.json => say(&document),
        Ok(Answer { document, trace, .. }) => {
            say(&describe(&document));
            if let Some(trace) = trace.filter(|_| document["state"] == "durable") {
                say(&format_args!("trace: {trace}{FIND_SYSTEM_TRANSACTION}"));
            }
        }
        Err(refused) => return failed(refused),
    }
    ExitCode::SUCCESS
}

/// Returns the query of a change that can be a dry run.
fn query(dry_run: bool) -> &'static str {
    if dry_run { "?dry_run=true" } else { "" }
}

fn change(args: &AskArgs, set: &SetArgs) -> Result<Answer, Refused> {
    let mut parameters = serde_json::Map::new();
    for (name, value) in &set.assignments {
        if parameters.insert(name.clone(), (*value).into()).is_some() {
            return Err(Refused::new(USAGE, format!("{name} is given twice")));
        }
    }
    if !set.dry_run {
        confirm(args, set.confirm, || loss_of_history(args, set))?;
    }

    let body = serde_json::json!({ "parameters": parameters });
    let path = format!("{}{}", PATCH_CONFIG.path, query(set.dry_run));
    upon_what_is_read(args, &Method::PATCH, &path, &body)
}

/// Describes the first assignment that lowers a limit of the history, which storages then delete for good.
fn loss_of_history(args: &AskArgs, set: &SetArgs) -> Result<Option<String>, Refused> {
    for (name, value) in &set.assignments {
        if !matches!(name.as_str(), "history_ms" | "history_bytes" | "history_hold_bytes") {
            continue;
        }

        let config = exchange(args, CONFIG.path, &Sent::Nothing, ANSWER)?.document;
        if let Some(current) = config["parameters"][name].as_u64()
            && *value < current
        {
            let effect =
                format!("lower {name} from {current} to {value}, and delete older history");
            return Ok(Some(effect));
        }
    }
    Ok(None)
}

/// Reads the configuration and asks for a change of it, again where it has changed in between. What is
/// asked for must not depend on what is read.
fn upon_what_is_read(
    args: &AskArgs,
    method: &Method,
    path: &str,
    body: &Value,
) -> Result<Answer, Refused> {
    let mut tries = 1;
    loop {
        let tag = exchange(args, CONFIG.path, &Sent::Nothing, ANSWER)?.tag;
        let tag = tag.ok_or_else(|| {
            Refused::new(FAILURE, "the configuration was returned without an ETag".to_owned())
        })?;
        match exchange(args, path, &Sent::Change { method, tag: &tag, body }, CHANGE) {
            Err(refused) if refused.has_changed() && tries < TRIES => tries += 1,
            answer => return answer,
        }
    }
}

/// Raises the format level, and prints what became of it.
pub(crate) fn raise(args: &AskArgs, raise: &RaiseArgs) -> ExitCode {
    let level = match raise.level.map_or_else(|| newest_level(args), Ok) {
        Ok(level) => level,
        Err(refused) => return failed(refused),
    };

    match issuers_that_become_strict(args, level) {
        Ok(names) if names.is_empty() => {}
        Ok(names) => note!(
            "plinth: from level {} on, a token of {} needs a mapping if it names an administrator or a user with the role \
             root, or if its issuer has mappings; add missing ones first with `plinth users issuer add --map`",
            Feature::ClosedByDefault.level(),
            names.join(" or "),
        ),
        Err(refused) => return failed(refused),
    }

    let effect = format!(
        "raise the format level to {level}, which earlier releases may not open; that cannot be undone"
    );
    if !raise.dry_run
        && let Err(refused) = confirm(args, raise.confirm, || Ok(Some(effect)))
    {
        return failed(refused);
    }

    let body = serde_json::json!({ "level": level, "without": raise.without });
    let path = format!("{}{}", RAISE_LEVEL.path, query(raise.dry_run));
    report(args, upon_what_is_read(args, &Method::PUT, &path, &body), raised)
}

/// Returns the issuers that may lose subjects when the cluster is raised to `level`.
fn issuers_that_become_strict(args: &AskArgs, level: u32) -> Result<Vec<String>, Refused> {
    let strict = Feature::ClosedByDefault;
    if !strict.is_in(level) {
        return Ok(Vec::new());
    }

    let config = exchange(args, CONFIG.path, &Sent::Nothing, ANSWER)?.document;
    if config["format_level"].as_u64() >= Some(strict.level().into()) {
        return Ok(Vec::new());
    }
    Ok(config["issuers"].as_object().into_iter().flat_map(|it| it.keys().cloned()).collect())
}

/// Returns the highest level that any node supports, so that the cluster names the nodes that still need an upgrade.
fn newest_level(args: &AskArgs) -> Result<u32, Refused> {
    let Nodes { nodes, .. } = exchange(args, NODES.path, &Sent::Nothing, ANSWER)?.read()?;
    Ok(nodes.iter().filter_map(|node| node.format_level).max().unwrap_or(FORMAT_LEVEL))
}

/// What became of the raising of the format level, for people.
fn raised(document: &Value) -> String {
    let number = |name: &str| document.get(name).map(Value::to_string).unwrap_or_default();
    let (from, level, configuration) = (number("from"), number("level"), number("config_version"));
    match document.get("state").and_then(Value::as_str).unwrap_or_default() {
        "dry_run" => {
            format!("the format level would be raised from {from} to {level}; nothing was done")
        }
        "unchanged" => {
            format!("the format level is already {level} in configuration {configuration}")
        }
        "recorded" => format!(
            "the format level is {level} in configuration {configuration}, which the coordinators have recorded; no epoch was ready, so the next one will store it"
        ),
        _ => format!(
            "the format level was raised from {from} to {level}; configuration {configuration} is durable"
        ),
    }
}

/// What became of a change, for people.
fn outcome(document: &Value) -> String {
    let text = |name: &str| match document.get(name) {
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
        None => String::new(),
    };
    let mut rows = Vec::new();
    let changed = document.get("changed").and_then(Value::as_array);
    for one in changed.into_iter().flatten() {
        let part = |name: &str| one.get(name).map(Value::to_string).unwrap_or_default();
        let name = one.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
        let how = match one.get("applied").and_then(Value::as_str) {
            Some("new_epoch") => "by a new epoch",
            _ => "live",
        };
        rows.push([name, part("from"), "->".to_owned(), part("to"), how.to_owned()]);
    }
    let number = text("config_version");
    let words = match text("state").as_str() {
        "dry_run" if changed.is_none_or(Vec::is_empty) => "nothing would change".to_owned(),
        "dry_run" => format!("this would change configuration {number}; nothing was done"),
        "unchanged" => format!("no change: configuration {number} already has these values"),
        "recorded" => format!(
            "configuration {number} is recorded by the coordinators; no epoch was ready, so the next one will store it"
        ),
        _ => format!("configuration {number} is durable"),
    };
    if changed.is_none_or(Vec::is_empty) { words } else { format!("{}\n{words}", columns(rows)) }
}

/// Lists the nodes, or gives an order about one and prints what became of it.
pub(crate) fn order(args: &AskArgs, action: &NodesAction) -> ExitCode {
    let nothing = Value::Null;
    let (OrderArgs { on, dry_run }, drain, sent) = match action {
        NodesAction::List => return status::nodes(args),
        NodesAction::Keep(flags) => return keep::keep(args, flags),
        NodesAction::Drain(order) => (order, "/drain", Sent::Post(&nothing)),
        NodesAction::Undrain(order) => (order, "/drain", Sent::Delete),
        NodesAction::Remove(order) => (order, "", Sent::Delete),
    };
    let query = query(*dry_run);
    report(args, exchange(args, &format!("/v1/nodes/{on}{drain}{query}"), &sent, CHANGE), ordered)
}

/// What became of an order, for people.
fn ordered(document: &Value) -> String {
    let text = |name: &str| document.get(name).and_then(Value::as_str).unwrap_or_default();
    let (node, number) = (text("node"), document.get("config_version").map(Value::to_string));
    let number = number.unwrap_or_default();
    let node_state = text("standing").replace('_', " ");
    let words = match text("state") {
        "dry_run" => format!("{node} would be {node_state}; nothing was done"),
        "unchanged" => format!("{node} is already {node_state} in configuration {number}"),
        "recorded" => format!(
            "{node} is {node_state} in configuration {number}, which the coordinators have recorded; no epoch was ready, so the next one will store it"
        ),
        _ => format!("{node} is {node_state}; configuration {number} is durable"),
    };
    let remaining = document.get("remaining").and_then(Value::as_array).cloned();
    let names: Vec<&str> = remaining.iter().flatten().filter_map(Value::as_str).collect();
    if names.is_empty() {
        words
    } else {
        format!("{words}\nstill on the node: {}", names.join(", "))
    }
}

/// Lists the coordinators, or adds or removes one and prints what became of it.
pub(crate) fn order_member(args: &AskArgs, action: &MembersAction) -> ExitCode {
    let body;
    let (path, sent) = match action {
        MembersAction::List => return status::members(args),
        MembersAction::Add { service, address, dry_run } => {
            body = serde_json::json!({ "service": service, "address": address });
            (format!("{}{}", ADD_MEMBER.path, query(*dry_run)), Sent::Post(&body))
        }
        MembersAction::Remove { service, dry_run, confirm: flags } => {
            let effect = format!("remove {service} from the coordinators");
            if !dry_run && let Err(refused) = confirm(args, *flags, || Ok(Some(effect))) {
                return failed(refused);
            }
            (format!("/v1/members/{service}{}", query(*dry_run)), Sent::Delete)
        }
    };
    report(args, exchange(args, &path, &sent, MEMBERS), member_ordered)
}

/// What became of an order about the membership, for people.
fn member_ordered(document: &Value) -> String {
    let text = |name: &str| document.get(name).and_then(Value::as_str).unwrap_or_default();
    let number = document.get("config_version").map(Value::to_string).unwrap_or_default();
    let service = text("service");
    let is_member = document.get("member").and_then(Value::as_bool).unwrap_or_default();
    let (is, verb) = if is_member { ("a member", "added") } else { ("not a member", "removed") };
    let words = match text("state") {
        "dry_run" => format!("{service} would be {verb}; nothing was done"),
        "unchanged" => format!("no change: {service} is {is} in configuration {number}"),
        "recorded" => format!(
            "{service} is {is} in configuration {number}, which the coordinators have recorded; the next epoch will store it"
        ),
        _ => format!("{service} is {is}; configuration {number} is durable"),
    };
    let members = document.get("members").and_then(Value::as_array).cloned();
    let name = |member: &Value| Some(member.get("service")?.as_str()?.to_owned());
    let names: Vec<String> = members.iter().flatten().filter_map(name).collect();
    let note = document.get("note").and_then(Value::as_str).map(|note| format!("\n{note}"));
    format!("{words}\nmembers: {}{}", names.join(", "), note.unwrap_or_default())
}

/// Asks one service whether it can do its work, and says what is in its way if not. Where several are named, it is
/// the first that answers.
pub(crate) fn health(args: &HealthArgs) -> ExitCode {
    let has_authority = args.ca.is_some() || args.tls_dir.is_some();
    let bases = match tls::base_urls(&args.url, has_authority) {
        Ok(bases) => bases,
        Err(error) => return failed(Refused::new(USAGE, format!("--url: {error}"))),
    };
    let trusted = match &args.tls_dir {
        Some(directory) => tls::as_node(directory),
        None => tls::trusting(args.ca.as_deref(), &bases),
    };
    let client = trusted.and_then(|trusted| {
        let client = client_builder(args.cluster_id).timeout(Duration::from_secs(args.timeout));
        Ok(client.tls_backend_preconfigured(trusted).build()?)
    });
    let client = match client {
        Ok(client) => client,
        Err(error) => return failed(Refused::new(USAGE, format!("{error:#}"))),
    };
    let mut last = (String::new(), String::new());
    for base in bases {
        match ready(&client, &base) {
            Ok(words) => {
                say(&format_args!("{base}: {}", words.as_deref().unwrap_or("ready")));
                return ExitCode::from(if words.is_none() { 0 } else { FAILURE });
            }
            Err(error) => last = (base, crate::output::with_sources(&error.without_url())),
        }
    }
    say(&format_args!("{}: no response: {}", last.0, last.1));
    ExitCode::from(FAILURE)
}

/// What is in a service's way; none where it is ready.
fn ready(client: &reqwest::blocking::Client, base: &str) -> reqwest::Result<Option<String>> {
    let answer = client.get(format!("{base}/readyz")).send()?;
    let status = answer.status();
    let text = answer.text()?;
    Ok((!status.is_success()).then(|| refusal(status.as_u16(), &text)))
}

/// What a problem document says, or the status where the answer is none.
fn refusal(status: u16, text: &str) -> String {
    let document = serde_json::from_str::<Value>(text).ok();
    let detail = document.as_ref().and_then(|problem| problem.get("detail")?.as_str());
    format!("returned {status}: {}", detail.unwrap_or("no detail"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_refusal_says_what_the_problem_says() {
        assert_eq!(refusal(503, r#"{"detail": "not open yet"}"#), "returned 503: not open yet");
        assert_eq!(refusal(404, "<html>"), "returned 404: no detail");
    }

    #[test]
    fn a_change_is_told_in_words() {
        let changed = json!([
            {"name": "logs", "from": 3, "to": 2, "applied": "new_epoch"},
            {"name": "rejoin_grace_ms", "from": 200, "to": 5, "applied": "live"},
        ]);
        let told = |state: &str, changed: &Value| {
            outcome(&json!({"state": state, "config_version": 8, "changed": changed}))
        };
        let durable = told("durable", &changed);
        let lines: Vec<Vec<&str>> =
            durable.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["logs", "3", "->", "2", "by", "a", "new", "epoch"]);
        assert_eq!(lines[1], ["rejoin_grace_ms", "200", "->", "5", "live"]);
        assert_eq!(lines[2].join(" "), "configuration 8 is durable");
        assert!(told("dry_run", &changed).ends_with("nothing was done"));
        assert_eq!(told("dry_run", &json!([])), "nothing would change");
        assert_eq!(
            told("unchanged", &json!([])),
            "no change: configuration 8 already has these values"
        );
        assert!(told("recorded", &changed).contains("no epoch was ready"));
    }

    #[test]
    fn a_raised_level_is_told_in_words() {
        let told = |state: &str| {
            raised(&json!({"state": state, "config_version": 8, "from": 1, "level": 3}))
        };
        assert_eq!(
            told("durable"),
            "the format level was raised from 1 to 3; configuration 8 is durable"
        );
        assert!(told("dry_run").ends_with("from 1 to 3; nothing was done"));
        assert_eq!(told("unchanged"), "the format level is already 3 in configuration 8");
        assert!(told("recorded").contains("no epoch was ready"));
    }

    #[test]
    fn an_order_is_told_in_words() {
        let told = |state: &str, node_state: &str, remaining: &[&str]| {
            ordered(&json!({"state": state, "node": "node-4", "standing": node_state,
                "config_version": 8, "remaining": remaining}))
        };
        assert_eq!(
            told("durable", "draining", &["log-1@node-4", "storage-1@node-4"]),
            "node-4 is draining; configuration 8 is durable\nstill on the node: log-1@node-4, storage-1@node-4"
        );
        assert_eq!(told("dry_run", "removed", &[]), "node-4 would be removed; nothing was done");
        assert!(told("unchanged", "in_use", &[]).starts_with("node-4 is already in use"));
        assert!(told("recorded", "draining", &[]).contains("no epoch was ready"));
    }

    #[test]
    fn an_order_about_the_membership_is_told_in_words() {
        let told = |state: &str, member: bool, note: Option<&str>| {
            member_ordered(&json!({"state": state, "service": "coordinator-1@node-4",
                "member": member, "config_version": 8, "note": note,
                "members": [{"service": "coordinator-1@node-1", "raft_id": 1, "address": "a:1"}]}))
        };
        assert_eq!(
            told("durable", true, Some("think")),
            "coordinator-1@node-4 is a member; configuration 8 is durable\nmembers: coordinator-1@node-1\nthink"
        );
        assert!(told("dry_run", false, None).contains("would be removed; nothing was done"));
        assert!(told("unchanged", false, None).contains("is not a member in"));
    }
}
