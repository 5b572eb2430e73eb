//! A stream on a disk that loses power, against a full copy of the data at every version.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use plinth_api::log::Generation;
use plinth_api::storage::{HistoryLimits, RangeContent, RangeRead, RangeRows};
use plinth_runtime::{Random, Runtime};
use plinth_storage::Refusal;
use plinth_storage::format::history::archive::Retention;
use plinth_storage::format::history::summarizer::Summarizer;
use plinth_storage::format::large_values::ValueStore;
use plinth_storage::format::page::RangePage;
use plinth_storage::format::records::{self, Position, TABLES};
use plinth_storage::format::row::{self, PLACE_BYTES};
use plinth_storage::format::tables::{HEADERS, VALUES};
use plinth_storage::format::value_files::{FileLimits, Place};
use plinth_storage::format::value_keys;
use plinth_storage::shard::copy::Copying;
use plinth_storage::shard::stream::{Stream, Unusable, Urgency};
use plinth_storage::shard::window::{RowBudget, Slices};
use plinth_storage::tasks::reclaimer::{Reclaimer, Round, Space};
use plinth_store::{
    Batch, Change, Direction, Disk, DiskDelays, Durability, Reader, ScanLimit, Scanned,
    SimulatedDisk, Store, StoreError, Table,
};
use plinth_types::{
    AtomicOp, Epoch, Key, KeyRange, KeyRow, LeaseId, Mutation, VERSIONS_SINCE, Value, Version,
};
use proptest::prelude::*;

use crate::truth::{Data, KEYS, TAG, Truth, generation, keys};
use crate::value_files::AMPLE;

const WINDOW: u64 = 40;
const VALUE_LENGTHS: [usize; 4] = [1, 2, PLACE_BYTES + 1, PLACE_BYTES + 4];
/// A file has two or three values.
pub(crate) const FILE_LIMITS: FileLimits = FileLimits { value_bytes: 0, file_bytes: 60 };
/// Keeps every value in its row.
pub(crate) const NO_FILES: FileLimits = FileLimits { value_bytes: usize::MAX, ..FILE_LIMITS };
/// Makes the reclaimer move values as readily as it can.
pub(crate) const NO_SPACE: Space = Space {
    spare_bytes: 0,
    free_bytes: u64::MAX,
    is_short: true,
    history_bytes: u64::MAX,
    hold_bytes: 0,
};
/// What is kept of what a version replaces, from one to the next: nothing, two keys, everything.
const ROOMS: [usize; 3] = [0, 2, usize::MAX];
/// A pull of this many entries stops after the first transaction of a batch.
const INSIDE_BATCH: usize = 3;

pub(crate) fn rows(data: &Data, range: &KeyRange) -> Vec<KeyRow> {
    let rows = data.iter().filter(|(key, _)| range.contains(key.as_bytes()));
    rows.map(|(key, row)| KeyRow { key: key.clone(), row: row.clone() }).collect()
}

/// Reads a range in pages of every kind, in both directions, and compares it with the data.
pub(crate) fn check_pages(
    data: &Data,
    range: &KeyRange,
    read: impl Fn(&KeyRange, RangePage) -> RangeRows,
) {
    let values = |value_limit| RangeContent::Rows { value_limit };
    for (content, limit, limit_bytes, reverse) in [
        (values(9), 3, usize::MAX, false),
        (values(9), 100, 3, true),
        (values(0), 100, usize::MAX, true),
        (RangeContent::Count, 0, 0, false),
    ] {
        let (mut found, mut count, mut rest) = (Vec::new(), 0, Some(range.clone()));
        while let Some(range) = rest {
            let request = RangeRead { range, limit, reverse };
            let part = read(&request.range, RangePage::new(&request, content, limit_bytes));
            assert!(part.rows.len() <= limit as usize);
            assert!(
                part.rows.iter().rev().skip(1).map(KeyRow::size).sum::<usize>()
                    < limit_bytes.max(1)
            );
            (count, rest) = (count + part.count, part.rest);
            found.extend(part.rows);
        }
        let mut expected = rows(data, range);
        assert_eq!(count, expected.len() as u64, "{content:?} of {range:?}");
        if let RangeContent::Rows { value_limit } = content {
            expected.iter_mut().for_each(|it| it.row = it.row.clone().limited(value_limit));
            if reverse {
                expected.reverse();
            }
            assert_eq!(found, expected, "{content:?} of {range:?}");
        }
    }
}

