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

use super::{Room, Space};
use crate::format::history::archive::EarlyExpiry;
use crate::format::history::{KeptGarbage, ReferredFiles};
use crate::format::large_values::ValueStore;
use crate::format::row;
use crate::format::tables::{self, HEADERS, USER};
use crate::format::value_files::{FileLimits, Place};

/// The bytes of values that one write moves, about. Flushes wait behind it.
const MOVE_BYTES: u64 = 2 << 20;
/// One census moves the bytes of about this many full files. No file is removed and no history expires early meanwhile.
const MOVED_FILES: u64 = 4;
/// The time between two censuses is this many times that of a scan, unless much has been written.
const CENSUS_PAUSE_FACTOR: u32 = 200;
/// Replaces [`CENSUS_PAUSE_FACTOR`] while space is short, or while one census cannot move all the values that need it.
const URGENT_PAUSE_FACTOR: u32 = 3;
/// While space is short, a file is rewritten if that frees one byte in this many.
const SHORTAGE_COST: u64 = 256;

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
    /// The other files, up to their lengths at that time.
    unsealed: BTreeMap<u32, FileUsage>,
    /// The files that must be rewritten, however little garbage they have.
    overdue: BTreeSet<u32>,
    /// The live bytes of all files.
    live_bytes: u64,
    /// The bytes of the scanned rows.
    row_bytes: u64,
    scan_time: Duration,
    /// The first value that was found missing or corrupt.
    damage: Option<StoreError>,
    /// True if a value could not be read for its move.
    has_failed_move: bool,
    /// True if the moves have ended early for lack of space.
    is_out_of_room: bool,
}

/// The values that one scan moves.
pub(super) struct Moves<'a> {
    pub(super) sources: &'a BTreeSet<u32>,
    /// At least the live bytes that the sources still have.
    pub(super) remaining_bytes: u64,
    pub(super) room: &'a Room,
}

/// The stubs in one step of the scan.
struct Stubs {
    extents: Vec<(Bytes, Extent)>,
    row_bytes: u64,
    rest: Option<KeyRange>,
    /// A value whose file is missing or too short.
    damage: Option<StoreError>,
}

impl Census {
    /// Scans the stubs, and moves the values that it finds in the sources of `moves`.
    pub(super) async fn take(
        store: &Arc<ValueStore>,
        runtime: &Runtime,
        mut moves: Moves<'_>,
    ) -> Result<Census, StoreError> {
        // The last stubs of a sealed file may still be on their way.
        let is_sealed = store.files().begin_census();
        store.await_writes().await?;
        let lengths = store.rows().data_files();

        let mut census = Census::default();
        let mut live = BTreeMap::<u32, u64>::new();
        let mut rest = (!lengths.is_empty()).then(KeyRange::all);
        while let Some(range) = rest {
            let began = Instant::now();
            let reader = Arc::clone(store);
            let stubs = runtime.unblock(move || read_stubs(&reader, &range)).await;
            let stubs = stubs.map_err(tables::unreadable)?;
            census.scan_time += began.elapsed();
            census.row_bytes += stubs.row_bytes;
            census.damage = census.damage.or(stubs.damage);
            rest = stubs.rest;

            let moved =
                move_values(store, runtime, &stubs.extents, &mut moves, &mut census).await?;
            for (key, extent) in stubs.extents {
                census.live_bytes += u64::from(extent.length);
                // A value that was appended during the scan would hide as many bytes of garbage.
                let length = lengths.get(&extent.file).copied().unwrap_or(0);
                let is_newer = !is_sealed(extent.file) && extent.end() > length;
                if !is_newer && !moved.contains(&key) {
                    *live.entry(extent.file).or_default() += u64::from(extent.length);
                }
            }
        }

        for (file, bytes) in lengths {
            let usage = FileUsage { bytes, live_bytes: live.get(&file).copied().unwrap_or(0) };
            if is_sealed(file) {
                census.sealed.insert(file, usage);
            } else {
                census.unsealed.insert(file, usage);
            }
        }
        Ok(census)
    }

