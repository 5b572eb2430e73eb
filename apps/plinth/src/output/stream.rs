//! The streams that commands print to. No control character but a line feed or a tab reaches a terminal through them.

use std::io::{self, IsTerminal, Stderr, Stdout, Write};

use plinth_telemetry::escape_controls;

/// The control characters with which commands lay out their output.
const LAYOUT: [char; 2] = ['\n', '\t'];

/// Returns standard output. A pipe or a file gets the exact bytes.
pub(crate) fn stdout() -> Stream<Stdout> {
    Stream::new(io::stdout())
}

/// Returns standard error. It is always escaped, because it is a log wherever it is not a terminal.
pub(crate) fn stderr() -> Stream<Stderr> {
    Stream::escaping(io::stderr())
}

/// A writer that may escape control characters, and bytes that are not UTF-8.
pub(crate) struct Stream<W: Write> {
    inner: W,
    is_escaping: bool,
    /// The beginning of a character whose other bytes have not been written yet.
    partial: Vec<u8>,
}

impl<W: Write> Stream<W> {
    /// Escapes only if `inner` is a terminal.
    pub(crate) fn new(inner: W) -> Stream<W>
    where
        W: IsTerminal,
    {
        Stream { is_escaping: inner.is_terminal(), inner, partial: Vec::new() }
    }

    const fn escaping(inner: W) -> Stream<W> {
        Stream { inner, is_escaping: true, partial: Vec::new() }
    }

    pub(crate) const fn is_escaping(&self) -> bool {
        self.is_escaping
    }
}

impl<W: Write> Write for Stream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_escaping {
            return self.inner.write(bytes);
        }

        let input = [&std::mem::take(&mut self.partial)[..], bytes].concat();
        let mut text = String::with_capacity(input.len());
        let mut chunks = input.utf8_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            text += &escape_controls(chunk.valid(), &LAYOUT);

            // A buffer in front of this writer can end in the middle of a character.
            if chunks.peek().is_none() {
                self.partial = chunk.invalid().to_vec();
            } else {
                text += &chunk.invalid().escape_ascii().to_string();
            }
        }

        self.inner.write_all(text.as_bytes())?;
        Ok(bytes.len())
    }

    /// Makes a single write, so that the lines of several threads do not mix.
    fn write_fmt(&mut self, arguments: std::fmt::Arguments<'_>) -> io::Result<()> {
        self.write_all(arguments.to_string().as_bytes())
    }

    fn flush(&mut self) -> io::Result<()> {
        let partial = std::mem::take(&mut self.partial);
        write!(self.inner, "{}", partial.escape_ascii())?;
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_is_the_same_however_the_bytes_are_split() {
        let bytes = ["é\t\x1b]0;\r\u{202e}\u{9b}\n".as_bytes(), b"\x9b\xe2\x80a\xe2"].concat();
        for size in 1..=bytes.len() {
            let mut stream = Stream::escaping(Vec::new());
            bytes.chunks(size).for_each(|part| stream.write_all(part).unwrap());
            stream.flush().unwrap();

            let expected = "é\t\\u001b]0;\\r\\u202e\\u009b\n\\x9b\\xe2\\x80a\\xe2";
            assert_eq!(String::from_utf8(stream.inner).unwrap(), expected, "parts of {size}");
        }
    }
}
