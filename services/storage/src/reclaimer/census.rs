//! The *census*: a scan of all stubs that measures the live bytes of each value file, and the decisions that follow from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use plinth_runtime::Runtime;
use plinth_store::data_files::Extent;
use plinth_store::{Direction, Reader as _, Rows, ScanLimit, StoreError};
use plinth_types::{KeyRange, Tag, Version};
use tokio::time::Instant;

use super::Space;
use crate::history::ReferredFiles;
use crate::large_values::ValueStore;
use crate::row;
use crate::tables::{self, HEADERS};
use crate::value_files::{FileLimits, Place};

/// The bytes of values that one write moves, about. Flushes wait behind it.
const MOVE_BYTES: u64 = 2 << 20;

#[derive(Clone, Copy, Debug)]
struct FileUsage {
    bytes: u64,
    /// The bytes that stubs point to. In a sealed file they can only shrink.
    live_bytes: u64,
}

impl FileUsage {
    fn garbage_bytes(self) -> u64 {
        self.bytes.saturating_sub(self.live_bytes)
    }

    fn is_live_at_most(self, eighths: u64) -> bool {
        8 * self.live_bytes <= eighths * self.bytes
    }
}

#[derive(Debug, Default)]
pub(super) struct Census {
    /// The files that were sealed when the scan began.
    sealed: BTreeMap<u32, FileUsage>,
    /// The live bytes of all files.
    live_bytes: u64,
    /// The bytes of the scanned rows.
    row_bytes: u64,
    scan_time: Duration,
}

/// The stubs in one step of the scan.
struct Stubs {
    extents: Vec<(Bytes, Extent)>,
    row_bytes: u64,
    rest: Option<KeyRange>,
}

impl Census {
    /// Scans the stubs, and moves the values that it finds in the files `sources`.
    pub(super) async fn take(
        store: &Arc<ValueStore>,
        runtime: &Runtime,
        sources: &BTreeSet<u32>,
        limits: FileLimits,
    ) -> Result<Census, StoreError> {
        // The last stubs of a sealed file may still be on their way.
        let is_sealed = store.files().begin_census();
        store.await_writes().await?;
        let lengths = store.rows().stored().data_files();

        let mut census = Census::default();
        let mut live = BTreeMap::<u32, u64>::new();
        let mut rest = (!lengths.is_empty()).then(KeyRange::all);
        while let Some(range) = rest {
            let began = Instant::now();
            let reader = Arc::clone(store);
            let stubs = runtime.unblock(move || read_stubs(&reader, &range)).await?;
            census.scan_time += began.elapsed();
            census.row_bytes += stubs.row_bytes;
            rest = stubs.rest;

            let moved = move_values(store, runtime, &stubs.extents, sources).await?;
            for (key, extent) in stubs.extents {
                census.live_bytes += u64::from(extent.length);
                if !moved.contains(&key) {
                    *live.entry(extent.file).or_default() += u64::from(extent.length);
                }
            }
        }

        for (file, bytes) in lengths {
            let usage = FileUsage { bytes, live_bytes: live.get(&file).copied().unwrap_or(0) };
            if is_sealed(file) {
                census.sealed.insert(file, usage);
            } else if usage.is_live_at_most(1) && bytes >= u64::from(limits.file_bytes) / 8 {
                // If writes have stopped, the file would keep its garbage indefinitely.
                store.files().seal(file);
            }
        }
        Ok(census)
    }

    pub(super) fn scan_time(&self) -> Duration {
        self.scan_time
    }

    /// Returns the size of the rows and values that the census has counted.
    pub(super) fn covered_bytes(&self) -> u64 {
        self.row_bytes + self.live_bytes
    }

    pub(super) fn garbage_bytes(&self) -> u64 {
        self.sealed.values().map(|usage| usage.garbage_bytes()).sum()
    }

    pub(super) fn garbage_in(&self, files: &BTreeSet<u32>) -> u64 {
        files.iter().filter_map(|file| self.sealed.get(file)).map(|it| it.garbage_bytes()).sum()
    }

    pub(super) fn files_without_stubs(&self) -> BTreeSet<u32> {
        self.sealed
            .iter()
            .filter(|(_, usage)| usage.live_bytes == 0)
            .map(|(file, _)| *file)
            .collect()
    }

    pub(super) fn forget(&mut self, removed: &BTreeSet<u32>) {
        self.sealed.retain(|file, _| !removed.contains(file));
    }