    /// Chooses the files that must take no more appends, so that their garbage can be freed. If
    /// writes have stopped, they would keep it indefinitely. Each is returned once.
    pub(super) fn take_files_to_seal(&mut self, limits: FileLimits, space: Space) -> Vec<u32> {
        let file_bytes = u64::from(limits.file_bytes);
        let chosen = self.unsealed.extract_if(.., |file, usage| {
            self.overdue.contains(file)
                || (usage.is_live_at_most(1) && usage.bytes >= file_bytes / 8)
                || (space.is_short && usage.garbage_bytes() > file_bytes / 32)
        });
        chosen.map(|(file, _)| file).collect()
    }

    pub(super) fn set_overdue(&mut self, files: BTreeSet<u32>) {
        self.overdue = files;
    }

    pub(super) fn files_with_garbage(&self) -> impl Iterator<Item = u32> {
        let files = self.sealed.iter().chain(&self.unsealed);
        files.filter(|(_, usage)| usage.garbage_bytes() > 0).map(|(file, _)| *file)
    }

    /// Returns the longest pause before the next census, which would move the values of `sources`.
    pub(super) fn pause(
        &self,
        sources: &BTreeSet<u32>,
        limits: FileLimits,
        space: Space,
    ) -> Duration {
        let moved_bytes = self.live_bytes_in(sources);
        // A value that cannot be moved keeps its file overdue, however often it is tried.
        let is_stuck = self.damage.is_some() || self.has_failed_move || self.is_out_of_room;
        let is_overdue = !is_stuck && !self.overdue.is_disjoint(sources);
        let is_urgent = is_overdue
            || is_full_round(moved_bytes, limits)
            || space.spare_bytes < self.covered_bytes() / 4;
        self.scan_time * if is_urgent { URGENT_PAUSE_FACTOR } else { CENSUS_PAUSE_FACTOR }
    }

    /// Divides `sources` into *turns*, which are moved one after the other. There is at least one.
    ///
    /// A scan moves values in key order, so none of its sources is empty before it ends. While
    /// space is short, a turn is therefore one file, or several with one file's worth of values.
    pub(super) fn turns(
        &self,
        sources: &BTreeSet<u32>,
        limits: FileLimits,
        space: Space,
    ) -> Vec<BTreeSet<u32>> {
        let usages = self.sealed.iter().filter(|(file, _)| sources.contains(file));
        let mut files: Vec<_> = usages.map(|(file, usage)| (usage.live_bytes, *file)).collect();
        files.sort_unstable();

        let mut turns = Vec::new();
        let mut turn = BTreeSet::new();
        let mut turn_bytes = 0;
        for (live_bytes, file) in files {
            turn_bytes += live_bytes;
            if space.is_short && !turn.is_empty() && turn_bytes > u64::from(limits.file_bytes) {
                turns.push(std::mem::take(&mut turn));
                turn_bytes = live_bytes;
            }
            turn.insert(file);
        }
        turns.push(turn);
        turns
    }

    /// Keeps the failures of the previous turn, whose files this census has not read.
    pub(super) fn keep_failures_of(&mut self, previous: &Census) {
        self.damage = previous.damage().or(self.damage.take());
        self.has_failed_move |= previous.has_failed_move;
    }

    pub(super) fn is_out_of_room(&self) -> bool {
        self.is_out_of_room
    }

    pub(super) fn live_bytes_in(&self, files: &BTreeSet<u32>) -> u64 {
        files.iter().filter_map(|file| self.sealed.get(file)).map(|it| it.live_bytes).sum()
    }

    pub(super) fn damage(&self) -> Option<StoreError> {
        self.damage.clone()
    }

    /// Returns the size of the rows and values that the census has counted.
    pub(super) fn covered_bytes(&self) -> u64 {
        self.row_bytes + self.live_bytes
    }

