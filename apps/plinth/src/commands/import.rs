//! `plinth import`: writes the records of a file to the cluster.
//!
//! Records are counted from the start of the file, including those that `--skip` or `--prefix` leave out. Every failure
//! reports the count up to which all are imported, which is the `--skip` that continues the import.

mod batch;
pub(super) mod etcd;
mod existing;
pub(crate) mod flags;
mod leases;
mod pipeline;

use std::cell::Cell;
use std::io::{self, Read};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::gateway::Page;
use plinth_client::LEASED_KEY_LIMIT;
use plinth_dump::{Format, ReadError, Reader, Record};
use plinth_types::{KEY_LIMIT, Key, LARGE_VALUE_LIMIT};
use serde_json::json;

use self::flags::{ImportArgs, ImportFormat};
use self::leases::SharedLeases;
use self::pipeline::{BatchFailure, Pipeline};
use crate::connection::confirm::confirm;
use crate::connection::request::{GatewayPool, Refused, Sent, insist};
use crate::output::escapes::escape;
use crate::output::progress::{Progress, Totals, counted};
use crate::output::{FAILURE, USAGE, note, say};
use crate::shared::arguments::bytes_of;
use crate::shared::input_file::InputFile;
use crate::shared::stop::Stop;
use crate::signals::on_interrupt;

/// The most invalid records that a dry run lists.
const LISTED_ERRORS: u64 = 20;

pub(crate) fn import(args: &ImportArgs) -> Result<(), Stop> {
    if args.abandon {
        return Ok(etcd::abandon(args)?);
    }
    check_prefixes(args)?;
    let Some(path) = &args.file else { return etcd::import_live(args) };
    let file = InputFile::open(path)?;
    if file.is_snapshot() {
        return etcd::import_snapshot(args, file);
    }

    // A failed download or the failed start of a pipeline leaves no bytes, but so does an export of no keys.
    if file.is_empty() && (file.is_named_as_snapshot() || !file.is_regular) && args.format.is_none()
    {
        let message = format!(
            "{} is empty; check the command that wrote it, or accept an export of no keys with --format jsonl\nnothing was imported",
            file.name
        );
        return Err(Refused::new(FAILURE, message).into());
    }
    if args.min_version.is_some() || args.tenant {
        let flag = if args.tenant { "--tenant" } else { "--min-version" };
        let message = format!("{} is not a snapshot, so {flag} does not apply", file.name);
        return Err(Refused::new(USAGE, message).into());
    }

    let mut input = Input::open(args, file)?;
    let totals = if args.dry_run { check(&mut input)? } else { write(&mut input)? };
    if input.position < args.skip {
        let (name, records) = (&input.name, counted(input.position, "record"));
        let message = format!("--skip is {}, but {name} has only {records}", args.skip);
        return Err(Refused::new(USAGE, message).into());
    }
    if totals.keys == 0 && input.position > 0 && args.skip == 0 {
        let message =
            format!("--prefix selects no record of {}; correct it, or leave it out", input.name);
        return Err(Refused::new(FAILURE, message).into());
    }

    let flagged = input.reader.omissions().consul_flags;
    if flagged > 0 {
        let keys = counted(flagged, "key");
        note!("plinth: warning: the file has Consul flags for {keys}; flags are not imported");
    }
    let skipped = input.position - totals.keys;
    if args.common.ask.json {
        let Totals { keys, bytes } = totals;
        say(&json!({"keys": keys, "bytes": bytes, "skipped": skipped, "dry_run": args.dry_run}));
    } else {
        let verb = if args.dry_run { "would import" } else { "imported" };
        let skipped = (skipped > 0).then(|| format!("; {} skipped", counted(skipped, "record")));
        say(&format!("{verb} {totals}{}", skipped.unwrap_or_default()));
    }
    Ok(())
}

/// Refuses a prefix that is empty, as it is when a script's variable is unset.
fn check_prefixes(args: &ImportArgs) -> Result<(), Refused> {
    let message = match (&args.prefix, &args.into) {
        (Some(prefix), _) if prefix.is_empty() => {
            "--prefix is empty; to import all keys, leave it out"
        }
        (None, Some(into)) if into.is_empty() => {
            "--into is empty; to keep the keys' names, leave it out"
        }
        _ => return Ok(()),
    };
    Err(Refused::new(USAGE, message.to_owned()))
}

