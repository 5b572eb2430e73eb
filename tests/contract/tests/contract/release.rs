//! A program that was written against release 0.5.0 keeps working: every public operation of a
//! gateway, every parameter and every field is still there, and no new parameter is required.
//!
//! `release-0.5.0.json` is an extract of that release's `openapi/gateway.json`, and never changes.
//! It describes each operation and schema by a list of words:
//!
//! | word | meaning |
//! |---|---|
//! | `?limit`, `!key` | an optional and a required parameter |
//! | `.key` | a field |
//! | `.items:Item` | a field with the words of the schema `Item` below it |
//! | `=add` | a value that a request may have |
//!
//! The test compares paths such as `response.items.key`, so a schema may be renamed.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

/// The deliberate breaks since 0.5.0. The changelog has the upgrade step of each.
const BREAKS: [&str; 4] = [
    // A backup refuses a URL that has only other clusters' backups, instead of reporting them.
    "PUT /v1/backup response.other_cluster",
    // Removing the last user no longer opens the cluster, which was the subject of this warning.
    "DELETE /v1/users/{name} response.warning",
    // These operations are named `set_versionstamped_key` and `set_versionstamped_value`.
    "POST /v1/keys/{key}/atomic request.op=versionstamped_key",
    "POST /v1/keys/{key}/atomic request.op=versionstamped_value",
];

/// A parameter that the release's document listed by mistake. Its gateway refused it with 400.
const NEVER_SERVED: &str = "GET /v1/keys/{key}/watch ?at";

#[derive(Deserialize)]
struct Release {
    operations: BTreeMap<String, String>,
    schemas: BTreeMap<String, String>,
}

impl Release {
    /// Adds the paths that `words` describe. A schema that contains itself is followed once.
    fn expand(&self, words: &str, prefix: &str, within: &[&str], found: &mut BTreeSet<String>) {
        for word in words.split_whitespace() {
            let (name, schema) = word.split_once(':').unwrap_or((word, ""));
            let path = format!("{prefix}{name}");
            if !schema.is_empty() && !within.contains(&schema) {
                self.expand(&self.schemas[schema], &path, &[within, &[schema]].concat(), found);
            }
            found.insert(path);
        }
    }
}

/// Adds the paths of a schema's fields and values. One that contains itself is followed once.
fn add_paths(
    document: &Value,
    schema: &Value,
    path: &str,
    within: &[&str],
    found: &mut BTreeSet<String>,
) {
    found.insert(path.to_owned());
    if let Some(reference) = schema["$ref"].as_str() {
        if !within.contains(&reference) {
            let target = document.pointer(&reference[1..]).expect("a schema that is there");
            add_paths(document, target, path, &[within, &[reference]].concat(), found);
        }
        return;
    }

    for value in schema["enum"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        found.insert(format!("{path}={value}"));
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        add_paths(document, property, &format!("{path}.{name}"), within, found);
    }

    let alternatives =
        ["allOf", "oneOf", "anyOf"].into_iter().filter_map(|kind| schema[kind].as_array());
    let parts = [&schema["items"], &schema["additionalProperties"]];
    for part in alternatives.flatten().chain(parts).filter(|part| part.is_object()) {
        add_paths(document, part, path, within, found);
    }
}

/// Returns the parameters of an operation, and the paths in its request and successful responses.
fn offered(document: &Value, operation: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for parameter in operation["parameters"].as_array().into_iter().flatten() {
        // An optional parameter also serves a program that was required to send it.
        let name = parameter["name"].as_str().expect("a name");
        found.insert(format!("!{name}"));
        if parameter["required"] != true {
            found.insert(format!("?{name}"));
        }
    }

    let mut bodies = vec![("request", &operation["requestBody"])];
    for (status, response) in operation["responses"].as_object().into_iter().flatten() {
        if status.starts_with('2') {
            bodies.push(("response", response));
        }
    }
    for (side, body) in bodies {
        for (_, media) in body["content"].as_object().into_iter().flatten() {
            add_paths(document, &media["schema"], side, &[], &mut found);
        }
    }
    found
}

#[test]
fn a_gateway_offers_all_that_release_0_5_0_offered() {
    let release: Release =
        serde_json::from_str(include_str!("release-0.5.0.json")).expect("the release's extract");
    assert!(release.operations.len() > 100, "{} operations", release.operations.len());
    let document = serde_json::to_value(plinth_gateway::openapi()).expect("a document");

    let mut gone = BTreeSet::new();
    for (name, words) in &release.operations {
        let (method, path) = name.split_once(' ').expect("a method and a path");
        let operation = &document["paths"][path][method.to_lowercase()];
        assert!(operation.is_object(), "{name} is gone");

        let mut promised = BTreeSet::new();
        release.expand(words, "", &[], &mut promised);
        let current = offered(&document, operation);
        gone.extend(promised.difference(&current).map(|lost| format!("{name} {lost}")));

        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let word = format!("!{}", parameter["name"].as_str().expect("a name"));
            let is_required = parameter["required"] == true;
            assert!(!is_required || promised.contains(&word), "{name} now needs {word}");
        }
    }
    let expected: BTreeSet<String> =
        BREAKS.into_iter().chain([NEVER_SERVED]).map(str::to_owned).collect();
    assert_eq!(gone, expected);
}
