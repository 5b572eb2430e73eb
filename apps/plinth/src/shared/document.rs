//! Fetches JSON documents about the cluster's state, and prints them.

use std::process::ExitCode;

use plinth_api::coordinator::{ClusterHealth, HEALTH};
use plinth_api::diagnosis::Census;
use plinth_types::ServiceRef;
use serde::Deserialize;
use serde_json::Value;

use crate::connection::request::{ANSWER, failed, request};
use crate::flags::AskArgs;
use crate::output::{columns, say};

/// Asks for a document and prints it: as it is, summed up, or one row a fact.
pub(crate) fn show(
    args: &AskArgs,
    path: &str,
    summary: impl FnOnce(&Value) -> Option<String>,
) -> ExitCode {
    match request(args, path, None, ANSWER) {
        Ok(document) => {
            if args.json {
                say(&document);
            } else {
                say(&summary(&document).unwrap_or_else(|| table(&document)));
            }
            ExitCode::SUCCESS
        }
        Err(failure) => failed(failure),
    }
}

/// A document as a table for people: one row a fact, its path and its value.
pub(crate) fn table(document: &Value) -> String {
    let mut facts = Vec::new();
    collect(document, String::new(), &mut facts);
    columns(facts.into_iter().map(|(path, value)| [path, value]))
}

fn collect(value: &Value, path: String, facts: &mut Vec<(String, String)>) {
    let join = |part: &str| {
        if path.is_empty() { part.to_owned() } else { format!("{path}.{part}") }
    };
    match value {
        Value::Object(map) if !map.is_empty() => {
            for (name, value) in map {
                collect(value, join(name), facts);
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for (index, value) in items.iter().enumerate() {
                collect(value, join(&index.to_string()), facts);
            }
        }
        Value::Object(_) | Value::Array(_) | Value::Null => facts.push((path, "-".to_owned())),
        Value::String(text) => facts.push((path, text.clone())),
        Value::Bool(_) | Value::Number(_) => facts.push((path, value.to_string())),
    }
}

/// Returns none if this part of the status is unavailable.
pub(crate) fn ask<T: for<'a> Deserialize<'a>>(args: &AskArgs, path: &str) -> Option<T> {
    let document: Value = request(args, path, None, ANSWER).ok()?;
    T::deserialize(document).ok()
}

/// Returns none if no coordinator that has a configuration responds.
pub(crate) fn census(args: &AskArgs) -> Option<Census> {
    ask::<ClusterHealth>(args, HEALTH.path)?.census
}

pub(crate) fn is_down(census: &Census, service: &ServiceRef) -> bool {
    census.down.contains(&service.node) || census.stopped.contains(service)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_document_becomes_one_row_a_fact() {
        let mut facts = Vec::new();
        collect(&json!({"a": {"b": [1, "x"]}, "c": null, "d": []}), String::new(), &mut facts);
        let rows: Vec<_> = facts.iter().map(|(path, value)| format!("{path}={value}")).collect();
        assert_eq!(rows, ["a.b.0=1", "a.b.1=x", "c=-", "d=-"]);
    }
}
