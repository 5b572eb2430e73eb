//! Estimates the number and size of users' keys.
//!
//! A small store is counted, and a larger one is measured by the driver's [sample](crate::sample), which follows every
//! write. Building that sample reads all data, so a very large store relies on the engine's number of rows instead. A few
//! keys then show how large a key is and how many rows it occupies: its own, perhaps one for its lease, and below format
//! level 9 one for its version. That number includes overwritten rows until they are compacted.

use plinth_api::ErrorCode;
use plinth_api::check::{CHECKSUM_ROWS, DataSize, Estimate};
use plinth_service::Failure;
use plinth_store::{RowGroup, Store as _};
use plinth_types::{Key, KeyRange};

use super::CheckCommand;
use super::scan::Reader;
use crate::driver::Command;
use crate::records::USER;
use crate::refusal::Refusal;

/// Positions at which keys are sampled.
const SAMPLES: u64 = 16;
/// Keys read at each position.
const SAMPLE_KEYS: u32 = 8;
/// The most rows that are scanned for a sample. In larger stores, the newest levels and their overwritten rows are a small part.
const MOST_SCANNED_ROWS: u64 = 4_000_000;

pub(super) async fn estimate(
    reader: &Reader<'_>,
    ranges: &[KeyRange],
) -> Result<Estimate, Failure> {
    let (mut seen, mut counted) = (DataSize::default(), true);
    for range in ranges {
        let first = reader.checksum(range.clone(), CHECKSUM_ROWS).await?;
        seen += first.size;
        counted &= first.next.is_none();
    }
    if counted {
        return Ok(Estimate { size: seen, counted });
    }
    let (store, runtime) =
        reader.handle.ask(|reply| Command::Check(CheckCommand::Store(reply))).await?;
    let has_version_rows = !store.is_converted();
    let groups = runtime.unblock(move || store.row_groups(USER)).await.map_err(Refusal::Store)?;
    let mut sample = DataSize::default();
    for range in sample_ranges(&groups, ranges) {
        sample += read_sample(reader, range, has_version_rows).await?;
    }
    if sample.keys == 0 {
        sample = seen;
    }
    let mut rows = live_rows(&groups).max(seen.rows);
    let scaled = |part: u64| (part as f64 * rows as f64 / sample.rows.max(1) as f64) as u64;
    let (mut keys, mut bytes) = (scaled(sample.keys), scaled(sample.bytes));
    let (ranges, may_scan) = (ranges.to_vec(), rows <= MOST_SCANNED_ROWS);
    if let Some(size) =
        reader.handle.ask(|reply| Command::SampledSize { ranges, may_scan, reply }).await?
    {
        (keys, bytes) = (size.keys, size.bytes);
        rows = (keys * sample.rows / sample.keys.max(1)).max(seen.rows);
    }
    let (keys, bytes) = (keys.max(seen.keys), bytes.max(seen.bytes));
    // The check does not count version rows, and this figure scales its progress.
    let rows = if has_version_rows { keys } else { rows };
    Ok(Estimate { size: DataSize { keys, bytes, rows }, counted })
}

/// Counts rows, except in groups that hold only idempotency records.
fn live_rows(groups: &[RowGroup]) -> u64 {
    let records = KeyRange::idempotency_keys();
    let groups = groups.iter().filter(|group| {
        !group
            .bounds
            .as_ref()
            .is_some_and(|(first, last)| records.contains(first) && records.contains(last))
    });
    // A deletion is an entry itself, and usually hides another.
    let deleted: u64 = groups.clone().map(|group| 2 * group.deletions).sum();
    groups.map(|group| group.entries).sum::<u64>().saturating_sub(deleted)
}

/// Chooses where to sample: at the first keys of groups, in proportion to their entries.
fn sample_ranges(groups: &[RowGroup], ranges: &[KeyRange]) -> Vec<KeyRange> {
    let (mut total, mut starts) = (0, Vec::new());
    for group in groups {
        let from = group.bounds.as_ref().map_or_else(Key::default, |(first, _)| Key(first.clone()));
        let onward = KeyRange { from, to: None };
        if let Some(range) = ranges.iter().find_map(|range| range.intersection(&onward)) {
            total += group.entries;
            starts.push((total, range));
        }
    }
    let positions = (0..SAMPLES).map(|sample| total * (2 * sample + 1) / (2 * SAMPLES));
    let chosen = positions.filter_map(|position| starts.iter().find(|(end, _)| position < *end));
    chosen.map(|(_, range)| range.clone()).collect()
}

async fn read_sample(
    reader: &Reader<'_>,
    range: KeyRange,
    has_version_rows: bool,
) -> Result<DataSize, Failure> {
    let rows = reader.page(range, SAMPLE_KEYS).await?.rows;
    let leases = match reader.read(rows.iter().map(|it| it.key.lease_row()).collect()).await {
        Ok(answer) => answer.rows.iter().flatten().count(),
        Err(Failure(problem)) if problem.code == ErrorCode::WrongShard => 0,
        Err(failure) => return Err(failure),
    };
    let versions = rows.iter().filter(|it| has_version_rows && it.row.changed.is_some()).count();
    let (keys, bytes) = (rows.len() as u64, rows.iter().map(|it| it.size() as u64).sum());
    Ok(DataSize { keys, bytes, rows: keys + (leases + versions) as u64 })
}
