//! Decompresses and decodes a file, and splits it into lines or JSON values of bounded size.

use std::io::{self, BufRead as _, BufReader, Cursor, Read};

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

use crate::ReadError;

/// The most bytes of a file that one record may take. The largest valid record, fully escaped, takes 9.5 MB.
pub(crate) const RECORD_LIMIT: usize = 10 << 20;
/// The most bytes that are passed over to get behind an overlong record.
const SKIP_LIMIT: usize = 64 << 20;
const BUFFER_BYTES: usize = 64 << 10;

type Input<'a> = Box<dyn Read + 'a>;

/// The encoding that a text's byte-order mark has named.
#[derive(Clone, Copy, Debug, Default)]
pub struct Decoding {
    /// True if the text is in UTF-16, whose decoder turns invalid bytes into U+FFFD.
    is_utf16: bool,
}

impl Decoding {
    /// Returns the input without its byte-order mark, decoded as it arrives if it is in UTF-16.
    /// Anything else passes through unchanged, so that an invalid byte is an error of its line.
    ///
    /// # Errors
    /// The first two bytes cannot be read.
    pub fn begin<'a>(input: Box<dyn Read + 'a>) -> io::Result<(Decoding, Box<dyn Read + 'a>)> {
        let (mark, input) = peek(input, 2)?;
        let is_utf16 = Encoding::for_bom(&mark).is_some_and(|(encoding, _)| encoding != UTF_8);
        let text = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
        Ok((Decoding { is_utf16 }, Box::new(text)))
    }

    /// Checks a part of the decoded text.
    ///
    /// # Errors
    /// The decoder may have replaced invalid UTF-16 in it.
    pub fn check(self, text: &[u8]) -> Result<(), String> {
        if self.is_utf16 && String::from_utf8_lossy(text).contains(char::REPLACEMENT_CHARACTER) {
            let reason = "the text has invalid UTF-16, or the character U+FFFD that stands for it; \
                correct it, or save the file as UTF-8 if that character is meant";
            return Err(reason.to_owned());
        }
        Ok(())
    }
}

/// A file's text, as UTF-8 that has not been validated.
pub(crate) struct Source<'a> {
    input: BufReader<Input<'a>>,
    decoding: Decoding,
    /// The line of the next byte.
    line: u64,
    /// The line on which the current record begins.
    pub(crate) record_line: u64,
    /// The record that was refused as overlong before its end was read.
    overlong: Option<Extent>,
}

/// Where a record ends.
enum Extent {
    Line,
    JsonValue(Nesting),
}

impl<'a> Source<'a> {
    /// Returns the source, and a copy of the start of its text from which to detect the format.
    pub(crate) fn open(input: impl Read + 'a) -> io::Result<(Source<'a>, Vec<u8>)> {
        let (mut magic, mut input) = peek(Box::new(input), 4)?;
        if magic.starts_with(b"\x1f\x8b") {
            (magic, input) = peek(Box::new(MultiGzDecoder::new(input)), 4)?;
        }
        if magic == b"PK\x03\x04" {
            return Err(io::Error::other(
                "it is a zip archive or a workbook; extract it, or save it as CSV",
            ));
        }

        let (decoding, text) = Decoding::begin(input)?;
        let (head, input) = peek(text, BUFFER_BYTES)?;

        // A value may have NULs, but no format begins with one.
        if head.iter().take(4).any(|byte| *byte == 0) {
            return Err(io::Error::other(
                "it begins with NUL bytes, so it may be UTF-16 without a byte-order mark, UTF-32 or \
                 binary; save it as UTF-8",
            ));
        }

        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        Ok((Source { input, decoding, line: 1, record_line: 1, overlong: None }, head))
    }

