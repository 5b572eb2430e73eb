//! Writes records, optionally through gzip.

use std::io::{self, BufWriter, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use plinth_api::gateway::KeyFields;

use crate::{Record, json_lines, table};

const BUFFER_BYTES: usize = 64 << 10;

/// Writes records through a buffer. Call [`Writer::finish`] at the end.
pub struct Writer<W: Write>(Encoder<W>);

enum Encoder<W: Write> {
    JsonLines(BufWriter<W>),
    Csv { output: Box<csv::Writer<W>>, has_fields: bool },
}

impl<W: Write> Writer<W> {
    /// Begins a JSON Lines file.
    pub fn json_lines(output: W) -> Writer<W> {
        Writer(Encoder::JsonLines(BufWriter::with_capacity(BUFFER_BYTES, output)))
    }

    /// Begins a CSV file with its header.
    ///
    /// # Errors
    /// The output failed.
    pub fn csv(output: W) -> io::Result<Writer<W>> {
        Writer::table(output, false)
    }

    /// Begins a CSV file that also has columns for the keys' versions and change counts.
    ///
    /// # Errors
    /// The output failed.
    pub fn csv_with_fields(output: W) -> io::Result<Writer<W>> {
        Writer::table(output, true)
    }

    fn table(output: W, has_fields: bool) -> io::Result<Writer<W>> {
        let mut output =
            Box::new(csv::WriterBuilder::new().buffer_capacity(BUFFER_BYTES).from_writer(output));
        output.write_record(if has_fields { &table::ALL_COLUMNS[..] } else { &table::COLUMNS })?;
        Ok(Writer(Encoder::Csv { output, has_fields }))
    }

    /// Appends a record.
    ///
    /// # Errors
    /// The output failed.
    pub fn write(&mut self, record: &Record) -> io::Result<()> {
        self.write_with_fields(record, &KeyFields::default())
    }

    /// Appends a record with its versions and change count, if the file has a place for them.
    ///
    /// # Errors
    /// The output failed.
    pub fn write_with_fields(&mut self, record: &Record, fields: &KeyFields) -> io::Result<()> {
        match &mut self.0 {
            Encoder::JsonLines(output) => json_lines::write(output, record, fields),
            Encoder::Csv { output, has_fields } => {
                table::write(output, record, has_fields.then_some(fields))
            }
        }
    }

    /// Writes the buffered records and returns the output.
    ///
    /// # Errors
    /// The output failed.
    pub fn finish(self) -> io::Result<W> {
        match self.0 {
            Encoder::JsonLines(output) => output.into_inner().map_err(|error| error.into_error()),
            Encoder::Csv { output, .. } => output.into_inner().map_err(|error| error.into_error()),
        }
    }
}

/// An output that may be compressed. Call [`Compressor::finish`] at the end.
pub enum Compressor<W: Write> {
    /// Passes bytes through.
    Plain(W),
    /// Compresses them with gzip.
    Gzip(Box<GzEncoder<W>>),
}

impl<W: Write> Compressor<W> {
    /// Compresses with a fast level, since an export must finish before its version expires.
    pub fn gzip(output: W) -> Compressor<W> {
        Compressor::Gzip(Box::new(GzEncoder::new(output, Compression::new(3))))
    }

    /// Ends the compressed stream and flushes the output.
    ///
    /// # Errors
    /// The output failed.
    pub fn finish(self) -> io::Result<()> {
        match self {
            Compressor::Plain(mut output) => output.flush(),
            Compressor::Gzip(encoder) => encoder.finish()?.flush(),
        }
    }
}

impl<W: Write> Write for Compressor<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Compressor::Plain(output) => output.write(bytes),
            Compressor::Gzip(encoder) => encoder.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Compressor::Plain(output) => output.flush(),
            Compressor::Gzip(encoder) => encoder.flush(),
        }
    }
}