    /// Returns the garbage in the selected files, including those that take appends.
    pub(super) fn garbage_where(&self, is_selected: impl Fn(u32) -> bool) -> u64 {
        let files = self.sealed.iter().chain(&self.unsealed);
        files.filter(|(file, _)| is_selected(**file)).map(|(_, usage)| usage.garbage_bytes()).sum()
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

    /// Chooses the files whose values are worth moving, up to `budget` bytes of them and about [`MOVED_FILES`].
    ///
    /// | live part of the file | it is chosen |
    /// |---|---|
    /// | up to 1/8 | always |
    /// | up to 1/2 | while the garbage exceeds half of all live bytes, plus two files |
    /// | up to 3/4 | if the garbage exceeds the spare space |
    /// | up to 255/256 | while space is short |
    /// | any | if it is overdue |
    pub(super) fn sources(
        &self,
        referred: &ReferredFiles,
        limits: FileLimits,
        budget: u64,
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
        let mut moved_bytes = 0;
        for (&file, usage) in candidates {
            let is_worthwhile = self.overdue.contains(&file)
                || usage.is_live_at_most(1)
                || (usage.is_live_at_most(4) && garbage > tolerated)
                || (usage.is_live_at_most(6) && garbage > space.spare_bytes)
                || (space.is_short && SHORTAGE_COST * usage.garbage_bytes() >= usage.bytes);
            if is_full_round(moved_bytes, limits) {
                break;
            }
            if !is_worthwhile || moved_bytes + usage.live_bytes > budget {
                continue;
            }
            moved_bytes += usage.live_bytes;
            garbage -= usage.garbage_bytes();
            sources.insert(file);
        }
        sources
    }

    /// Chooses the segments that must expire early, and returns them with the garbage that each segment keeps.
    ///
    /// Shards share the files. The long history of a quiet shard can thus keep any amount of a busy shard's garbage, which
    /// counts towards no limit. Beyond twice the size of the history, the oldest files are given up.
    /// A segment expires as a whole, so it is closed after a quarter of that. Newer changes then go into another.
    pub(super) fn expiring(
        &self,
        referred: &ReferredFiles,
        limits: FileLimits,
        space: Space,
    ) -> (BTreeMap<(Tag, Version), EarlyExpiry>, KeptGarbage) {
        let file_bytes = u64::from(limits.file_bytes);
        let allowed = space.history_bytes.saturating_mul(2).saturating_add(4 * file_bytes);

        let mut expiring = BTreeMap::new();
        let mut by_segment = BTreeMap::new();
        let mut newer_bytes = 0;
        let mut garbage = 0;
        for (file, segments) in referred.iter().rev().filter(|(_, it)| !it.is_empty()) {
            let own_garbage = self.sealed.get(file).map_or(0, |usage| usage.garbage_bytes());
            garbage += own_garbage;
            for &segment in segments {
                if own_garbage > 0 {
                    by_segment.insert(segment, garbage);
                }
                if garbage > allowed && own_garbage > 0 {
                    let expiry = if garbage > space.hold_bytes {
                        EarlyExpiry::Expire
                    } else {
                        EarlyExpiry::ExpireUnlessHeld
                    };
                    expiring.insert(segment, expiry);
                } else if newer_bytes > allowed / 4 {
                    expiring.entry(segment).or_insert(EarlyExpiry::Close);
                }
            }
            newer_bytes += file_bytes;
        }
        (expiring, KeptGarbage { by_segment, allowed_bytes: allowed })
    }
}

fn is_full_round(moved_bytes: u64, limits: FileLimits) -> bool {
    moved_bytes >= MOVED_FILES * u64::from(limits.file_bytes)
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

    // Appends precede their stubs, so lengths from after the scan cover every intact value. A report causes a rebuild, so
    // a read must confirm it.
    let lengths = store.rows().data_files();
    let is_lost =
        |extent: &Extent| lengths.get(&extent.file).is_none_or(|length| *length < extent.end());
    let lost = extents.iter().filter(|(_, extent)| is_lost(extent));
    let damage = lost
        .filter_map(|(key, _)| read_value(store, key).err())
        .find(|error| matches!(error, StoreError::Corrupt { .. }));
    Ok(Stubs { extents, row_bytes, rest, damage })
}

/// Moves the values that are in the sources, and returns the keys of those that it has moved.
/// Notes failures in `census`.
///
/// It continues only while all remaining values fit. Storages that compete for a disk thus give way
/// to the one that is nearest to emptying its sources, instead of all stopping halfway.
async fn move_values(
    store: &Arc<ValueStore>,
    runtime: &Runtime,
    extents: &[(Bytes, Extent)],
    moves: &mut Moves<'_>,
    census: &mut Census,
) -> Result<BTreeSet<Bytes>, StoreError> {
    let mut groups = BTreeMap::<u64, (BTreeSet<Bytes>, u64)>::new();
    let mut bytes = 0;
    for (key, extent) in extents.iter().filter(|(_, extent)| moves.sources.contains(&extent.file)) {
        let (keys, group_bytes) = groups.entry(bytes / MOVE_BYTES).or_default();
        keys.insert(key.clone());
        *group_bytes += u64::from(extent.length);
        bytes += u64::from(extent.length);
    }

    let mut moved = BTreeSet::new();
    for (keys, group_bytes) in groups.into_values() {
        if census.is_out_of_room || (moves.room)() < moves.remaining_bytes {
            census.is_out_of_room = true;
            break;
        }
        moves.remaining_bytes = moves.remaining_bytes.saturating_sub(group_bytes);

        let reader = Arc::clone(store);
        let wanted = keys.clone();
        let read = async {
            let (rows, error) = runtime.unblock(move || read_values(&reader, wanted)).await;
            census.has_failed_move |= error.is_some();
            let damage = error.filter(|error| matches!(error, StoreError::Corrupt { .. }));
            census.damage = census.damage.take().or(damage);
            Ok(rows)
        };
        let result = store.move_values(keys, read).await;
        match result {
            Ok(keys) => moved.extend(keys),
            // The census continues, because it may find empty files, whose removal needs no space.
            Err(StoreError::Full { .. }) => {
                census.is_out_of_room = true;
                break;
            }
            Err(error) => return Err(error),
        }
        runtime.mark("storage.moves_values");
    }
    Ok(moved)
}

/// Returns the whole rows of the keys whose values are in files, and the first damage or else
/// another failure. Blocks.
fn read_values(store: &ValueStore, keys: BTreeSet<Bytes>) -> (Rows, Option<StoreError>) {
    let mut rows = Rows::new();
    let mut damage = None;
    let mut failure = None;
    for key in keys {
        // A value that cannot be read stays where it is.
        match read_value(store, &key) {
            Ok(whole) => rows.extend(whole.map(|whole| (key, whole))),
            Err(error @ StoreError::Corrupt { .. }) => damage = damage.or(Some(error)),
            // This may pass, so it is no reason for a rebuild. The replica check finds a bad sector.
            Err(error) => failure = Some(error),
        }
    }
    if let Some(error) = &failure {
        tracing::warn!(%error, "cannot read a value to move it; its file stays");
    }
    (rows, damage.or(failure))
}

/// Returns a key's whole row, unless a write since the scan has left it without a value in a file. Blocks.
fn read_value(store: &ValueStore, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
    let Some(stored) = store.get(HEADERS, key)? else { return Ok(None) };
    if Place::of(&row::decode(stored)?).is_none() {
        return Ok(None);
    }
    store.get(USER, key)
}

#[cfg(test)]
mod tests {
    use plinth_api::storage::HoldUsage;