/// Ends scans after a few rows, as large values would.
struct ShortScans<'a>(&'a dyn Reader);

impl Reader for ShortScans<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(table, key)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        self.0.scan_part(table, from, to, direction, ScanLimit { bytes: 50, ..limit })
    }
}

#[derive(Clone, Debug)]
enum Op {
    /// Something is committed, or at least logged.
    Log(Vec<Mutation>),
    /// All that is logged becomes known to be committed.
    Commit,
    /// The storage hears of up to so many entries.
    Pull(usize),
    /// A write begins.
    Flush,
    /// The write under way ends.
    Flushed,
    /// A new epoch. Of what is not known to be committed, so many entries are dropped. Whether the
    /// storage hears of it: if not, it misses the epoch.
    Recover(usize, bool),
    /// The storage's machine loses power.
    PowerLoss,
    /// So many milliseconds pass.
    Wait(u64),
    /// An earlier release puts the values into its table, and the storage restarts.
    UseTable,
    /// A round of the reclaimer. If it takes longer than so many milliseconds, the machine loses power.
    Reclaim(u64),
    /// A large deletion reads its rows, or applies a slice.
    Slice,
}

fn key() -> impl Strategy<Value = Key> {
    (0..KEYS).prop_map(|key| Key::from(vec![key]))
}

pub(crate) fn mutation() -> impl Strategy<Value = Mutation> {
    prop_oneof![
        4 => (key(), any::<u8>(), prop::sample::select(&VALUE_LENGTHS[..])).prop_map(|(key, byte, length)| Mutation::Set { key, value: vec![byte; length].into() }),
        1 => (key(), 1..3_u128).prop_map(|(key, id)| Mutation::SetLeased { key, value: "l".into(), lease: LeaseId(id) }),
        1 => (key(), 1..3_u128).prop_map(|(key, id)| Mutation::Set { key: key.lease_row(), value: LeaseId(id).to_value() }),
        1 => (key(), 1..3_u128).prop_map(|(key, id)| Mutation::ClearLeased { key, lease: LeaseId(id) }),
        1 => key().prop_map(|key| Mutation::Clear { key }),
        2 => (key(), key()).prop_map(|(from, to)| Mutation::ClearRange(KeyRange::new(from, to))),
        1 => key().prop_map(|from| Mutation::ClearRange(KeyRange { from, to: KeyRange::user_keys().to })),
        1 => Just(Mutation::Set { key: Key::from_static(VERSIONS_SINCE), value: Value::default() }),
        3 => (key(), prop::sample::select(&AtomicOp::ALL[..]), prop::collection::vec(0..3_u8, 0..3))
            .prop_map(|(key, op, operand)| Mutation::Atomic { key, op, operand: operand.into() }),
    ]
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => prop::collection::vec(mutation(), 0..4).prop_map(Op::Log),
        4 => Just(Op::Commit),
        6 => (0..5_usize).prop_map(Op::Pull),
        4 => Just(Op::Flush),
        3 => Just(Op::Flushed),
        1 => (0..4_usize, any::<bool>()).prop_map(|(dropped, heard)| Op::Recover(dropped, heard)),
        1 => Just(Op::PowerLoss),
        1 => (0..700_u64).prop_map(Op::Wait),
        1 => Just(Op::UseTable),
        4 => (0..40_u64).prop_map(Op::Reclaim),
        4 => Just(Op::Slice),
    ]
}

/// SplitMix64.
pub(crate) struct Seeded(pub(crate) AtomicU64);

