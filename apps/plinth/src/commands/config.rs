//! `plinth config`: shows and sets parameters, and raises the format level.

pub(crate) mod flags;
mod parameters;

use std::process::ExitCode;

use plinth_api::config::{PATCH_CONFIG, RAISE_LEVEL};
use plinth_api::coordinator::{CONFIG, NODES, Nodes};
use plinth_system_config::{FORMAT_LEVEL, Feature};
use reqwest::Method;
use serde_json::Value;

use self::flags::{ConfigAction, ConfigArgs, RaiseArgs, SetArgs};
use crate::connection::confirm::confirm;
use crate::connection::request::{ANSWER, Answer, Refused, Sent, exchange, failed};
use crate::flags::AskArgs;
use crate::output::{FAILURE, USAGE, columns, note};
use crate::shared::change::{CHANGE, dry_run_query, report};
use crate::shared::document;

/// How often a change is asked for while the configuration changes under it.
const TRIES: u32 = 5;

/// Shows or changes the configuration.
pub(crate) fn config(ConfigArgs { ask, action }: &ConfigArgs) -> ExitCode {
    match action {
        None => document::show(ask, CONFIG.path, parameters::with_defaults),
        Some(ConfigAction::Get { name }) => parameters::get(ask, name.as_deref()),
        Some(ConfigAction::Set(flags)) => set(ask, flags),
        Some(ConfigAction::Raise(flags)) => raise(ask, flags),
    }
}

/// Changes parameters, and prints what became of it.
fn set(args: &AskArgs, set: &SetArgs) -> ExitCode {
    report(args, change(args, set), outcome)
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
    let path = format!("{}{}", PATCH_CONFIG.path, dry_run_query(set.dry_run));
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
fn raise(args: &AskArgs, raise: &RaiseArgs) -> ExitCode {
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
    let path = format!("{}{}", RAISE_LEVEL.path, dry_run_query(raise.dry_run));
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
}