    /// As [`Source::read_line`], for the line with which a record begins.
    pub(crate) fn read_first_line(&mut self, line: &mut Vec<u8>) -> Result<bool, ReadError> {
        self.record_line = self.line;
        let has_line = self.read_line(line)?;

        // An editor shows neither of these, so the parser's own error would be a riddle.
        let reason = match line.trim_ascii_end() {
            [0xef, 0xbb, 0xbf, ..] => {
                "the line begins with a byte-order mark, as where files were joined; remove it, or \
                 import each file separately"
            }
            [0x1a] => "the line is a Ctrl-Z, with which `copy` ends a file on Windows; remove it",
            _ => return Ok(has_line),
        };
        Err(self.bad_record(reason.to_owned()))
    }

    /// Refuses a part of a record in which the decoder may have replaced invalid UTF-16.
    pub(crate) fn check_decoding(&self, text: &[u8]) -> Result<(), ReadError> {
        self.decoding.check(text).map_err(|reason| self.bad_record(reason))
    }

    pub(crate) fn bad_record(&self, reason: String) -> ReadError {
        ReadError::Record { line: self.record_line, reason }
    }

    pub(crate) fn bad_file(&self, reason: &str) -> ReadError {
        ReadError::File { line: self.line, reason: reason.to_owned() }
    }

    fn buffer(&mut self) -> Result<&[u8], ReadError> {
        let line = self.line;
        self.input.fill_buf().map_err(|error| unreadable(line, &error))
    }

    fn peek_byte(&mut self) -> Result<Option<u8>, ReadError> {
        Ok(self.buffer()?.first().copied())
    }

    /// Replaces `line` with the next line, including its LF, CRLF or CR. Returns false at the end of the file.
    pub(crate) fn read_line(&mut self, line: &mut Vec<u8>) -> Result<bool, ReadError> {
        self.read_record(Extent::Line, line).map(|()| !line.is_empty())
    }

    /// Replaces `text` with a record, or refuses the record as soon as it passes the limit.
    fn read_record(&mut self, mut extent: Extent, text: &mut Vec<u8>) -> Result<(), ReadError> {
        text.clear();
        loop {
            let has_ended = self.read_part(&mut extent, text)?;
            if text.len() > RECORD_LIMIT {
                self.overlong = (!has_ended).then_some(extent);
                return Err(
                    self.bad_record(format!("the record is longer than {RECORD_LIMIT} bytes"))
                );
            }
            if has_ended {
                return Ok(());
            }
        }
    }

    /// Consumes the rest of an overlong record, if the last one was such. `scratch` is overwritten.
    pub(crate) fn skip_overlong(&mut self, scratch: &mut Vec<u8>) -> Result<(), ReadError> {
        let Some(mut extent) = self.overlong.take() else { return Ok(()) };
        let mut skipped = 0;
        while skipped <= SKIP_LIMIT {
            scratch.clear();
            if self.read_part(&mut extent, scratch)? {
                return Ok(());
            }
            skipped += scratch.len();
        }
        let reason = format!("the record is longer than {SKIP_LIMIT} bytes, and cannot be skipped");
        Err(ReadError::File { line: self.record_line, reason })
    }

    /// Appends at most one buffer of a record to `text`. Returns true at the record's end.
    fn read_part(&mut self, extent: &mut Extent, text: &mut Vec<u8>) -> Result<bool, ReadError> {
        match extent {
            Extent::Line => self.read_line_part(text),
            Extent::JsonValue(nesting) => self.read_json_part(nesting, text),
        }
    }

    fn read_line_part(&mut self, line: &mut Vec<u8>) -> Result<bool, ReadError> {
        let buffer = self.buffer()?;
        let end = buffer.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
        let length = end.map_or(buffer.len(), |end| end + 1);
        let terminator = end.map(|end| buffer[end]);
        line.extend_from_slice(&buffer[..length]);
        self.input.consume(length);
        if terminator == Some(b'\r') && self.peek_byte()? == Some(b'\n') {
            self.input.consume(1);
            line.push(b'\n');
        }
        self.line += u64::from(terminator.is_some());
        Ok(terminator.is_some() || length == 0)
    }