impl Random for Seeded {
    fn next_u64(&self) -> u64 {
        let step = 0x9e37_79b9_7f4a_7c15;
        let mut z = self.0.fetch_add(step, Ordering::Relaxed).wrapping_add(step);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// Stores the current values of more than `inline_bytes` as format levels 17 to 23 did.
pub(crate) async fn move_into_table(store: &ValueStore, inline_bytes: usize) {
    let rows = store.scan(records::USER, b"", None, Direction::Forward, usize::MAX).unwrap();
    let mut batch = Batch::new();
    for (key, whole) in rows {
        let row = row::decode(whole.clone()).unwrap();
        if row.value_bytes() > inline_bytes {
            let name = value_keys::versioned(&key, row.changed.unwrap_or_default());
            batch.put(VALUES, name, whole).put(
                records::USER,
                key,
                row::encode_stub(&row.limited(0)),
            );
        }
    }
    store.write(batch, Durability::Synced).await.unwrap();
}

/// The storage.
pub(crate) struct Replica {
    pub(crate) disk: SimulatedDisk,
    pub(crate) store: Arc<ValueStore>,
    pub(crate) reclaimer: Reclaimer,
    file_limits: FileLimits,
    now_ms: u64,
    /// The end of the last range of history that has expired.
    expired_to: Bytes,
    slices: Option<Slices>,
    pub(crate) stream: Stream,
    pub(crate) writing: Option<BoxFuture<'static, Result<(), StoreError>>>,
}

impl Replica {
    pub(crate) async fn open(disk: SimulatedDisk) -> Replica {
        Replica::open_with(disk, NO_FILES).await
    }

    pub(crate) async fn open_with(disk: SimulatedDisk, file_limits: FileLimits) -> Replica {
        let store = disk.open(Path::new("/data"), &TABLES).await.unwrap();
        let store = Arc::new(ValueStore::open(store, file_limits).unwrap());
        let mut found = records::read(&*store).unwrap();
        let durable = found.tags.get(&TAG).copied().unwrap_or_default();
        let mut stream = match found.copies.get(&TAG) {
            Some(copy) => Stream::copied(TAG, Copying::restore(copy.clone())),
            None => found
                .archives
                .remove(&TAG)
                .into_iter()
                .fold(Stream::restore(TAG, durable), Stream::with_archive),
        };
        stream.key_counter_mut().set_small_blocks(true);
        Replica {
            disk,
            reclaimer: Reclaimer::new(Arc::clone(&store), Runtime::real()),
            file_limits,
            store,
            stream,
            writing: None,
            now_ms: 0,
            expired_to: Bytes::new(),
            slices: None,
        }
    }

    /// Runs a round of the reclaimer, which waits for no transaction.
    pub(crate) async fn reclaim(&mut self, space: Space) -> Round {
        let released = self.reclaimer.release(&mut [&mut self.stream], Duration::ZERO);
        let round = self.reclaimer.run(released, space).await.unwrap();
        assert_eq!(round.damage, None);
        round
    }

    /// Returns the value files into which stubs point.
    pub(crate) fn live_files(&self) -> BTreeSet<u32> {
        let rows = self.store.scan(HEADERS, b"", None, Direction::Forward, usize::MAX).unwrap();
        let place = |(_, stored)| Place::of(&row::decode(stored).unwrap());
        rows.into_iter().filter_map(place).map(Place::file).collect()
    }

    pub(crate) async fn lose_power(self, truth: &Truth, random: &Seeded) -> Replica {
        let promised = self.stream.durable();
        let floor = self.stream.archive().floor();
        self.disk.power_loss(random);
        let reopened = Replica::open_with(self.disk.clone(), self.file_limits).await;
        let mut replica = Replica { now_ms: self.now_ms, ..reopened };

        assert!(replica.stream.archive().floor() <= floor, "history survives");
        let Position { version, .. } = replica.stream.durable();
        assert!(version >= promised.version, "what was durable stays");
        replica.assign(truth.generation);
        replica.check_reads(truth.at(version), version);
        replica
    }

    pub(crate) fn assign(&mut self, generation: Generation) {
        self.stream.assign(generation, vec![KeyRange::all()], WINDOW, false).unwrap();
    }

    pub(crate) fn pull(&mut self, truth: &Truth, limit: usize) {
        let answer = truth.pull(self.stream.version(), limit);
        match self.stream.accept(answer) {
            Ok(mut accepted) => {
                for entry in accepted.entries {
                    let turn = usize::try_from(entry.version.0 / 10).unwrap();
                    // Every other pull keeps all replaced rows, so that long stretches of history are readable.
                    let room = |turn: usize| {
                        if limit.is_multiple_of(2) { usize::MAX } else { ROOMS[turn % ROOMS.len()] }
                    };
                    let mut budget = RowBudget {
                        cleared_keys: room(turn),
                        cleared_bytes: usize::MAX,
                        value_bytes: room(turn / ROOMS.len()),
                    };
                    let mut transactions = self.stream.unapplied(&entry);
                    if limit == INSIDE_BATCH {
                        transactions.truncate(1);
                    }
                    self.stream
                        .apply(&entry, &transactions, &ShortScans(&*self.store), &mut budget)
                        .unwrap();
                    if self.stream.version() < entry.version {
                        accepted.end = self.stream.version();
                        break;
                    }
                }
                self.stream.advance(accepted.end, accepted.known_committed, usize::MAX);
            }
            Err(Unusable::Superseded(epoch)) => {
                assert!(self.stream.generation().is_none_or(|held| held.epoch < epoch));
            }
            Err(error @ Unusable::Misfit { .. }) => panic!("{error}"),
        }
    }

    /// Reads the rows of a large deletion, or applies it to one key. Returns false if no deletion is due.
    pub(crate) fn slice(&mut self) -> bool {
        if let Some(slices) = &mut self.slices {
            if self.stream.apply_slice(slices, 1) {
                self.slices = None;
            }
            return true;
        }
        let Some(mut slices) = self.stream.begin_slices() else { return false };
        slices.read(&ShortScans(&*self.store)).unwrap();
        self.slices = Some(slices);
        true
    }

    pub(crate) fn flush(&mut self, limit: usize) {
        let limits = HistoryLimits { ms: 1_000, bytes: 4_000 };
        // A key's changes then lie in chunks of several sizes, with and without index entries.
        let turn = usize::try_from(self.stream.durable().version.0 / 10).unwrap();
        let retention = Retention {
            now_ms: self.now_ms,
            limits,
            hold: None,
            spare_bytes: u64::MAX,
            segment_bytes: 300,
            chunk_bytes: [60, 1, 200][turn % 3],
            index_interval: [8, 2, 8, 1][turn % 4],
        };
        let expiry = self.stream.check_retention(&retention).filter(|_| !self.stream.is_writing());
        let mut batch = Batch::new();
        if let Some(plan) = expiry {
            Summarizer::default()
                .summarize(&ShortScans(&*self.store), &plan)
                .put(&mut batch, TAG)
                .unwrap();
            self.stream.expire(&plan);

            // The summary refuses watches before the flush has raised the floor.
            if let Err(Refusal::HistoryGone { oldest, .. }) =
                self.stream.archived_changes(Version::ZERO)
            {
                assert!(oldest > self.stream.archive().floor(), "a refusal names the old floor");
            }
        }
        if let Some(flush) = self.stream.flush(limit, self.store.writer(), &retention).unwrap() {
            for change in &flush.batch.0 {
                // Except for the removal of all history, no expiry covers an earlier one.
                if let Change::DeleteRange(records::META, from, to) = change
                    && to.starts_with(b"history/")
                    && !to.ends_with(&[0xff; 8])
                {
                    assert!(*from >= std::mem::replace(&mut self.expired_to, to.clone()));
                }
            }
            batch.0.extend(flush.batch.0);
            self.writing = Some(self.store.write(batch, Durability::Synced));
        }
    }

    pub(crate) async fn flushed(&mut self) {
        if let Some(writing) = self.writing.take() {
            writing.await.unwrap();
            self.stream.flushed(usize::MAX);
        }
    }

    /// Checks that each stub on disk has its value.
    pub(crate) fn check_values(&self) {
        let all =
            |table| self.store.scan(table, b"", None, Direction::Forward, usize::MAX).unwrap();
        assert_eq!(all(records::USER).len(), all(HEADERS).len());
    }

    /// Returns the number of rows in the table of values.
    pub(crate) fn table_rows(&self) -> usize {
        self.store.scan(VALUES, b"", None, Direction::Forward, usize::MAX).unwrap().len()
    }

    pub(crate) fn check(&self, truth: &Truth) {
        self.check_values();
        let status = self.stream.status();
        assert!(status.durable <= status.version && status.durable <= status.known_committed);
        assert!(status.known_committed <= truth.known_committed);
        // A storage that has missed an epoch may hold what was dropped. It serves nobody then:
        // reads carry an epoch that it does not know.
        if self.stream.generation() != Some(truth.generation) {
            return;
        }
        assert!(status.oldest <= status.durable);
        crate::history::check(&self.stream, &ShortScans(&*self.store), truth);
        crate::resumption::check(&self.stream, &ShortScans(&*self.store), truth);
        let inside = truth.data.keys().copied().filter(|version| *version <= status.version);
        for version in inside.chain([status.oldest, status.version]) {
            match self.stream.readable(version) {
                Ok(()) => self.check_reads(truth.at(version), version),
                Err(Refusal::TooOld { .. }) => assert!(version < status.oldest),
                Err(refusal) => panic!("{refusal}"),
            }
        }
        let Generation { recovery_version, first_version, .. } = truth.generation;
        for none in [recovery_version.plus(1), first_version.minus(1)] {
            assert!(matches!(self.stream.readable(none), Err(Refusal::TooOld { .. })));
        }
    }

    fn check_reads(&self, data: &Data, version: Version) {
        // Rows that a later durable change did not keep are refused, and never wrong.
        let may_be_gone = version < self.stream.committed();
        for key in keys() {
            match self.stream.get(&key, version, &*self.store) {
                Err(Refusal::RangeGone(_)) if may_be_gone => {}
                found => {
                    assert_eq!(found.unwrap().as_ref(), data.get(&key), "{key:?} at {version}")
                }
            }
        }
        let store = ShortScans(&*self.store);
        for range in [KeyRange::all(), KeyRange::new(vec![2].into(), vec![6].into())] {
            let all = RangeRead { range: range.clone(), limit: 1, reverse: false };
            let mut page = RangePage::new(&all, RangeContent::Count, 0);
            match self.stream.range(&range, version, &mut page, &store) {
                Err(Refusal::RangeGone(_)) if may_be_gone => continue,
                result => result.unwrap(),
            }
            check_pages(data, &range, |range, mut page| {
                self.stream.range(range, version, &mut page, &store).unwrap();
                page.finish()
            });
        }
    }
}

async fn run(ops: Vec<Op>, seed: u64, row_fields_from: u64) {
    let random = Arc::new(Seeded(AtomicU64::new(seed)));
    let disk = SimulatedDisk::new("machine", random.clone(), DiskDelays::default(), None);
    let mut truth = Truth { row_fields_from, ..Truth::new() };
    let file_limits = if seed.is_multiple_of(2) { FILE_LIMITS } else { NO_FILES };
    let mut replica = Replica::open_with(disk, file_limits).await;
    replica.assign(truth.generation);
    for op in ops {
        if seed.is_multiple_of(3) {
            replica.stream.slice_deletions(1);
        }
        match op {
            Op::Log(mutations) => truth.append(mutations),
            Op::Commit => truth.known_committed = truth.end,
            Op::Pull(limit) => replica.pull(&truth, limit),
            Op::Flush => replica.flush(if random.next_u64().is_multiple_of(2) { 4 } else { 1_000 }),
            Op::Flushed => replica.flushed().await,
            Op::Recover(dropped, heard) => {
                truth.recover(dropped);
                if heard {
                    replica.assign(truth.generation);
                }
            }
            Op::Slice => _ = replica.slice(),
            Op::UseTable => {
                replica.flushed().await;
                move_into_table(&replica.store, 1).await;
                replica = replica.lose_power(&truth, &random).await;
            }
            Op::Wait(ms) => replica.now_ms += ms,
            Op::Reclaim(ms) => {
                // The old table pauses between its passes, and moves nothing on a full disk.
                if replica.table_rows() > 0 {
                    tokio::time::advance(Duration::from_secs(10)).await;
                }
                let round = replica.reclaim(if ms.is_multiple_of(3) { AMPLE } else { NO_SPACE });
                if tokio::time::timeout(Duration::from_millis(ms), round).await.is_err() {
                    replica = replica.lose_power(&truth, &random).await;
                }
            }
            Op::PowerLoss => replica = replica.lose_power(&truth, &random).await,
        }
        replica.check(&truth);
    }
    check_end(replica, truth).await;
}

/// Whatever has happened, a replica catches up with the cluster, frees all its garbage, and reopens with the same rows.
async fn check_end(mut replica: Replica, mut truth: Truth) {
    replica.assign(truth.generation);
    truth.append(Vec::new());
    truth.known_committed = truth.end;
    replica.flushed().await;
    while replica.stream.version() < truth.end {
        replica.pull(&truth, 2);
    }
    replica.pull(&truth, 2);
    while replica.slice() {}
    while replica.stream.urgency() != Urgency::None {
        replica.flush(1_000);
        replica.flushed().await;
    }
    let expected = Position { epoch: truth.generation.epoch, version: truth.end };
    assert_eq!(replica.stream.durable(), expected);
    replica.check(&truth);

    // Once the history has expired, only the values of current rows remain.
    replica.now_ms += 10_000;
    replica.flush(1_000);
    replica.flushed().await;
    for round in 0.. {
        assert!(round < 16, "the reclaimer does not come to rest");
        tokio::time::advance(Duration::from_hours(1)).await;
        if replica.reclaim(AMPLE).await.is_finished {
            break;
        }
    }
    assert_eq!(replica.table_rows(), 0);
    let files = replica.store.rows().data_files();
    assert!(files.len() <= replica.live_files().len() + 2, "only the unsealed files may be unused");
    replica.check(&truth);

    let disk = replica.disk.clone();
    drop(replica);
    let mut reopened = Replica::open(disk).await;
    assert_eq!(reopened.stream.durable(), expected);
    reopened.assign(truth.generation);
    reopened.check_reads(truth.at(truth.end), truth.end);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "long: make test-long"]
    fn every_readable_version_is_what_was_committed(ops in prop::collection::vec(op(), 1..80), seed: u64, row_fields_from in 0..4_u64) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(run(ops, seed, row_fields_from));
    }
}

