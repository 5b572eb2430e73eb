//! Shows parameters with their defaults: `plinth config` and `plinth config get`.
//!
//! The cluster's configuration leaves out some parameters that have their default. `config get`
//! fills them in, and so does `config` on a terminal.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use plinth_api::coordinator::CONFIG;
use plinth_system_config::{Applied, Parameter, Parameters};
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::connection::request::{ANSWER, Refused, failed, request};
use crate::flags::AskArgs;
use crate::output::{FAILURE, USAGE, listing, say};
use crate::shared::document::table;

/// Returns every parameter that this release knows, each with its default in a new cluster.
fn parameters(config: &Value) -> Option<Vec<(Parameter, u64)>> {
    let current = Parameters::deserialize(config.get("parameters")?).ok()?;
    let defaults = Parameters::of_new_cluster().all().map(|default| default.value);
    Some(current.all().into_iter().zip(defaults).collect())
}

/// Formats the whole configuration for a terminal. Returns `None` for any other output, which gets the stored rows:
/// scripts read a value as the last word of its row.
pub(crate) fn with_defaults(config: &Value) -> Option<String> {
    annotate(config, std::io::stdout().is_terminal())
}

fn annotate(config: &Value, is_terminal: bool) -> Option<String> {
    if !is_terminal {
        return None;
    }
    let mut shown = config.clone();
    let rows = shown.get_mut("parameters")?.as_object_mut()?;
    for (Parameter { name, value, .. }, default) in parameters(config)? {
        rows.insert(name.to_owned(), format!("{value} (default {default})").into());
    }
    Some(table(&shown))
}

/// Prints one value of the configuration, or all parameters.
pub(crate) fn get(args: &AskArgs, name: Option<&str>) -> ExitCode {
    let text = request(args, CONFIG.path, None, ANSWER).and_then(|config| {
        let parameters = parameters(&config).ok_or_else(|| {
            Refused::new(FAILURE, "the response has no valid parameters".to_owned())
        })?;
        let Some(name) = name else { return Ok(describe(&parameters, args.json)) };
        Ok(match find(config, &parameters, name)? {
            Value::String(text) if !args.json => text,
            nested @ (Value::Object(_) | Value::Array(_)) if !args.json => table(&nested),
            value => value.to_string(),
        })
    });
    text.map_or_else(failed, |text| {
        say(&text);
        ExitCode::SUCCESS
    })
}

/// Looks up a parameter, or the dotted path by which `plinth config` names a row.
fn find(mut config: Value, parameters: &[(Parameter, u64)], name: &str) -> Result<Value, Refused> {
    for (parameter, _) in parameters {
        config["parameters"][parameter.name] = parameter.value.into();
    }
    let path = format!("/{}", name.replace('.', "/"));
    let found = config["parameters"].get(name).or_else(|| config.pointer(&path));
    found.cloned().ok_or_else(|| {
        Refused::new(
            USAGE,
            format!("the configuration has no {name}; `plinth config` shows all names"),
        )
    })
}

fn describe(parameters: &[(Parameter, u64)], as_json: bool) -> String {
    if as_json {
        let entry = |&(Parameter { name, value, least, most, applied }, default): &(_, u64)| {
            let fields = json!({"value": value, "default": default, "min": least, "max": most, "applied": applied});
            (name.to_owned(), fields)
        };
        return Value::Object(parameters.iter().map(entry).collect()).to_string();
    }
    let row = |&(Parameter { name, value, least, most, applied }, default): &(_, u64)| {
        let change = match applied {
            Applied::Live => "live",
            Applied::NewEpoch => "new epoch",
        };
        let bounds = format!("{least} to {most}");
        [name.to_owned(), value.to_string(), default.to_string(), bounds, change.to_owned()]
    };
    listing(["parameter", "value", "default", "bounds", "applied"], parameters.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_shown_only_on_a_terminal() {
        let config = json!({"parameters": {"storage_lost_ms": 45_000}});
        assert_eq!(annotate(&config, false), None);
        let shown = annotate(&config, true).unwrap();
        let row = shown.lines().find(|row| row.contains("storage_lost_ms")).unwrap();
        let words = Vec::from_iter(row.split_whitespace());
        assert_eq!(words, ["parameters.storage_lost_ms", "45000", "(default", "30000)"]);
    }
}
