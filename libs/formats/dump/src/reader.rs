//! Detects a file's format and reads its records.

use std::io::Read;

use crate::foreign::{ETCD_MEMBERS, ForeignParser};
use crate::source::{Source, unreadable};
use crate::table::TableParser;
use crate::{Format, Omissions, ReadError, Record, json_lines};

/// Reads the records of a file, which may be compressed with gzip. Its text is UTF-8, or UTF-16
/// with a byte-order mark.
pub struct Reader<'a> {
    source: Source<'a>,
    parser: Parser,
    buffer: Vec<u8>,
}

enum Parser {
    JsonLines,
    Table(TableParser),
    Foreign(ForeignParser),
}

impl<'a> Reader<'a> {
    /// Opens a file. Without `format`, detects the format from the contents.
    ///
    /// # Errors
    /// The file is unreadable, or is taken for CSV and has no valid header.
    pub fn new(input: impl Read + 'a, format: Option<Format>) -> Result<Reader<'a>, ReadError> {
        let (mut source, head) = Source::open(input).map_err(|error| unreadable(1, &error))?;
        let parser = match format.unwrap_or_else(|| detect(&head)) {
            Format::JsonLines => Parser::JsonLines,
            // A blank file has no records in any format.
            Format::Csv => TableParser::open(&mut source)?.map_or(Parser::JsonLines, Parser::Table),
            foreign @ (Format::Etcd | Format::Consul) => {
                Parser::Foreign(ForeignParser::new(foreign, format.is_none()))
            }
        };
        Ok(Reader { source, parser, buffer: Vec::new() })
    }

    /// Returns the next record, or `None` at the end of the file.
    ///
    /// # Errors
    /// [`ReadError::Record`] stands for one record, after which reading can continue. Other errors are final.
    pub fn read(&mut self) -> Result<Option<Record>, ReadError> {
        let Reader { source, parser, buffer } = self;
        source.skip_overlong(buffer)?;
        match parser {
            Parser::JsonLines => json_lines::read(source, buffer),
            Parser::Table(parser) => parser.read(source, buffer),
            Parser::Foreign(parser) => parser.read(source, buffer),
        }
    }

    /// Returns the line on which the last record began.
    #[must_use]
    pub fn record_line(&self) -> u64 {
        self.source.record_line
    }

    /// Returns the omissions in the part of the file that has been read.
    #[must_use]
    pub fn omissions(&self) -> Omissions {
        match &self.parser {
            Parser::Foreign(parser) => parser.omissions,
            Parser::JsonLines | Parser::Table(_) => Omissions::default(),
        }
    }
}

fn detect(head: &[u8]) -> Format {
    match head.trim_ascii_start() {
        [] => Format::JsonLines,
        [b'[', ..] => Format::Consul,
        [b'{', members @ ..] => {
            let first = members.split(|byte| *byte == b'"').nth(1).unwrap_or_default();
            let is_etcd = ETCD_MEMBERS.iter().any(|name| name.as_bytes() == first);
            if is_etcd { Format::Etcd } else { Format::JsonLines }
        }
        _ => Format::Csv,
    }
}