    use super::*;

    const AMPLE: Space = Space {
        spare_bytes: u64::MAX,
        free_bytes: u64::MAX,
        is_short: false,
        history_bytes: u64::MAX,
        hold_bytes: 0,
    };

    #[test]
    fn a_shortage_takes_the_best_files_that_fit_and_none_for_next_to_nothing() {
        let limits = FileLimits { value_bytes: 1, file_bytes: 1_000 };
        let short = Space { spare_bytes: 0, is_short: true, ..AMPLE };
        let usages = [999, 990, 800].map(|live_bytes| FileUsage { bytes: 1_000, live_bytes });
        let census = Census { sealed: (1..=3).zip(usages).collect(), ..Census::default() };
        for (budget, expected) in [(799, vec![]), (1_000, vec![3]), (u64::MAX, vec![2, 3])] {
            let sources = census.sources(&ReferredFiles::new(), limits, budget, short);
            assert_eq!(Vec::from_iter(sources), expected, "{budget}");
        }
    }

    #[test]
    fn an_overdue_file_is_urgent_until_a_move_fails() {
        let limits = FileLimits { value_bytes: 1, file_bytes: 1_000 };
        for (has_failed_move, factor) in [(false, URGENT_PAUSE_FACTOR), (true, CENSUS_PAUSE_FACTOR)]
        {
            let census = Census {
                sealed: [(1, FileUsage { bytes: 1_000, live_bytes: 900 })].into(),
                overdue: [1].into(),
                scan_time: Duration::from_secs(5),
                has_failed_move,
                ..Census::default()
            };
            assert_eq!(census.pause(&census.overdue, limits, AMPLE), census.scan_time * factor);
        }
    }

