//! The file formats of `plinth export` and `plinth import`, which `docs/reference/export.md` describes.
//!
//! [`Writer`] writes JSON Lines and CSV. [`Reader`] reads both, and the exports of etcd and Consul. Each holds one record
//! in memory at a time.
//!
//! ```
//! use plinth_dump::{Reader, Record, Writer};
//!
//! let record = Record::new("fruit/apple".into(), "red".into());
//! let mut writer = Writer::csv(Vec::new())?;
//! writer.write(&record)?;
//! let file = writer.finish()?;
//!
//! let mut reader = Reader::new(file.as_slice(), None)?;
//! assert_eq!(reader.read()?, Some(record));
//! assert_eq!(reader.read()?, None);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod foreign;
mod json_lines;
mod reader;
mod source;
mod table;
mod writer;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use plinth_api::leases::Ttl;
use plinth_types::{Key, Value};

pub use reader::Reader;
pub use source::Decoding;
pub use writer::{Compressor, Writer};

/// The longest label of a lease, in bytes.
pub const LEASE_LABEL_LIMIT: usize = 64;

/// A format that [`Reader`] understands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One JSON object on each line.
    JsonLines,
    /// A table with a header row.
    Csv,
    /// The output of `etcdctl get --prefix -w json`.
    Etcd,
    /// The input of `consul kv import`. It is detected only if it has `flags`, as the output of `consul kv export` does.
    Consul,
}

/// A key with its value and expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Value,
    /// The time to live, counted from the import.
    pub ttl: Option<Ttl>,
    /// A label that is equal for keys that share a lease. Only etcd's records have one without a `ttl`.
    pub lease: Option<String>,
}

impl Record {
    /// Returns a record that never expires.
    #[must_use]
    pub const fn new(key: Key, value: Value) -> Record {
        Record { key, value, ttl: None, lease: None }
    }

    /// Adds the `ttl` and `lease` fields of a file. An empty field is absent, and a TTL without a unit is in seconds.
    fn with_expiry(self, ttl: &str, lease: &str) -> Result<Record, String> {
        let ttl = match ttl.trim() {
            "" => None,
            text => {
                let ttl = text.to_ascii_lowercase().parse::<Ttl>();
                Some(ttl.map_err(|error| format!("invalid ttl: {error}"))?)
            }
        };
        let lease = Some(lease.trim()).filter(|label| !label.is_empty());
        match lease {
            Some(_) if ttl.is_none() => Err("the record has a lease but no ttl".to_owned()),
            Some(label) if label.len() > LEASE_LABEL_LIMIT => {
                Err(format!("the lease's label is longer than {LEASE_LABEL_LIMIT} bytes"))
            }
            _ => Ok(Record { ttl, lease: lease.map(str::to_owned), ..self }),
        }
    }
}

/// Why a file could not be read. Lines are counted from 1, after decompression.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ReadError {
    /// One record is invalid. The next read continues after it.
    #[error("line {line}: {reason}")]
    Record {
        /// The line on which the record begins.
        line: u64,
        /// What is wrong.
        reason: String,
    },
    /// The file is unreadable, truncated or malformed. Stop reading.
    #[error("line {line}: {reason}")]
    File {
        /// The line at which reading failed.
        line: u64,
        /// What is wrong.
        reason: String,
    },
    /// The compressed data is invalid, so the records read so far may be wrong. Stop reading.
    #[error("line {line}: the compressed file is damaged")]
    Damaged {
        /// The line at which the damage was detected.
        line: u64,
    },
}

/// Information that a file lacks, or that records cannot carry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Omissions {
    /// The number of Consul entries whose flags are not zero.
    pub consul_flags: u64,
    /// True if etcd reported more keys than the file has, as with `--limit` or `--count-only`. Known only at
    /// the end of the file.
    pub etcd_has_more: bool,
}

fn decode_base64(field: &str, text: &str) -> Result<Vec<u8>, String> {
    STANDARD.decode(text.trim()).map_err(|error| format!("the {field} is not base64: {error}"))
}

/// Parses one record. The error has no position, which would be relative to the record.
fn parse_json<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, String> {
    serde_json::from_str(utf8(bytes)?).map_err(|error| {
        let message = error.to_string();
        let message = message.rsplit_once(" at line ").map_or(&*message, |(start, _)| start);
        match error.is_data() {
            true => message.to_owned(),
            false => format!("invalid JSON: {message}"),
        }
    })
}

fn utf8(bytes: &[u8]) -> Result<&str, String> {
    std::str::from_utf8(bytes)
        .map_err(|_| "the text is not UTF-8; save the file as UTF-8".to_owned())
}