    /// Skips whitespace, and returns the next byte without consuming it.
    pub(crate) fn peek_token(&mut self) -> Result<Option<u8>, ReadError> {
        loop {
            match self.peek_byte()? {
                Some(byte) if byte.is_ascii_whitespace() => {
                    self.line += u64::from(byte == b'\n');
                    self.input.consume(1);
                }
                byte => return Ok(byte),
            }
        }
    }

    /// Consumes the next token if it is `token`.
    pub(crate) fn accept(&mut self, token: u8) -> Result<bool, ReadError> {
        let is_next = self.peek_token()? == Some(token);
        self.input.consume(usize::from(is_next));
        Ok(is_next)
    }

    /// Consumes the next token, which must be `token`.
    pub(crate) fn require(&mut self, token: u8) -> Result<(), ReadError> {
        match self.peek_token()? {
            Some(byte) if byte == token => self.accept(token).map(drop),
            Some(byte) => Err(self.bad_file(&format!(
                "invalid JSON: expected `{}` but found `{}`",
                char::from(token),
                byte.escape_ascii()
            ))),
            None => Err(self.truncated()),
        }
    }

    fn truncated(&self) -> ReadError {
        self.bad_file("the file ends inside its JSON; it is probably truncated")
    }

    /// Replaces `value` with the text of the next JSON value, which begins a record. Only finds the value's end: the
    /// caller validates it.
    pub(crate) fn read_json_value(&mut self, value: &mut Vec<u8>) -> Result<(), ReadError> {
        self.peek_token()?;
        self.record_line = self.line;
        self.read_record(Extent::JsonValue(Nesting::default()), value)?;
        self.check_decoding(value)
    }

    fn read_json_part(
        &mut self,
        nesting: &mut Nesting,
        value: &mut Vec<u8>,
    ) -> Result<bool, ReadError> {
        let buffer = self.buffer()?;
        if buffer.is_empty() {
            return Err(self.truncated());
        }
        let end = buffer.iter().position(|byte| nesting.ends_before(*byte));
        let part = &buffer[..end.unwrap_or(buffer.len())];
        value.extend_from_slice(part);
        let (length, lines) = (part.len(), part.iter().filter(|byte| **byte == b'\n').count());
        self.input.consume(length);
        self.line += lines as u64;
        Ok(end.is_some() || nesting.is_closed)
    }
}

/// Tracks the strings and brackets of one JSON value.
#[derive(Default)]
struct Nesting {
    depth: u64,
    in_string: bool,
    is_escaped: bool,
    /// True once the outermost string, array or object has ended.
    is_closed: bool,
}

impl Nesting {
    /// Takes the next byte, and returns true if it is not part of the value.
    fn ends_before(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_closed => return true,
            _ if self.is_escaped => self.is_escaped = false,
            b'\\' if self.in_string => self.is_escaped = true,
            b'"' => {
                self.in_string = !self.in_string;
                self.is_closed = !self.in_string && self.depth == 0;
            }
            _ if self.in_string => {}
            b',' | b'}' | b']' if self.depth == 0 => return true,
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => {
                self.depth -= 1;
                self.is_closed = self.depth == 0;
            }
            _ => {}
        }
        false
    }
}

pub(crate) fn unreadable(line: u64, error: &io::Error) -> ReadError {
    let reason = match error.kind() {
        io::ErrorKind::UnexpectedEof => "the compressed file is truncated".to_owned(),
        io::ErrorKind::InvalidInput => return ReadError::Damaged { line },
        _ => format!("cannot read the file: {error}"),
    };
    ReadError::File { line, reason }
}

/// Returns up to `length` first bytes, and an input that still begins with them.
fn peek(mut input: Input<'_>, length: usize) -> io::Result<(Vec<u8>, Input<'_>)> {
    let mut head = Vec::new();
    input.by_ref().take(length as u64).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(input))))
}