    #[test]
    fn a_shortage_moves_the_values_of_one_file_at_a_time() {
        let limits = FileLimits { value_bytes: 1, file_bytes: 1_000 };
        let short = Space { spare_bytes: 0, is_short: true, ..AMPLE };
        let usages =
            [1_100, 100, 800, 300].map(|live_bytes| FileUsage { bytes: 1_200, live_bytes });
        let census = Census { sealed: (1..=4).zip(usages).collect(), ..Census::default() };
        let sources = BTreeSet::from([1, 2, 3, 4]);

        let expected = [BTreeSet::from([2, 4]), BTreeSet::from([3]), BTreeSet::from([1])];
        assert_eq!(census.turns(&sources, limits, short), expected);
        assert_eq!(census.turns(&sources, limits, AMPLE).len(), 1);
        assert_eq!(census.turns(&BTreeSet::new(), limits, short), [BTreeSet::new()]);
    }

    #[test]
    fn a_hold_reports_its_garbage_if_that_is_nearer_to_the_limit() {
        // Segment N has written file N, which is all garbage. The history alone may keep 400 bytes of that.
        let limits = FileLimits { value_bytes: 1, file_bytes: 100 };
        let space = Space { history_bytes: 0, hold_bytes: 1_000, ..AMPLE };
        let segment = |file: u32| (Tag(1), Version(u64::from(file)));
        let file_usage = FileUsage { bytes: 100, live_bytes: 0 };
        let census = Census {
            sealed: (1..=9).map(|file| (file, file_usage)).collect(),
            ..Census::default()
        };
        let referred: ReferredFiles = (1..=9).map(|file| (file, vec![segment(file)])).collect();
        let (_, kept) = census.expiring(&referred, limits, space);

        let usage = |held_bytes, limit_bytes| HoldUsage { held_bytes, limit_bytes };
        for (history, oldest_held, expected) in [
            (usage(50, 1_000), 4, usage(600, 1_000)),
            (usage(700, 1_000), 4, usage(700, 1_000)),
            (usage(50, 1_000), 10, usage(50, 1_000)),
            (usage(10, 200), 9, usage(100, 400)),
        ] {
            let held = (oldest_held..10).map(segment);
            assert_eq!(kept.nearer_to_limit(history, held), expected, "{history:?}");
        }
    }

    #[test]
    fn the_next_census_follows_soon_only_for_a_full_round_of_moves() {
        let limits = FileLimits { value_bytes: 256, file_bytes: 32 << 20 };
        let space = AMPLE;
        for (files, factor) in [(2, CENSUS_PAUSE_FACTOR), (100, URGENT_PAUSE_FACTOR)] {
            let usage = FileUsage { bytes: 32 << 20, live_bytes: 4 << 20 };
            let census = Census {
                sealed: (1..=files).map(|file| (file, usage)).collect(),
                live_bytes: 12 << 30,
                scan_time: Duration::from_secs(5),
                ..Census::default()
            };
            let sources = census.sources(&ReferredFiles::new(), limits, u64::MAX, space);
            assert_eq!(census.pause(&sources, limits, space), census.scan_time * factor);
        }
    }
}
