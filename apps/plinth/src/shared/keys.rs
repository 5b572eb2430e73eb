//! The commands that read and write keys: `put`, `get`, `delete` and `add`. `list`, `watch` and
//! `transaction` have modules of their own.
//!
//! Keys and values are any bytes. They go to standard output as they are, or escaped, or as the API's JSON. A terminal
//! never gets them as they are.

use std::io::{self, BufWriter, Stdout, Write as _};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use plinth_api::gateway::{
    Change, Checking, Clearing, Comparison, DeletePreview, KeyAnswer, Operand, Operating,
    RangeClearing, ReadResult, Reading, Setting, TransactionAnswer, TransactionRequest,
};
use plinth_types::{AtomicOp, Key, KeyRange, LARGE_VALUE_LIMIT, Value, Version};
use serde::Serialize;
use serde_json::json;

use super::arguments::{bytes_of, contents};
use super::conditions;
use super::stop::{Stop, usage};
use super::transaction::commit;
use crate::connection::confirm::{confirm, confirm_even_in_scripts};
use crate::connection::request::{ANSWER, Refused, Sent, exchange, insist};
use crate::flags::{AddArgs, AskArgs, DeleteArgs, GetArgs, KeyArgs, PutArgs};
use crate::output::escapes::escape;
use crate::output::progress::counted;
use crate::output::{ErrorKind, FAILURE, Stream, note, stdout};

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
    fn value(&mut self, value: &Value) -> io::Result<()> {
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

/// Writes a key.
pub(crate) fn put(args: &PutArgs) -> Result<(), Stop> {
    let key = Key::from(bytes_of(&args.key, &args.common)?);
    let value = match (&args.file, &args.value) {
        (Some(file), _) => contents(file, LARGE_VALUE_LIMIT)?,
        (None, Some(value)) if value == "-" => contents(Path::new("-"), LARGE_VALUE_LIMIT)?,
        (None, value) => bytes_of(value.as_deref().unwrap_or_default(), &args.common)?,
    };
    let mut checks = conditions::checks(&key, &args.conditions, &args.common)?;
    checks.extend(args.if_absent.then(|| conditions::is_absent(&key, true)));
    let set = Setting { key, value: Value::from(value), ttl: args.ttl, lease: args.lease };
    let mutations = vec![Change::Set(set)];
    let transaction =
        TransactionRequest { checks: checks.clone(), mutations, ..Default::default() };
    changed(&args.common, transaction).map_err(|stop| conditions::explain(stop, &checks))
}

/// Makes a change; nothing is said of it but in JSON.
fn changed(common: &KeyArgs, transaction: TransactionRequest) -> Result<(), Stop> {
    let TransactionAnswer { version, versionstamp, .. } = commit(&common.ask, transaction)?;
    let mut output = Output::new(common);
    if common.ask.json {
        output.json(&json!({ "version": version, "versionstamp": versionstamp }))?;
    }
    output.finish()
}

/// Prints the value of a key.
pub(crate) fn get(args: &GetArgs) -> Result<(), Stop> {
    let key = Key::from(bytes_of(&args.key, &args.common)?);
    let mut path = path_of(&key);
    if let Some(parameter) = state_parameter(args.at, args.stale) {
        path = format!("{path}{}{parameter}", if path.contains('?') { '&' } else { '?' });
    }
    let read = match insist(&args.common.ask, &path, &Sent::Nothing) {
        Err(refused) if refused.is(ErrorCode::KeyNotFound) => {
            let shown = escape(key.as_bytes());
            let message = match args.at {
                Some(version) => format!("there was no key {shown} at version {version}"),
                None => format!("there is no key {shown}"),
            };
            return Err(refused.reworded(message).into());
        }
        read => read?.read::<KeyAnswer>()?,
    };
    let mut output = Output::new(&args.common);
    match (args.number, args.common.ask.json) {
        (true, json) => {
            let number = read.value.to_counter().map_err(|error| {
                let shown = escape(key.as_bytes());
                Refused::new(FAILURE, format!("{shown} cannot be read as a number: {error}"))
            })?;
            print_number(&mut output, json, &key, number, read.version)?;
        }
        (false, true) => output.json(&read)?,
        (false, false) => output.value(&read.value)?,
    }
    output.finish()
}

fn print_number(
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

/// Adds to a counter and prints the sum.
pub(crate) fn add(args: &AddArgs) -> Result<(), Stop> {
    let key = Key::from(bytes_of(&args.key, &args.common)?);
    let operand = Operand::Number(args.number);
    let added = operand.clone().into_value();
    let transaction = TransactionRequest {
        reads: vec![Reading { key: Some(key.clone()), ..Reading::default() }],
        mutations: vec![Change::Add(Operating { key: key.clone(), operand })],
        ..TransactionRequest::default()
    };
    let answer = commit_addition(&args.common.ask, &key, transaction)?;
    let Some(ReadResult::Key { value, .. }) = answer.reads.first() else {
        return Err(Refused::new(
            FAILURE,
            "the response lacks the counter's previous value".to_owned(),
        )
        .into());
    };
    // As the gateway has added them.
    let sum = AtomicOp::Add.apply(value.as_ref(), &added);
    let sum = sum.and_then(|sum| sum.as_counter()).unwrap_or_default();
    let mut output = Output::new(&args.common);
    print_number(&mut output, args.common.ask.json, &key, sum, answer.version)?;
    output.finish()
}

/// Removes a key that is there, the keys with a prefix, or all keys.
pub(crate) fn delete(args: &DeleteArgs) -> Result<(), Stop> {
    let key = Key::from(bytes_of(args.key.as_deref().unwrap_or_default(), &args.common)?);
    if args.dry_run {
        return print_preview(args, &key);
    }
    if args.prefix || args.all {
        return delete_prefix(args, &key);
    }

    let mutations = vec![Change::Clear(Clearing { key: key.clone() })];
    let checks = conditions::checks(&key, &args.conditions, &args.common)?;
    if !checks.is_empty() {
        let transaction =
            TransactionRequest { checks: checks.clone(), mutations, ..Default::default() };
        return changed(&args.common, transaction)
            .map_err(|stop| conditions::explain(stop, &checks));
    }
    let checks = vec![conditions::is_absent(&key, false)];
    let transaction = TransactionRequest { checks, mutations, ..Default::default() };
    match changed(&args.common, transaction.clone()) {
        // The check needs a read grant. A user who may only write deletes without learning whether the key existed.
        Err(Stop::Refused(refused)) if refused.is(ErrorCode::Forbidden) => {
            changed(&args.common, TransactionRequest { checks: Vec::new(), ..transaction })
        }
        Err(Stop::Refused(refused)) if refused.is(ErrorCode::CheckFailed) => {
            let kind = if refused.follows_unknown { refused.kind() } else { ErrorKind::NotFound };
            Err(Refused::of_kind(kind, format!("there is no key {}", escape(key.as_bytes())))
                .into())
        }
        result => result,
    }
}

fn delete_prefix(args: &DeleteArgs, prefix: &Key) -> Result<(), Stop> {
    // `--yes` must not allow this, because a script that has it can also have an unset variable.
    if prefix.as_bytes().is_empty() && !args.all {
        let message = "the prefix is empty; to delete every key, use `plinth delete --all`";
        return Err(usage(message.to_owned()));
    }

    let ask = &args.common.ask;
    let effect = || format!("delete {}", describe_keys(ask, prefix));
    if args.all {
        confirm_even_in_scripts(ask, args.confirm, || Ok(effect()))?;
    } else {
        confirm(ask, args.confirm, || Ok(Some(effect())))?;
    }

    // The keys are counted apart from the deletion, which would otherwise conflict with every writer.
    let deleted = (!ask.json).then(|| describe_keys(ask, prefix));
    let clear = Change::ClearRange(RangeClearing { from: prefix.clone(), to: end_of(prefix) });
    changed(&args.common, TransactionRequest { mutations: vec![clear], ..Default::default() })?;
    if let Some(deleted) = deleted {
        note!("plinth: deleted {deleted} at {}", ask.url);
    }
    Ok(())
}

/// Names the keys with a prefix, and their number if the user may read them.
fn describe_keys(ask: &AskArgs, prefix: &Key) -> String {
    let keys = match preview(ask, prefix) {
        Ok(DeletePreview { would_delete, more: true, .. }) => {
            format!("{would_delete} or more keys")
        }
        Ok(DeletePreview { would_delete, .. }) => counted(would_delete, "key"),
        Err(_) => "any keys".to_owned(),
    };
    match prefix.as_bytes() {
        [] => format!("everything ({keys})"),
        bytes => format!("{keys} with the prefix '{}'", escape(bytes)),
    }
}

/// Counts the keys that begin with a prefix.
fn preview(ask: &AskArgs, prefix: &Key) -> Result<DeletePreview, Refused> {
    let encode = |key: &Key| percent_encode(key.as_bytes(), NON_ALPHANUMERIC).to_string();
    let (from, to) = (encode(prefix), encode(&end_of(prefix)));
    let path = format!("/v1/keys?from={from}&to={to}&dry_run=true");
    exchange(ask, &path, &Sent::Delete, ANSWER)?.read()
}

fn print_preview(args: &DeleteArgs, prefix: &Key) -> Result<(), Stop> {
    let preview = preview(&args.common.ask, prefix)?;
    let mut output = Output::new(&args.common);
    if args.common.ask.json {
        output.json(&preview)?;
    } else {
        let or_more = if preview.more { " or more" } else { "" };
        let count = preview.would_delete;
        writeln!(output.to, "{count}{or_more} keys would be removed; nothing was done")?;
    }
    output.finish()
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
