//! What travels on links is postcard, which says nothing of its own form: two releases understand each other only
//! where their types are the same.

use std::collections::BTreeSet;

use plinth_api::{Endpoint, LINK_LEVEL, commit_proxy, log, resolver, sequencer, storage};
use serde_json::Value;
use utoipa::openapi::OpenApi;

/// The types of [`LINK_LEVEL`], as a checksum over their schemas.
const TYPES: (u32, u32) = (10, 3_118_595_726);

/// Follows a schema to everything that it is made of.
fn gather(document: &Value, schema: &Value, found: &mut BTreeSet<String>) {
    match schema {
        Value::Object(fields) => {
            for (name, value) in fields {
                if let (true, Some(reference)) = (name == "$ref", value.as_str()) {
                    let target = document.pointer(&reference[1..]).expect("a schema that is there");
                    if found.insert(format!("{reference} {}", form(target))) {
                        gather(document, target, found);
                    }
                } else {
                    gather(document, value, found);
                }
            }
        }
        Value::Array(items) => items.iter().for_each(|item| gather(document, item, found)),
        _ => {}
    }
}

/// A schema without what is only for people.
fn form(schema: &Value) -> Value {
    match schema {
        Value::Object(fields) => {
            let meant =
                fields.iter().filter(|(name, value)| *name != "description" || value.is_object());
            meant.map(|(name, value)| (name.clone(), form(value))).collect()
        }
        Value::Array(items) => items.iter().map(form).collect(),
        other => other.clone(),
    }
}

fn types<Req, Resp>(document: &OpenApi, endpoint: &Endpoint<Req, Resp>) -> BTreeSet<String> {
    assert!(endpoint.is_linked(), "{} is not called on links", endpoint.path);
    let document = serde_json::to_value(document).expect("a document");
    let method = endpoint.method.as_str().to_lowercase();
    let operation = &document["paths"][endpoint.path][method];
    assert!(operation.is_object(), "{} is not there", endpoint.path);
    let mut found = BTreeSet::new();
    for part in
        [&operation["parameters"], &operation["requestBody"], &operation["responses"]["200"]]
    {
        found.insert(form(part).to_string());
        gather(&document, part, &mut found);
    }
    found
}

#[test]
fn a_change_of_what_travels_on_links_raises_their_level() {
    let (proxy, sequencer) = (plinth_commit_proxy::openapi(), plinth_sequencer::openapi());
    let (log, storage) = (plinth_log::openapi(), plinth_storage::openapi());
    let all: Vec<BTreeSet<String>> = vec![
        types(&proxy, &commit_proxy::COMMIT),
        types(&proxy, &commit_proxy::GROUP_COMMIT),
        types(&proxy, &commit_proxy::READ_VERSION),
        types(&proxy, &commit_proxy::EMPTY_BATCH),
        types(&sequencer, &sequencer::COMMIT_VERSION),
        types(&sequencer, &sequencer::COMMITTED),
        types(&sequencer, &sequencer::READ_VERSION),
        types(&plinth_resolver::openapi(), &resolver::RESOLVE),
        types(&log, &log::PUSH),
        types(&log, &log::COMMIT_NOTICE),
        types(&log, &log::PULL),
        types(&log, &log::POP),
        types(&log, &log::SHARED_PULL),
        types(&log, &log::SHARED_POP),
        types(&log, &log::CONFIRM),
        types(&log, &log::CATCH_UP),
        types(&storage, &storage::READ),
        types(&storage, &storage::READ_KEY_ROWS),
        types(&storage, &storage::READ_RANGE_ROWS),
        types(&storage, &storage::ROW_CHANGES),
        types(&storage, &storage::PACKED_PAGE),
        types(&storage, &storage::HISTORY_PAGE),
    ];
    let text = serde_json::to_vec(&all).expect("text");
    let now = (LINK_LEVEL, crc32c::crc32c(&text));
    assert_eq!(now, TYPES, "the types have changed: raise LINK_LEVEL, and write both numbers here");
}
