//! The paths, commits and output of the commands that read and write keys.
//!
//! Keys and values are any bytes. They go to standard output as they are, or escaped, or as the
//! API's JSON. A terminal never gets them as they are.

use std::io::{self, BufWriter, Stdout, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use plinth_api::gateway::{Checking, Comparison, Operand, TransactionAnswer, TransactionRequest};
use plinth_types::{Key, KeyRange, Value, Version};
use serde::Serialize;
use serde_json::json;

use super::stop::Stop;
use super::transaction::commit;
use crate::connection::request::Refused;
use crate::flags::{AskArgs, KeyArgs};
use crate::output::escapes::escape;
use crate::output::{ErrorKind, Stream, stdout};

/// Where keys and values are printed.
pub(crate) struct Output<'a> {
    pub(crate) to: BufWriter<Stream<Stdout>>,
    common: &'a KeyArgs,
}

impl Output<'_> {
    pub(crate) fn new(common: &KeyArgs) -> Output<'_> {
        Output { to: BufWriter::new(stdout()), common }
    }

    fn is_terminal(&self) -> bool {
        self.to.get_ref().is_escaping()
    }

    /// Prints one field of a line. On a terminal, a line feed or tab in it must not look like the end of the field.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.common.escaped || self.is_terminal() {
            self.to.write_all(escape(bytes).as_bytes())
        } else {
            self.to.write_all(bytes)
        }
    }

    /// Ends a line.
    pub(crate) fn line(&mut self) -> io::Result<()> {
        self.to.write_all(b"\n")
    }

    pub(crate) fn json(&mut self, document: &impl Serialize) -> io::Result<()> {
        serde_json::to_writer(&mut self.to, document)?;
        self.line()
    }

    /// A value alone, as it is: nothing is added to it in a pipe or a file, and a terminal shows its lines.
    pub(crate) fn value(&mut self, value: &Value) -> io::Result<()> {
        if self.common.escaped {
            self.bytes(value.as_bytes())?;
            return self.line();
        }

        self.to.write_all(value.as_bytes())?;
        if self.is_terminal() && !value.as_bytes().ends_with(b"\n") { self.line() } else { Ok(()) }
    }

    /// Must be called at the end: an error at the drop would be lost.
    pub(crate) fn finish(mut self) -> Result<(), Stop> {
        Ok(self.to.flush()?)
    }
}

/// The path of a key, with every byte that is no letter or digit escaped.
pub(crate) fn path_of(key: &Key) -> String {
    // URL parsers and proxies remove dot segments from a path, even escaped ones.
    let mut segments = key.as_bytes().split(|byte| *byte == b'/');
    if key.as_bytes().is_empty() || segments.any(|segment| matches!(segment, b"." | b"..")) {
        return format!("/v1/keys?key_b64={}", base64_parameter(key));
    }
    format!("/v1/keys/{}", percent_encode(key.as_bytes(), NON_ALPHANUMERIC))
}

/// Encodes a key as the value of a query parameter such as `key_b64`.
pub(crate) fn base64_parameter(key: &Key) -> String {
    percent_encode(STANDARD.encode(key.as_bytes()).as_bytes(), NON_ALPHANUMERIC).to_string()
}

/// The path at which one key is watched, ready for further query parameters.
pub(crate) fn watch_path_of(key: &Key) -> String {
    match path_of(key).split_once('?') {
        Some((_, query)) => format!("/v1/keys/watch?{query}&"),
        None => format!("{}/watch?", path_of(key)),
    }
}

/// Returns the query parameter for `--at` or `--stale`, which exclude each other.
pub(crate) fn state_parameter(at: Option<Version>, is_stale: bool) -> Option<String> {
    let stale = || is_stale.then(|| "consistency=stale".to_owned());
    at.map(|version| format!("at={version}")).or_else(stale)
}

/// The first key after all that begin with a prefix; with none, the end of users' keys.
pub(crate) fn end_of(prefix: &Key) -> Key {
    // No key of the system is above.
    KeyRange::of_prefix(prefix).to.unwrap_or(Key::from_static(b"\xff\xff\xff\xff"))
}

/// Makes a change; nothing is said of it but in JSON.
pub(crate) fn changed(common: &KeyArgs, transaction: TransactionRequest) -> Result<(), Stop> {
    let TransactionAnswer { version, versionstamp, .. } = commit(&common.ask, transaction)?;
    let mut output = Output::new(common);
    if common.ask.json {
        output.json(&json!({ "version": version, "versionstamp": versionstamp }))?;
    }
    output.finish()
}

pub(crate) fn print_number(
    output: &mut Output<'_>,
    as_json: bool,
    key: &Key,
    number: i64,
    version: Version,
) -> io::Result<()> {
    if as_json {
        return output.json(&json!({ "key": key, "number": number, "version": version }));
    }
    writeln!(output.to, "{number}")
}

/// Commits a transaction that adds to a key, provided that the key is a counter or absent.
pub(crate) fn commit_addition(
    ask: &AskArgs,
    key: &Key,
    mut transaction: TransactionRequest,
) -> Result<TransactionAnswer, Refused> {
    // Every counter passes this check, and no other value does.
    let (op, value) = (Some(Comparison::AtLeast), Some(Operand::Number(i64::MIN)));
    transaction.checks.push(Checking {
        key: key.clone(),
        op,
        value,
        mod_version: None,
        absent: None,
    });
    let explain = |it: Refused| {
        if it.is(ErrorCode::CheckFailed) { it.reworded(not_a_counter(key).message) } else { it }
    };
    commit(ask, transaction).map_err(explain)
}

pub(crate) fn not_a_counter(key: &Key) -> Refused {
    let shown = escape(key.as_bytes());
    Refused::of_kind(
        ErrorKind::ConditionFailed,
        format!(
            "{shown} is not a counter, but text or other bytes: use another key, or delete this one and add its number"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_where_other_keys_begin() {
        let end = |prefix: &[u8]| end_of(&Key::from(prefix)).as_bytes().to_vec();
        assert_eq!(end(b"fruit/"), b"fruit0");
        assert_eq!(end(b"a\xff\xff"), b"b");
        assert_eq!(end(b""), b"\xff");
        assert_eq!(end(b"\xff"), b"\xff\xff\xff\xff");
    }

    #[test]
    fn a_key_is_one_part_of_a_path() {
        assert_eq!(path_of(&Key::from("a/watch?")), "/v1/keys/a%2Fwatch%3F");
        assert_eq!(path_of(&Key::from(&b"\xfe\0"[..])), "/v1/keys/%FE%00");
        assert_eq!(path_of(&Key::default()), "/v1/keys?key_b64=");
        assert_eq!(path_of(&Key::from("..")), "/v1/keys?key_b64=Li4%3D");
        assert_eq!(path_of(&Key::from("a/../b")), "/v1/keys?key_b64=YS8uLi9i");
    }
}
