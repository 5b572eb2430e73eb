//! The exports of etcd and Consul. Each is one JSON document, whose array of keys is read an element at a time.
//!
//! ```text
//! etcd:    {"header": {…}, "kvs": [{"key": "YQ==", "value": "Yg==", "lease": 7, …}, …], "count": 1}
//! Consul:  [{"key": "a", "flags": 0, "value": "Yg=="}, …]
//! ```

use serde::Deserialize;

use crate::source::Source;
use crate::{Format, Omissions, ReadError, Record, decode_base64, parse_json};

/// The members of etcd's response.
pub(crate) const ETCD_MEMBERS: [&str; 4] = ["header", "kvs", "more", "count"];

const AMBIGUOUS_ARRAY: &str = "the entry has no `flags`, so its value may be base64 or text; for base64, as \
    `consul kv import` takes it, use --format consul; for text, convert the file to JSON Lines with `jq -c '.[]'`";

/// etcd omits empty and zero fields.
#[derive(Deserialize)]
struct EtcdEntry {
    key: String,
    value: Option<String>,
    /// A number from etcdctl, and a string from etcd's HTTP gateway.
    lease: Option<serde_json::Value>,
}

#[derive(Deserialize)]
struct ConsulEntry {
    key: String,
    flags: Option<u64>,
    value: Option<String>,
}

/// Where the parser is. `is_first` is true if no comma is due.
#[derive(Clone, Copy)]
enum Position {
    /// Before a document. Several may follow each other.
    Outside,
    /// Among the members of etcd's object.
    Object { is_first: bool },
    /// Among the entries.
    Array { is_first: bool },
}

/// What one response of etcd says about its completeness.
#[derive(Default)]
struct Page {
    entries: u64,
    /// The keys in the range, whatever the limit and the filters.
    count: u64,
    has_more: bool,
}

pub(crate) struct ForeignParser {
    is_etcd: bool,
    /// True if the format was detected, and not chosen by the user.
    is_guessed: bool,
    position: Position,
    /// The current document of etcd.
    page: Page,
    /// The keys that the previous document has left for the next one, if it was cut short.
    owed: Option<u64>,
    pub(crate) omissions: Omissions,
}

impl ForeignParser {
    pub(crate) fn new(format: Format, is_guessed: bool) -> ForeignParser {
        let is_etcd = format == Format::Etcd;
        let (position, omissions) = (Position::Outside, Omissions::default());
        ForeignParser {
            is_etcd,
            is_guessed,
            position,
            page: Page::default(),
            owed: None,
            omissions,
        }
    }

    pub(crate) fn read(
        &mut self,
        source: &mut Source<'_>,
        buffer: &mut Vec<u8>,
    ) -> Result<Option<Record>, ReadError> {
        loop {
            self.position = match self.position {
                Position::Outside if source.peek_token()?.is_none() => {
                    self.omissions.etcd_has_more |= self.owed.is_some();
                    return Ok(None);
                }
                Position::Outside if self.is_etcd => {
                    source.require(b'{')?;
                    Position::Object { is_first: true }
                }
                Position::Outside => {
                    source.require(b'[')?;
                    Position::Array { is_first: true }
                }
                Position::Object { is_first } => match has_next(source, is_first, b'}')? {
                    true => self.read_member(source, buffer)?,
                    false => {
                        self.end_page();
                        Position::Outside
                    }
                },
                Position::Array { is_first } if has_next(source, is_first, b']')? => break,
                Position::Array { .. } if self.is_etcd => Position::Object { is_first: false },
                Position::Array { .. } => Position::Outside,
            };
        }
        self.position = Position::Array { is_first: false };
        self.page.entries += 1;
        source.read_json_value(buffer)?;
        let record = if self.is_etcd { etcd_record(buffer) } else { self.consul_record(buffer) };
        record.map(Some).map_err(|reason| source.bad_record(reason))
    }

    /// A page that was cut short is made whole only by a next one that counts exactly its remaining keys.
    fn end_page(&mut self) {
        let Page { entries, count, has_more } = std::mem::take(&mut self.page);
        let is_continued = self.owed.is_none_or(|owed| owed == count);
        let is_only_count = entries == 0 && count > 0;

        self.omissions.etcd_has_more |= !is_continued || is_only_count;
        self.owed = has_more.then(|| count.saturating_sub(entries));
    }

    /// Reads a member of etcd's object, or only the opening bracket of `kvs`.
    fn read_member(
        &mut self,
        source: &mut Source<'_>,
        buffer: &mut Vec<u8>,
    ) -> Result<Position, ReadError> {
        // A member is not a record, so the caller must not count or skip it as one.
        let fatal = |error| match error {
            ReadError::Record { line, reason } => ReadError::File { line, reason },
            error => error,
        };
        source.read_json_value(buffer).map_err(fatal)?;
        let name: String = parse_json(buffer).map_err(|reason| source.bad_file(&reason))?;
        if !ETCD_MEMBERS.contains(&name.as_str()) {
            return Err(source.bad_file(&format!(
                "unexpected field {name:?}; this is not the output of `etcdctl get -w json`"
            )));
        }
        source.require(b':')?;
        if name == "kvs" && source.peek_token()? != Some(b'n') {
            source.require(b'[')?;
            return Ok(Position::Array { is_first: true });
        }
        source.read_json_value(buffer).map_err(fatal)?;
        let value: serde_json::Value =
            parse_json(buffer).map_err(|reason| source.bad_file(&reason))?;
        self.page.has_more |= name == "more" && value == true;
        if name == "count" {
            // etcd's HTTP gateway writes numbers as strings.
            self.page.count = value.to_string().trim_matches('"').parse().unwrap_or(0);
        }
        Ok(Position::Object { is_first: false })
    }

    fn consul_record(&mut self, text: &[u8]) -> Result<Record, String> {
        let ConsulEntry { key, flags, value } = parse_json(text)?;
        // Consul's own export has flags. Text such as `true` in some other array of keys and values could pass as base64.
        if flags.is_none() && self.is_guessed {
            return Err(AMBIGUOUS_ARRAY.to_owned());
        }

        let value = decode_base64("value", &value.unwrap_or_default())?;
        self.omissions.consul_flags += u64::from(flags.unwrap_or(0) != 0);
        Ok(Record::new(key.into_bytes().into(), value.into()))
    }
}

/// Consumes the comma before another element, or the closing bracket.
fn has_next(source: &mut Source<'_>, is_first: bool, closing: u8) -> Result<bool, ReadError> {
    if source.accept(closing)? {
        return Ok(false);
    }
    if !is_first {
        source.require(b',')?;
    }
    Ok(true)
}

fn etcd_record(text: &[u8]) -> Result<Record, String> {
    let EtcdEntry { key, value, lease } = parse_json(text)?;
    let key = decode_base64("key", &key)?;
    let value = decode_base64("value", &value.unwrap_or_default())?;
    let lease = lease.map(|id| id.to_string().trim_matches('"').to_owned());
    Ok(Record { lease: lease.filter(|id| id != "0"), ..Record::new(key.into(), value.into()) })
}