/// Reads the whole file and lists its invalid records.
fn check(input: &mut Input<'_>) -> Result<Totals, Refused> {
    let (mut totals, mut invalid, mut errors) = (Totals::default(), 0, Vec::new());
    let mut progress = Progress::new(true);
    loop {
        match input.read() {
            Ok(None) => break,
            Ok(Some(record)) => totals.count(&record),
            Err(error @ ReadError::Record { .. }) => {
                invalid += 1;
                if invalid <= LISTED_ERRORS {
                    errors.push(input.describe(&error));
                }
            }
            Err(error @ (ReadError::File { .. } | ReadError::Damaged { .. })) => {
                errors.push(input.describe(&error));
                break;
            }
        }
        progress.show(input.percent(), || format!("checked {totals}"));
    }
    if errors.is_empty() {
        return Ok(totals);
    }
    let (errors, valid) = (errors.join("\nerror: "), counted(totals.keys, "valid record"));
    let message = format!("{errors}\nfound {valid} and {invalid} invalid; nothing was imported");
    Err(Refused::new(FAILURE, message))
}

/// Describes the overwriting of keys, unless the import's target is known to be empty.
fn overwriting(input: &Input<'_>) -> Option<String> {
    let target = input.new_prefix.as_ref().unwrap_or(&input.prefix);
    let path = format!("/v1/keys?prefix={}&limit=1", percent_encode(target, NON_ALPHANUMERIC));
    let page = insist(&input.args.common.ask, &path, &Sent::Nothing).and_then(|page| page.read());
    if page.is_ok_and(|page: Page| page.items.is_empty()) {
        return None;
    }

    let scope = match target.as_slice() {
        [] => String::new(),
        prefix => format!(" with the prefix '{}'", escape(prefix)),
    };
    Some(format!("overwrite any existing keys{scope} that {} also has", input.name))
}

fn write(input: &mut Input<'_>) -> Result<Totals, Refused> {
    if input.args.overwrite {
        confirm(&input.args.common.ask, input.args.confirm, || Ok(overwriting(input)))?;
    }

    let pool = GatewayPool::new(&input.args.common.ask)?;
    let leases = SharedLeases::new(&pool);
    let imported = Arc::new(AtomicU64::new(input.args.skip));
    let at_interrupt = Arc::clone(&imported);
    on_interrupt(move || {
        let records = at_interrupt.load(Ordering::Relaxed);
        format!("the import was interrupted\n{}", resume_advice(records, None))
    });

    let mut progress = Progress::new(true);
    let outcome = std::thread::scope(|scope| {
        let mut pipeline = Pipeline::new(scope, &pool, &leases, &imported, input.args.overwrite);
        let end = loop {
            match input.read() {
                Ok(Some(record)) => {
                    pipeline.push(record, input.position, input.reader.record_line())?
                }
                end => break end,
            }
            progress.show(input.percent(), || format!("imported {}", pipeline.committed()));
        };
        // Commit the records before a bad one too, so that the import stops at an exact position.
        Ok((pipeline.finish()?, end))
    });
    match outcome {
        Ok((totals, Ok(_))) => Ok(totals),
        Ok((totals, Err(error))) => {
            let advice = input.repair_advice(&error, totals);
            Err(Refused::new(FAILURE, format!("{}\n{advice}", input.describe(&error))))
        }
        Err(BatchFailure { error, lines: (first, last), last_uncertain }) => {
            let lines = match first == last {
                true => format!("line {first}"),
                false => format!("lines {first} to {last}"),
            };
            let advice = resume_advice(imported.load(Ordering::Relaxed), Some(last_uncertain));
            let message = format!("cannot import {}, {lines}: {error}\n{advice}", input.name);
            Err(error.reworded(message))
        }
    }
}

/// Describes an import that stopped with transactions in flight. No record after `last_uncertain` was written.
fn resume_advice(imported: u64, last_uncertain: Option<u64>) -> String {
    let uncertain = match last_uncertain {
        Some(last) if last <= imported => None,
        Some(last) => Some(format!("some of records {} to {last}", imported + 1)),
        None => Some(format!("some records from {} on", imported + 1)),
    };
    let hint = format!("hint: continue with --skip {imported}");
    match (imported, uncertain) {
        (0, None) => "nothing was imported".to_owned(),
        (0, Some(some)) => format!("{some} may have been imported\nhint: run the import again"),
        (_, None) => format!("records 1 to {imported} are imported, and no later one\n{hint}"),
        (_, Some(some)) => {
            format!("records 1 to {imported} are imported, and maybe {some}\n{hint}")
        }
    }
}

/// The file, with the flags that select and rename its records.
struct Input<'a> {
    args: &'a ImportArgs,
    name: String,
    reader: Reader<'static>,
    prefix: Vec<u8>,
    new_prefix: Option<Vec<u8>>,
    /// The number of records read, valid or not.
    position: u64,
    /// The file's size in bytes, or 0 for a pipe.
    size: u64,
    bytes_read: Rc<Cell<u64>>,
}

