//! JSON Lines. Keys and values are written as in the API: text, or `{"b64": "…"}` for other bytes.

use std::io::{self, Write};

use plinth_api::leases::Ttl;
use plinth_types::{Key, Value};
use serde::{Deserialize, Serialize};

use crate::source::{Source, is_padding, without_mark};
use crate::{ReadError, Record, parse_json};

#[derive(Serialize)]
struct OutputLine<'a> {
    key: &'a Key,
    value: &'a Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<Ttl>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<&'a str>,
}

/// Unknown fields are refused, because a misspelt `ttl` would make a key permanent.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InputLine {
    key: Key,
    value: Value,
    ttl: Option<serde_json::Value>,
    lease: Option<serde_json::Value>,
}

pub(crate) fn write(output: &mut impl Write, record: &Record) -> io::Result<()> {
    let Record { key, value, ttl, lease } = record;
    let line = OutputLine { key, value, ttl: *ttl, lease: lease.as_deref() };
    serde_json::to_writer(&mut *output, &line)?;
    output.write_all(b"\n")
}

pub(crate) fn read(
    source: &mut Source<'_>,
    buffer: &mut Vec<u8>,
) -> Result<Option<Record>, ReadError> {
    loop {
        source.begin_record();
        if !source.read_line(buffer)? {
            return Ok(None);
        }
        let line = without_mark(buffer);
        if !line.iter().copied().all(is_padding) {
            return parse(line).map(Some).map_err(|reason| source.bad_record(reason));
        }
    }
}

fn parse(line: &[u8]) -> Result<Record, String> {
    let line = line.trim_ascii();
    if !line.starts_with(b"{") || line == b"{" {
        return Err(
            r#"expected one object on each line, such as {"key": "a", "value": "b"}"#.into()
        );
    }
    let InputLine { key, value, ttl, lease } = parse_json(line)?;
    let text = |field| match field {
        None => String::new(),
        Some(serde_json::Value::String(text)) => text,
        Some(other) => other.to_string(),
    };
    Record::new(key, value).with_expiry(&text(ttl), &text(lease))
}
