//! CSV. Fields have no escapes: the `base64` column names those of `key` and `value` that are encoded.
//!
//! ```text
//! key,value,ttl,lease,base64
//! fruit/apple,red,,,
//! session/ada,AAE=,30s,,value
//! ```
//!
//! Rows are split here and not by the `csv` crate, which accepts a quote that is never closed and would buffer the rest
//! of the file as one value.

use std::borrow::Cow;
use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use plinth_api::gateway::KeyFields;

use crate::source::{RECORD_LIMIT, Source};
use crate::{ReadError, Record, decode_base64, utf8};

pub(crate) const COLUMNS: [&str; 5] = ["key", "value", "ttl", "lease", "base64"];
/// The columns of an export with the keys' fields, which an import ignores.
pub(crate) const ALL_COLUMNS: [&str; 8] =
    ["key", "value", "ttl", "lease", "mod_version", "create_version", "change_count", "base64"];
const DELIMITERS: [u8; 4] = *b",;\t|";
/// With their full-width forms, which Excel accepts in East Asian locales.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// The most lines, such as a title or Excel's `sep=;`, that may precede the header.
const TITLE_LINES: usize = 10;

/// Writes a row of [`COLUMNS`], or with `fields` one of [`ALL_COLUMNS`].
pub(crate) fn write(
    output: &mut csv::Writer<impl Write>,
    record: &Record,
    fields: Option<&KeyFields>,
) -> io::Result<()> {
    let (key, value) = (plain_key(record.key.as_bytes()), plain_text(record.value.as_bytes()));
    let encoded = match (key, value) {
        (Some(_), Some(_)) => "",
        (None, Some(_)) => "key",
        (Some(_), None) => "value",
        (None, None) => "key value",
    };
    let key = key.map_or_else(|| STANDARD.encode(record.key.as_bytes()).into(), Cow::from);
    let value = value.map_or_else(|| STANDARD.encode(record.value.as_bytes()).into(), Cow::from);
    let ttl = record.ttl.map(|ttl| ttl.to_string()).unwrap_or_default();
    let lease = record.lease.as_deref().unwrap_or_default();
    [&*key, &*value, &*ttl, lease].into_iter().try_for_each(|cell| output.write_field(cell))?;
    if let Some(KeyFields { mod_version, create_version, change_count, .. }) = fields {
        for number in [mod_version.map(|it| it.0), create_version.map(|it| it.0), *change_count] {
            output.write_field(number.map(|it| it.to_string()).unwrap_or_default())?;
        }
    }
    Ok(output.write_record([encoded])?)
}

/// Returns the bytes as text if they would survive a conversion of the file's line endings or encoding, and if no
/// spreadsheet would compute them.
fn plain_text(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    (!text.contains(char::is_control) && !has_formula(text)).then_some(text)
}

/// A row with a blank key could be taken for a blank row, and a leading U+FEFF for a byte-order mark.
fn plain_key(bytes: &[u8]) -> Option<&str> {
    plain_text(bytes).filter(|text| !text.trim().is_empty() && !text.starts_with('\u{feff}'))
}

/// Returns true if a spreadsheet may find a formula in a field. Many split fields at semicolons too, and trim them.
fn has_formula(text: &str) -> bool {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let is_negative_number =
        text.strip_prefix('-').is_some_and(|number| number.splitn(2, '.').all(is_digits));
    let is_formula = |cell: &str| {
        cell.trim_start_matches(|it: char| it.is_whitespace() || it == '"')
            .starts_with(FORMULA_STARTS)
    };
    !is_negative_number && text.split(';').any(is_formula)
}

/// Returns true if a row without a line ending may be the start of a longer one that [`write`] wrote.
fn may_be_cut_off(row: &[Vec<u8>], columns: usize) -> bool {
    let ([key, value, .., encoded], true) = (row, row.len() == columns) else {
        return row.len() < columns;
    };
    // The last field is all that can be missing, so look for a field that it should have named.
    let is_encoded = |cell: &[u8], plain: fn(&[u8]) -> Option<&str>| {
        STANDARD.decode(cell).is_ok_and(|bytes| plain(&bytes).is_none())
    };
    match encoded.trim_ascii() {
        b"" => is_encoded(key, plain_key) || is_encoded(value, plain_text),
        b"key" => is_encoded(value, plain_text),
        _ => false,
    }
}