impl<'a> Input<'a> {
    fn open(args: &'a ImportArgs, file: InputFile) -> Result<Input<'a>, Stop> {
        let bytes = |flag: &Option<std::ffi::OsString>| {
            flag.as_ref().map(|prefix| bytes_of(prefix, &args.common)).transpose()
        };
        let (prefix, new_prefix) = (bytes(&args.prefix)?.unwrap_or_default(), bytes(&args.into)?);
        let (name, size, inner) = (file.name.clone(), file.size, file.into_reader());
        let format = args.format.map(|format| match format {
            ImportFormat::Jsonl => Format::JsonLines,
            ImportFormat::Csv => Format::Csv,
            ImportFormat::Etcd => Format::Etcd,
            ImportFormat::Consul => Format::Consul,
        });
        let bytes_read = Rc::default();
        let reader = Reader::new(CountingReader { inner, count: Rc::clone(&bytes_read) }, format)
            .map_err(|error| {
            Refused::new(FAILURE, format!("{name}, {error}\nnothing was imported"))
        })?;
        Ok(Input { args, name, reader, prefix, new_prefix, position: 0, size, bytes_read })
    }

    /// Returns the next record to import.
    fn read(&mut self) -> Result<Option<Record>, ReadError> {
        loop {
            let record = match self.reader.read() {
                Ok(None) if self.reader.omissions().etcd_has_more => {
                    let reason = "the export is incomplete: etcd has more keys than the file; export without --limit and \
                                  --count-only";
                    let line = self.reader.record_line();
                    return Err(ReadError::File { line, reason: reason.to_owned() });
                }
                Ok(None) => return Ok(None),
                Err(error @ (ReadError::File { .. } | ReadError::Damaged { .. })) => {
                    return Err(error);
                }
                Ok(Some(record)) => Ok(record),
                Err(error) => Err(error),
            };
            self.position += 1;
            if self.position <= self.args.skip {
                continue;
            }
            if let Some(record) = self.select(record?) {
                let line = self.reader.record_line();
                check_record(&record).map_err(|reason| ReadError::Record { line, reason })?;
                return Ok(Some(record));
            }
        }
    }

    /// Applies `--prefix`, `--into` and `--etcd-ttl`.
    fn select(&mut self, mut record: Record) -> Option<Record> {
        let suffix = record.key.as_bytes().strip_prefix(self.prefix.as_slice())?;
        if let Some(new_prefix) = &self.new_prefix {
            record.key = Key::from([new_prefix, suffix].concat());
        }
        if record.lease.is_some() && record.ttl.is_none() {
            record.ttl = self.args.etcd_ttl;
        }
        Some(record)
    }

    fn percent(&self) -> Option<u64> {
        (self.bytes_read.get() * 100).checked_div(self.size)
    }

    /// Names the record too, because an export of etcd is a single line.
    fn describe(&self, error: &ReadError) -> String {
        let Input { name, position, .. } = self;
        match error {
            ReadError::Record { line, reason } => {
                format!("{name}, line {line} (record {position}): {reason}")
            }
            ReadError::File { .. } | ReadError::Damaged { .. } => format!("{name}, {error}"),
        }
    }

    /// Describes an import that stopped at `error`, after all earlier records were committed.
    fn repair_advice(&self, error: &ReadError, totals: Totals) -> String {
        let is_record = matches!(error, ReadError::Record { .. });
        let imported = (self.position - u64::from(is_record)).max(self.args.skip);
        let state = match totals.keys {
            0 => "nothing was imported".to_owned(),
            _ => format!("imported {totals} from records {} to {imported}", self.args.skip + 1),
        };
        if matches!(error, ReadError::Damaged { .. }) {
            return format!(
                "{state}\nhint: imported records may be wrong; import an intact copy from its start"
            );
        }
        let alternative =
            is_record.then(|| format!(", or leave the record out with --skip {}", imported + 1));
        let alternative = alternative.unwrap_or_default();
        format!("{state}\nhint: fix the file and continue with --skip {imported}{alternative}")
    }
}

/// Finds a record that the cluster would refuse along with its whole batch, or that would lose its expiry.
fn check_record(record: &Record) -> Result<(), String> {
    if record.lease.is_some() && record.ttl.is_none() {
        return Err(format!(
            "the key '{}' has a lease in etcd, but the file lacks its TTL; choose one with --etcd-ttl, or import a snapshot",
            escape(record.key.as_bytes())
        ));
    }
    if record.key.is_system() {
        return Err(r"the key begins with \xff, which is reserved; move it with --into".to_owned());
    }
    let key_limit = if record.ttl.is_some() { LEASED_KEY_LIMIT } else { KEY_LIMIT };
    for (part, bytes, limit) in
        [("key", record.key.0.len(), key_limit), ("value", record.value.0.len(), LARGE_VALUE_LIMIT)]
    {
        if bytes > limit {
            return Err(format!("the {part} has {bytes} bytes, but the limit is {limit}"));
        }
    }
    Ok(())
}

struct CountingReader {
    inner: Box<dyn Read>,
    count: Rc<Cell<u64>>,
}

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.count.set(self.count.get() + length as u64);
        Ok(length)
    }
}
