//! `plinth export`: writes the keys with a prefix, all at one version.
//!
//! Keys are read from the storages' history, which the cluster holds while pages are requested with `at`. Leases have no
//! history. They are listed first, while the version is still current, and merged with the keys afterwards.

mod destination;
pub(crate) mod flags;
mod leases;
mod listing;
mod snapshot;

use std::io::{self, IsTerminal as _, Write};
use std::path::Path;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use plinth_api::gateway::{Item, KeyFields, Page, ReadVersionAnswer};
use plinth_dump::{Compressor, Record, Writer};
use plinth_types::{Key, Version};
use serde_json::json;

use self::destination::Destination;
use self::flags::{ExportArgs, ExportFormat};
use self::leases::LeaseSpool;
use self::listing::{Listing, damaged_key};
use crate::connection::request::{GatewayPool, Refused, Sent};
use crate::output::progress::{Progress, Totals, counted};
use crate::output::{FAILURE, USAGE, note, say};
use crate::shared::arguments::bytes_of;
use crate::shared::keys::end_of;
use crate::shared::stop::Stop;

/// Keys per request. The gateway also limits a page to 8 MiB.
const PAGE_KEYS: u32 = 5_000;

pub(crate) fn export(args: &ExportArgs) -> Result<(), Stop> {
    if args.prefix.as_ref().is_some_and(|prefix| prefix.is_empty()) {
        let message = "the prefix is empty; to export all keys, leave it out".to_owned();
        return Err(Refused::new(USAGE, message).into());
    }
    let prefix = Key::from(bytes_of(args.prefix.as_deref().unwrap_or_default(), &args.common)?);
    if prefix.is_system() {
        let message = r"system keys, which begin with \xff, cannot be exported".to_owned();
        return Err(Refused::new(USAGE, message).into());
    }
    if args.changed_after.is_some() && args.format == Some(ExportFormat::EtcdSnapshot) {
        let message = "a snapshot has all keys, so it cannot take --changed-after".to_owned();
        return Err(Refused::new(USAGE, message).into());
    }
    let path = args.output.as_deref().filter(|path| *path != Path::new("-"));
    let summary = if args.format == Some(ExportFormat::EtcdSnapshot) {
        snapshot::run(args, prefix, path)?
    } else {
        export_records(args, &prefix, path)?
    };

    match path {
        Some(path) if path.is_file() && !path.starts_with("/dev") => say(&summary),
        _ => note!("{summary}"),
    }
    Ok(())
}

/// Writes the keys as records, and returns their summary.
fn export_records(args: &ExportArgs, prefix: &Key, path: Option<&Path>) -> Result<String, Refused> {
    let pool = GatewayPool::new(&args.common.ask)?;
    let mut listing = Listing::new(prefix, args.skip_damaged);
    let (totals, version) = run(args, &pool, prefix, &mut listing, path)?;

    let fields = json!({"keys": totals.keys, "bytes": totals.bytes, "version": version});
    Ok(summary(args, fields, format!("exported {totals} at version {version}"), &listing.skipped))
}

/// Returns a summary as JSON or as text, with the damaged keys that were left out.
fn summary(
    args: &ExportArgs,
    mut fields: serde_json::Value,
    text: String,
    skipped: &[Key],
) -> String {
    if args.common.ask.json {
        if args.skip_damaged {
            fields["skipped_keys"] = json!(skipped);
        }
        return fields.to_string();
    }
    if skipped.is_empty() {
        return text;
    }

    let count = counted(skipped.len() as u64, "damaged key");
    let mut lines = vec![text, format!("the export is incomplete, and lacks {count}:")];
    lines.extend(skipped.iter().map(|key| format!("  {key}")));
    lines.join("\n")
}

