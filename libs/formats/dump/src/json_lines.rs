//! JSON Lines. Keys and values are written as in the API: text, or `{"b64": "…"}` for other bytes.

use std::io::{self, Write};

use plinth_api::gateway::KeyFields;
use plinth_api::leases::Ttl;
use plinth_types::{Key, Value, Version};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::source::Source;
use crate::{ReadError, Record, parse_json};

#[derive(Serialize)]
struct OutputLine<'a> {
    key: &'a Key,
    value: &'a Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<Ttl>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mod_version: Option<Version>,
    #[serde(skip_serializing_if = "Option::is_none")]
    create_version: Option<Version>,
    #[serde(skip_serializing_if = "Option::is_none")]
    change_count: Option<u64>,
}

/// Unknown fields are refused, because a misspelt `ttl` would make a key permanent.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InputLine {
    key: Key,
    value: Value,
    ttl: Option<serde_json::Value>,
    lease: Option<serde_json::Value>,
    // An import is a write like any other, so the cluster assigns these.
    #[serde(rename = "mod_version")]
    _mod_version: Option<IgnoredAny>,
    #[serde(rename = "create_version")]
    _create_version: Option<IgnoredAny>,
    #[serde(rename = "change_count")]
    _change_count: Option<IgnoredAny>,
    /// `plinth list --json` prints this, and its output can be imported.
    #[serde(rename = "lease_hash")]
    _lease_hash: Option<IgnoredAny>,
}

pub(crate) fn write(
    output: &mut impl Write,
    record: &Record,
    fields: &KeyFields,
) -> io::Result<()> {
    let Record { key, value, ttl, lease } = record;
    let KeyFields { mod_version, create_version, change_count, .. } = *fields;
    let (ttl, lease) = (*ttl, lease.as_deref());
    let line = OutputLine { key, value, ttl, lease, mod_version, create_version, change_count };
    serde_json::to_writer(&mut *output, &line)?;
    output.write_all(b"\n")
}

pub(crate) fn read(
    source: &mut Source<'_>,
    buffer: &mut Vec<u8>,
) -> Result<Option<Record>, ReadError> {
    while source.read_first_line(buffer)? {
        if !buffer.trim_ascii().is_empty() {
            source.check_decoding(buffer)?;
            return parse(buffer).map(Some).map_err(|reason| source.bad_record(reason));
        }
    }
    Ok(None)
}

fn parse(line: &[u8]) -> Result<Record, String> {
    let line = line.trim_ascii();
    if !line.starts_with(b"{") || line == b"{" {
        return Err(
            r#"expected one object on each line, such as {"key": "a", "value": "b"}"#.into()
        );
    }
    let InputLine { key, value, ttl, lease, .. } = parse_json(line)?;
    let text = |field| match field {
        None => String::new(),
        Some(serde_json::Value::String(text)) => text,
        Some(other) => other.to_string(),
    };
    Record::new(key, value).with_expiry(&text(ttl), &text(lease))
}
