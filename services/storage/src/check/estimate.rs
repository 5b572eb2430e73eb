//! Estimates the number and size of users' keys.
//!
//! A small store is counted. For a larger one the engine supplies the number of rows, and a sample of keys shows how
//! large a key is and how many rows it occupies: its own, usually one for its version, and perhaps one for its lease.
//! Overwritten rows inflate the estimate until they are compacted.

use plinth_api::ErrorCode;
use plinth_api::check::{CHECKSUM_ROWS, DataSize, Estimate};
use plinth_service::Failure;
use plinth_store::RowGroup;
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
        // Assume one version row for each key. The number of rows only scales the check's progress.
        return Ok(Estimate { size: DataSize { rows: 2 * seen.keys, ..seen }, counted });
    }
    let groups = row_groups(reader).await?;
    let mut sample = DataSize::default();
    for range in sample_ranges(&groups, ranges) {
        sample += read_sample(reader, range).await?;
    }
    if sample.keys == 0 {
        sample = seen;
    }
    let rows = live_rows(&groups).max(seen.rows);
    let scaled = |part: u64| (part as f64 * rows as f64 / sample.rows.max(1) as f64) as u64;
    let (keys, bytes) = (scaled(sample.keys).max(seen.keys), scaled(sample.bytes).max(seen.bytes));
    Ok(Estimate { size: DataSize { keys, bytes, rows }, counted })
}

async fn row_groups(reader: &Reader<'_>) -> Result<Vec<RowGroup>, Failure> {
    let (store, runtime) =
        reader.handle.ask(|reply| Command::Check(CheckCommand::Store(reply))).await?;
    let groups = runtime.unblock(move || store.row_groups(USER)).await;
    Ok(groups.map_err(Refusal::Store)?)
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

async fn read_sample(reader: &Reader<'_>, range: KeyRange) -> Result<DataSize, Failure> {
    let items = reader.page(range, SAMPLE_KEYS).await?.items;
    let internal = items.iter().flat_map(|item| [item.key.version_row(), item.key.lease_row()]);
    let keys = items.len() as u64;
    let internal = match reader.read(internal.collect(), Vec::new()).await {
        Ok(answer) => answer.values.iter().flatten().count() as u64,
        // A storage writes version rows even if their range belongs to another team.
        Err(Failure(problem)) if problem.code == ErrorCode::WrongShard => keys,
        Err(failure) => return Err(failure),
    };
    let bytes = items.iter().map(|item| (item.key.0.len() + item.value.0.len()) as u64).sum();
    Ok(DataSize { keys, bytes, rows: keys + internal })
}