pub(crate) struct TableParser {
    delimiter: u8,
    /// The name of each column; empty for a column that must stay empty.
    header: Vec<String>,
}

impl TableParser {
    /// Reads up to and including the header. Returns `None` if the file is blank.
    pub(crate) fn open(source: &mut Source<'_>) -> Result<Option<TableParser>, ReadError> {
        let (mut line, mut titles, mut first_line) = (Vec::new(), 0, None);
        while titles <= TITLE_LINES {
            if !source.read_first_line(&mut line)? {
                break;
            }
            if line.iter().all(|byte| byte.is_ascii_whitespace() || DELIMITERS.contains(byte)) {
                continue;
            }
            if let Some(parser) = DELIMITERS.iter().find_map(|it| Self::from_header(&line, *it)) {
                return parser.check_header(&line).map(Some).map_err(|why| source.bad_record(why));
            }
            first_line.get_or_insert(source.record_line);
            titles += 1;
        }
        let reason = "expected a CSV header with the columns key and value, JSON Lines, or an export of etcd or Consul";
        first_line.map_or(Ok(None), |line| Err(ReadError::File { line, reason: reason.into() }))
    }

    fn from_header(line: &[u8], delimiter: u8) -> Option<TableParser> {
        let header: Vec<String> = line.split(|byte| *byte == delimiter).map(column_name).collect();
        let has = |name| header.iter().any(|column| column == name);
        (has("key") && has("value")).then_some(TableParser { delimiter, header })
    }

    fn check_header(self, line: &[u8]) -> Result<TableParser, String> {
        // The rows below `key, value` probably have such spaces too, which values would keep.
        let spaced = [[self.delimiter, b' '], [b' ', self.delimiter]];
        if line.trim_ascii_end().array_windows().any(|pair| spaced.contains(pair)) {
            let delimiter = char::from(self.delimiter);
            return Err(format!(
                "the header has a space beside {delimiter:?}; remove such spaces from every line, \
                 or they would become part of the keys and values"
            ));
        }

        for (index, name) in self.header.iter().enumerate().filter(|(_, name)| !name.is_empty()) {
            if !ALL_COLUMNS.contains(&name.as_str()) {
                let known = COLUMNS.join(", ");
                return Err(format!("unknown column {name:?}; remove it, or use one of {known}"));
            }
            if self.header[..index].contains(name) {
                return Err(format!("the column {name:?} appears twice"));
            }
        }
        Ok(self)
    }

    pub(crate) fn read(
        &self,
        source: &mut Source<'_>,
        buffer: &mut Vec<u8>,
    ) -> Result<Option<Record>, ReadError> {
        while let Some(row) = self.read_row(source, buffer)? {
            let is_blank = row.iter().flatten().all(u8::is_ascii_whitespace);
            // `buffer` has the row's last line. Files with another header are not exports, and may have short rows.
            let is_terminated = matches!(buffer.last(), Some(b'\n' | b'\r'));
            let is_padded = buffer.trim_ascii().is_empty();
            let is_export = self.header == COLUMNS || self.header == ALL_COLUMNS;
            if !is_padded && !is_terminated && is_export && may_be_cut_off(&row, self.header.len())
            {
                return Err(source.bad_file(
                    "the file ends inside a row, so it is probably truncated; if it is whole, add a line break at its end",
                ));
            }
            if !is_blank {
                row.iter().try_for_each(|cell| source.check_decoding(cell))?;
                return self.record(&row).map(Some).map_err(|reason| source.bad_record(reason));
            }
        }
        Ok(None)
    }

    fn repeats_header(&self, row: &[Vec<u8>]) -> bool {
        // A second file may have its columns in another order.
        let is_name = |cell: &Vec<u8>| self.header.contains(&column_name(cell));
        let has = |name: &str| row.iter().any(|cell| column_name(cell) == name);
        row.iter().all(is_name) && has("key") && has("value")
    }