#[test]
fn what_a_recovery_dropped_must_not_be_on_disk() {
    let durable = Position { epoch: Epoch(1), version: Version(70) };
    let mut stream = Stream::restore(TAG, durable);
    let next = generation(2, Version(60), Version::ZERO);
    let breach = stream.assign(next, vec![KeyRange::all()], WINDOW, false).unwrap_err();
    assert_eq!((breach.version, breach.recovery_version), (Version(70), Version(60)));
    assert_eq!(stream.generation(), None);
    stream
        .assign(generation(2, Version(70), Version::ZERO), vec![KeyRange::all()], WINDOW, false)
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn no_atomic_operation_is_repeated_after_a_restart_inside_a_batch() {
    for (pull, is_inside) in [(2, false), (INSIDE_BATCH, true)] {
        let random = Arc::new(Seeded(AtomicU64::new(1)));
        let disk = SimulatedDisk::new("machine", random, DiskDelays::default(), None);
        let (mut truth, key) = (Truth::new(), Key::from(vec![1]));
        truth.append(vec![
            Mutation::Atomic {
                key: key.clone(),
                op: AtomicOp::Add,
                operand: vec![1].into()
            };
            3
        ]);
        truth.known_committed = truth.end;
        let mut replica = Replica::open(disk.clone()).await;
        replica.assign(truth.generation);
        replica.pull(&truth, pull);
        replica.flush(0);
        replica.flushed().await;
        assert_eq!(replica.stream.durable().version < truth.end, is_inside);
        drop(replica);

        let mut replica = Replica::open(disk).await;
        replica.assign(truth.generation);
        replica.pull(&truth, 2);
        let row = replica.stream.get(&key, truth.end, &*replica.store).unwrap().unwrap();
        assert_eq!(row.value, vec![3].into());
    }
}