/// Returns what was exported, and its version.
fn run(
    args: &ExportArgs,
    pool: &GatewayPool<'_>,
    prefix: &Key,
    listing: &mut Listing,
    path: Option<&Path>,
) -> Result<(Totals, Version), Refused> {
    let name = path.map_or_else(|| "standard output".into(), Path::to_string_lossy);
    // A closed pipe is a failure too, because the reader has not received the whole export.
    let write_failed = |error| Refused::new(FAILURE, format!("cannot write to {name}: {error}"));
    let mut destination = Destination::open(path).map_err(write_failed)?;
    let mut progress = Progress::new(path.is_some() || !io::stdout().is_terminal());

    // A former primary serves only stale reads, and no leases. Its keys do not change between the pages.
    let is_stale = args.changed_after.is_some()
        && pool.send("/v1/read_version", &Sent::Nothing).is_err_and(|it| it.is_from_standby());
    let has_ttls = !args.no_ttl && args.changed_after.is_none();
    let spool = has_ttls.then(|| LeaseSpool::fetch(pool, prefix, &mut progress));
    let mut spool = spool.transpose()?;
    let mut version = match args.at.or(spool.as_ref().map(|spool| spool.version)) {
        Some(version) => version,
        None if is_stale => Version::ZERO,
        None => pool.send("/v1/read_version", &Sent::Nothing)?.read::<ReadVersionAnswer>()?.version,
    };

    let mut writer = new_writer(&mut destination, &name, args).map_err(write_failed)?;
    let mut totals = Totals::default();
    let state = if is_stale { "consistency=stale".to_owned() } else { format!("at={version}") };
    while let Some(page) =
        listing.next_page(pool, &state).map_err(|error| explain(error, args, totals))?
    {
        let Page { mut items, version: read_at, .. } = page;
        if is_stale {
            version = read_at;
        }
        if args.changed_after.is_some() {
            items.retain(|item| item.fields.mod_version > args.changed_after);
        }
        for Item { key, value, fields } in items {
            let mut record = Record::new(key, value);
            if let Some(spool) = &mut spool {
                spool.attach(&mut record, fields.lease_hash.is_some(), version)?;
            }
            let fields = if args.with_fields { fields } else { KeyFields::default() };
            writer.write_with_fields(&record, &fields).map_err(write_failed)?;
            totals.count(&record);
        }
        progress.show(None, || format!("exported {totals}"));
    }
    writer.finish().and_then(Compressor::finish).map_err(write_failed)?;
    destination.commit(totals.keys).map_err(write_failed)?;
    Ok((totals, version))
}

/// Chooses the compression, and by default the format, from the file's name.
fn new_writer<W: Write>(
    output: W,
    name: &str,
    args: &ExportArgs,
) -> io::Result<Writer<Compressor<W>>> {
    let output = compressor(output, name);
    let name = name.to_ascii_lowercase();
    let name = name.strip_suffix(".gz").unwrap_or(&name);
    if !args.format.map_or(name.ends_with(".csv"), |format| format == ExportFormat::Csv) {
        return Ok(Writer::json_lines(output));
    }
    if args.with_fields { Writer::csv_with_fields(output) } else { Writer::csv(output) }
}

fn compressor<W: Write>(output: W, name: &str) -> Compressor<W> {
    if name.to_ascii_lowercase().ends_with(".gz") {
        Compressor::gzip(output)
    } else {
        Compressor::Plain(output)
    }
}

/// Returns the query parameters for the keys with a prefix, starting at `from`.
fn range_query(prefix: &Key, from: &Key) -> String {
    between(from, &end_of(prefix))
}

/// Returns the query parameters for the keys from `from` up to `to`.
fn between(from: &Key, to: &Key) -> String {
    let encode = |key: &Key| percent_encode(key.as_bytes(), NON_ALPHANUMERIC).to_string();
    format!("from={}&to={}", encode(from), encode(to))
}

fn explain(mut error: Refused, args: &ExportArgs, exported: Totals) -> Refused {
    if error.is(ErrorCode::HistoryGone) {
        let advice = match args.at {
            Some(_) => {
                "choose a later version with --at; a restored cluster has none of the original's history"
            }
            None => {
                "export again as an administrator, without a pause of five minutes; if status showed history_held, first raise history_hold_bytes"
            }
        };
        error.message = format!(
            "the export's version is no longer in the history, after {exported}: {}\n\
             hint: {advice}\n\
             hint: no setting keeps the versions before the deletion of a large range",
            error.message
        );
    }
    suggest_skipping(error)
}

fn suggest_skipping(mut error: Refused) -> Refused {
    if damaged_key(&error).is_some() {
        error.message +=
            "\nhint: --skip-damaged exports the other keys, and names all that it leaves out";
    }
    error
}