    /// Chooses the files whose values are worth moving, up to `budget` bytes of them.
    ///
    /// | live part of the file | it is chosen |
    /// |---|---|
    /// | up to 1/8 | always |
    /// | up to 1/2 | while the garbage exceeds half of all live bytes, plus two files |
    /// | up to 3/4 | if the garbage exceeds the spare space |
    pub(super) fn sources(
        &self,
        referred: &ReferredFiles,
        limits: FileLimits,
        mut budget: u64,
        space: Space,
    ) -> BTreeSet<u32> {
        // A file stays as long as the changes that wrote it, and more of its values are replaced meanwhile.
        let is_old = |file: &u32| referred.get(file).is_none_or(Vec::is_empty);
        let candidates = self.sealed.iter().filter(|(file, it)| it.live_bytes > 0 && is_old(file));
        let mut candidates: Vec<_> = candidates.collect();
        candidates.sort_by_key(|(_, usage)| 1_024 * usage.live_bytes / usage.bytes.max(1));

        let mut garbage: u64 = candidates.iter().map(|(_, usage)| usage.garbage_bytes()).sum();
        let tolerated = self.live_bytes / 2 + 2 * u64::from(limits.file_bytes);
        let mut sources = BTreeSet::new();
        for (&file, usage) in candidates {
            let is_worthwhile = usage.is_live_at_most(1)
                || (usage.is_live_at_most(4) && garbage > tolerated)
                || (usage.is_live_at_most(6) && garbage > space.spare_bytes);
            if !is_worthwhile || usage.live_bytes > budget {
                break;
            }
            budget -= usage.live_bytes;
            garbage -= usage.garbage_bytes();
            sources.insert(file);
        }
        sources
    }

    /// Chooses the segments that must expire early.
    ///
    /// Shards share the files. The long history of a quiet shard can thus keep any amount of a busy shard's garbage, which
    /// counts towards no limit. Beyond twice the size of the history, the oldest files are given up.
    pub(super) fn expiring(
        &self,
        referred: &ReferredFiles,
        limits: FileLimits,
        space: Space,
    ) -> BTreeSet<(Tag, Version)> {
        let mut allowed =
            space.history_bytes.saturating_mul(2).saturating_add(4 * u64::from(limits.file_bytes));
        let mut expiring = BTreeSet::new();
        for (file, segments) in referred.iter().rev().filter(|(_, it)| !it.is_empty()) {
            let garbage = self.sealed.get(file).map_or(0, |usage| usage.garbage_bytes());
            if garbage > allowed {
                expiring.extend(segments);
            }
            allowed = allowed.saturating_sub(garbage);
        }
        expiring
    }
}

/// Returns the stubs with places among the first rows of a range. Blocks.
fn read_stubs(store: &ValueStore, range: &KeyRange) -> Result<Stubs, StoreError> {
    let from = range.from.as_bytes();
    let scanned = store.scan_part(HEADERS, from, None, Direction::Forward, ScanLimit::BULK)?;
    let rest = tables::split(range, &scanned, Direction::Forward).1;
    let row_bytes = tables::stored_bytes(&scanned.rows) as u64;

    let mut extents = Vec::new();
    for (key, stored) in scanned.rows.into_iter().filter(|(_, stored)| row::is_stub(stored)) {
        let stub = row::decode(stored)?;
        if let Some(place) = Place::of(&stub) {
            extents.push((key, place.extent(&stub)));
        }
    }
    Ok(Stubs { extents, row_bytes, rest })
}

/// Moves the values that are in the files `sources`, as far as the disk has space. Returns the keys of those that it has moved.
async fn move_values(
    store: &Arc<ValueStore>,
    runtime: &Runtime,
    extents: &[(Bytes, Extent)],
    sources: &BTreeSet<u32>,
) -> Result<BTreeSet<Bytes>, StoreError> {
    let mut groups = BTreeMap::<u64, BTreeSet<Bytes>>::new();
    let mut bytes = 0;
    for (key, extent) in extents.iter().filter(|(_, extent)| sources.contains(&extent.file)) {
        groups.entry(bytes / MOVE_BYTES).or_default().insert(key.clone());
        bytes += u64::from(extent.length);
    }

    let mut moved = BTreeSet::new();
    for keys in groups.into_values() {
        let reader = Arc::clone(store);
        let wanted = keys.clone();
        let read = runtime.unblock(move || read_values(&reader, wanted));
        match store.move_values(keys, read).await {
            Ok(keys) => moved.extend(keys),
            // The census goes on, since it may find files that can be removed as they are.
            Err(StoreError::Full { .. }) => break,
            Err(error) => return Err(error),
        }
        runtime.mark("storage.moves_values");
    }
    Ok(moved)
}

/// Returns the whole rows of the keys whose values are in files. Blocks.
fn read_values(store: &ValueStore, keys: BTreeSet<Bytes>) -> Result<Rows, StoreError> {
    let mut rows = Rows::new();
    for key in keys {
        // The row may have been replaced since the scan.
        let Some(stored) = store.get(HEADERS, &key)? else { continue };
        let stub = row::decode(stored)?;
        if Place::of(&stub).is_none() {
            continue;
        }

        match tables::stored_value(store, &key, &stub) {
            Ok(Some(whole)) => rows.push((key, whole)),
            // A damaged value stays where it is, and the replica check deals with it.
            Ok(None) | Err(StoreError::Corrupt { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(rows)
}