    fn read_row(
        &self,
        source: &mut Source<'_>,
        line: &mut Vec<u8>,
    ) -> Result<Option<Vec<Vec<u8>>>, ReadError> {
        if !source.read_first_line(line)? {
            return Ok(None);
        }
        let (mut row, mut length) = (Row::default(), line.len());
        loop {
            line.iter().for_each(|byte| row.push(*byte, self.delimiter));
            if row.state != State::Quoted {
                break;
            }
            if length > RECORD_LIMIT || !source.read_line(line)? {
                let reason = "a quote is never closed".to_owned();
                return Err(ReadError::File { line: source.record_line, reason });
            }
            length += line.len();
        }
        if row.has_stray_quote {
            let reason = "text follows a closing quote; write a quote inside a field as \"\"";
            return Err(source.bad_record(reason.to_owned()));
        }
        row.cells.push(row.cell);
        Ok(Some(row.cells))
    }

    fn record(&self, row: &[Vec<u8>]) -> Result<Record, String> {
        if self.repeats_header(row) {
            let reason = "the row repeats the header, as where files were joined; remove it, or \
                use JSON Lines if it is a record";
            return Err(reason.to_owned());
        }

        let is_unnamed = |index| self.header.get(index).is_none_or(String::is_empty);
        let mut cells = row.iter().enumerate();
        if let Some((index, _)) =
            cells.find(|(index, cell)| is_unnamed(*index) && !cell.trim_ascii().is_empty())
        {
            let (field, delimiter) = (index + 1, char::from(self.delimiter));
            return Err(format!(
                "field {field} has no column in the header; quote fields that contain {delimiter:?}"
            ));
        }
        let [key, value, ttl, lease, encoded] = COLUMNS.map(|name| {
            let cell = row.get(self.header.iter().position(|column| column == name)?)?;
            Some(utf8(cell))
        });
        let encoded = encoded.unwrap_or(Ok(""))?.to_ascii_lowercase();
        if !encoded.split_whitespace().all(|name| matches!(name, "key" | "value")) {
            return Err(format!("base64 is {encoded:?}; expected key, value, both or nothing"));
        }
        let bytes = |name: &str, cell: Option<Result<&str, String>>| {
            let text = cell.ok_or_else(|| format!("the row has no {name}"))??;
            if encoded.contains(name) { decode_base64(name, text) } else { Ok(text.into()) }
        };
        let record = Record::new(bytes("key", key)?.into(), bytes("value", value)?.into());
        record.with_expiry(ttl.unwrap_or(Ok(""))?, lease.unwrap_or(Ok(""))?)
    }
}

fn column_name(cell: &[u8]) -> String {
    String::from_utf8_lossy(cell).trim().trim_matches('"').trim().to_lowercase()
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    FieldStart,
    Unquoted,
    Quoted,
    /// After a quote in a quoted field: either the field's end or the first half of `""`.
    AfterQuote,
}

/// A row that is being split into cells, as RFC 4180 specifies.
#[derive(Default)]
struct Row {
    cells: Vec<Vec<u8>>,
    cell: Vec<u8>,
    state: State,
    has_stray_quote: bool,
}

impl Row {
    fn push(&mut self, byte: u8, delimiter: u8) {
        self.state = match (self.state, byte) {
            (State::Quoted, b'"') => State::AfterQuote,
            (State::Quoted, _) | (State::AfterQuote, b'"') => {
                self.cell.push(byte);
                State::Quoted
            }
            (_, b'\r' | b'\n') => return,
            _ if byte == delimiter => {
                self.cells.push(std::mem::take(&mut self.cell));
                State::FieldStart
            }
            (State::FieldStart, b'"') => State::Quoted,
            (State::AfterQuote, b' ') => return,
            (state, _) => {
                self.has_stray_quote |= state == State::AfterQuote;
                self.cell.push(byte);
                State::Unquoted
            }
        };
    }
}
