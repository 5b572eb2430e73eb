//! A copy that is taken page by page, from sources that go on meanwhile and machines that lose power,
//! against a full copy of the data at every version.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::future::BoxFuture;
use plinth_api::storage::{HistoryLimits, PageRequest};
use plinth_runtime::Random as _;
use plinth_storage::format::history::archive::backfill::PeriodWriter;
use plinth_storage::format::history::archive::{Archive, Retention};
use plinth_storage::format::records::{self, Position};
use plinth_storage::format::tables::{Base as _, OnDisk, USER};
use plinth_storage::shard::copy::{Copying, PageFault, PageHeader, StoredPage};
use plinth_storage::shard::copy_pages;
use plinth_storage::{Limits, Refusal};
use plinth_store::{
    Batch, Direction, DiskDelays, Durability, SimulatedDisk, Store as _, StoreError,
};
use plinth_types::{Epoch, Key, KeyRange, KeyRow, Mutation, StoreId, Version};
use proptest::prelude::*;

use crate::model::{FILE_LIMITS, NO_FILES, NO_SPACE, Replica, Seeded, mutation, rows};
use crate::truth::{TAG, Truth, keys};

const SOURCES: [StoreId; 2] = [StoreId(1), StoreId(2)];
const NEWCOMER: StoreId = StoreId(9);
const WINDOW: u64 = 40;

#[derive(Clone, Debug)]
enum Op {
    /// Something is committed, or at least logged.
    Log(Vec<Mutation>),
    /// All that is logged becomes known to be committed.
    Commit,
    /// A source makes durable what is committed.
    Advance(usize),
    /// A source gives a page of about so many bytes.
    Page(usize, u64),
    /// The page is durable at the newcomer.
    Paged,
    /// The newcomer follows the logs by so many entries, as soon as it may.
    Pull(usize),
    /// The newcomer makes that durable.
    Flush,
    /// A new epoch. Of what is not known to be committed, so many entries are dropped.
    Recover(usize),
    /// The newcomer's machine loses power.
    PowerLoss,
    /// The logs no longer have what the newcomer needs, and it begins again.
    Again,
    /// A source gives a page of history of about so many bytes.
    History(usize, usize),
    /// A source or the newcomer runs a round of the reclaimer.
    Reclaim(usize),
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => prop::collection::vec(mutation(), 0..4).prop_map(Op::Log),
        4 => Just(Op::Commit),
        4 => (0..2_usize).prop_map(Op::Advance),
        6 => (0..2_usize, 0..30_u64).prop_map(|(source, bytes)| Op::Page(source, bytes)),
        6 => Just(Op::Paged),
        4 => (1..5_usize).prop_map(Op::Pull),
        3 => Just(Op::Flush),
        1 => (0..4_usize).prop_map(Op::Recover),
        1 => Just(Op::PowerLoss),
        1 => Just(Op::Again),
        8 => (0..2_usize, 0..900_usize).prop_map(|(source, bytes)| Op::History(source, bytes)),
        4 => (0..3_usize).prop_map(Op::Reclaim),
    ]
}

fn ranges() -> Vec<KeyRange> {
    // As a shard with another one in its middle.
    vec![
        KeyRange::new(Key::default(), Key::from(vec![3])),
        KeyRange { from: Key::from(vec![3]), to: None },
    ]
}

struct Newcomer {
    replica: Replica,
    page: Option<(Copying, BoxFuture<'static, Result<(), StoreError>>)>,
    random: Arc<Seeded>,
    /// The source of the period in flight, its writer, and its cursor.
    period: Option<(usize, PeriodWriter, Vec<u8>)>,
}

impl Newcomer {
    async fn open(disk: SimulatedDisk, random: Arc<Seeded>, truth: &Truth) -> Newcomer {
        let file_limits = if random.next_u64().is_multiple_of(2) { FILE_LIMITS } else { NO_FILES };
        let replica = Replica::open_with(disk, file_limits).await;
        let mut newcomer = Newcomer { replica, page: None, random, period: None };
        newcomer.check_disk(truth);
        if newcomer.replica.stream.copy().is_none()
            && newcomer.replica.stream.durable().version == Version::ZERO
        {
            newcomer.replica.stream.begin_copy(ranges());
        }
        newcomer.assign(truth);
        newcomer
    }

    fn assign(&mut self, truth: &Truth) {
        self.replica.stream.assign(truth.generation, ranges(), WINDOW, true).unwrap();
    }

    /// What says on disk that it is whole is whole.
    fn check_disk(&self, truth: &Truth) {
        let found = records::read(&*self.replica.store).unwrap();
        assert!(found.tags.is_empty() || found.copies.is_empty());
        self.replica.check_values();
        if let Some(position) = found.tags.get(&TAG) {
            assert_eq!(
                self.on_disk(),
                rows(truth.at(position.version), &KeyRange::all()),
                "at {}",
                position.version
            );
        }
    }

    fn on_disk(&self) -> Vec<KeyRow> {
        let base = OnDisk { store: &*self.replica.store, table: USER };
        let rows = base.scan(&KeyRange::all(), Direction::Forward, 1_000).unwrap().rows;
        rows.into_iter().map(|(key, row)| KeyRow { key, row }).collect()
    }

    /// A page of an earlier epoch than the one before is refused, and another source asked.
    fn take(&mut self, page: StoredPage) -> Result<(), PageFault> {
        let Some(copy) = self.replica.stream.copy() else { return Ok(()) };
        let next = copy.with(&page)?;
        let batch: Batch = copy.batch(TAG, page, &next).unwrap();
        self.replica.stream.begin_page();
        self.page = Some((next, self.replica.store.write(batch, Durability::Synced)));
        Ok(())
    }

    async fn paged(&mut self) {
        if let Some((next, written)) = self.page.take() {
            written.await.unwrap();
            self.replica.stream.take_copy(next);
        }
    }

    fn wants(&self) -> Option<(KeyRange, Version)> {
        let want = self.replica.stream.copy()?.want()?;
        Some((want.range, want.at_least))
    }

    /// It follows the logs only once everything has come.
    fn pull(&mut self, truth: &Truth, limit: usize) {
        if self.wants().is_none() && self.page.is_none() {
            self.replica.pull(truth, limit);
        }
    }

    /// Copies a page of history. Returns false if there is none to be had now.
    async fn backfill(&mut self, index: usize, source: &Replica, limit: usize) -> bool {
        let Replica { stream, store, .. } = &mut self.replica;
        let period = self.period.take().filter(|(from, ..)| *from == index);
        if period.is_none() {
            stream.history_mut().begin_backfill(1);
        }
        let through = stream.archive().backfill_through(1);
        let Some(through) = through.filter(|_| stream.prepare_backfill()) else { return false };
        let (mut writer, cursor) = match period {
            Some((_, writer, cursor)) => (writer, Some(cursor)),
            None => {
                store
                    .write(Archive::discard_period(TAG, through), Durability::Buffered)
                    .await
                    .unwrap();
                let usual = Retention::new(HistoryLimits { ms: 1_000, bytes: 4_000 }, 0);
                (
                    PeriodWriter::new(
                        TAG,
                        Retention { chunk_bytes: 60, index_interval: 8, ..usual },
                    ),
                    None,
                )
            }
        };

        let Ok(read) = source.stream.export_history(through, cursor.as_deref(), 0) else {
            return false;
        };
        let (batch, next) = writer.add(&read.read(&*source.store, limit).unwrap()).unwrap();
        store.write(batch, Durability::Buffered).await.unwrap();
        if let Some(cursor) = next {
            self.period = Some((index, writer, cursor));
            return true;
        }
        let period = writer.finish().unwrap();
        let has_more = !period.is_empty();
        stream.history_mut().add_period(1, period);
        has_more
    }

    /// As a member, it would serve exactly the history above its floor.
    fn check_history(&self, truth: &Truth) {
        let mut member = self.replica.stream.clone();
        if member.copy().is_none() {
            member.assign(truth.generation, ranges(), WINDOW, false).unwrap();
            crate::history::check(&member, &*self.replica.store, truth);
        }
    }

    fn check(&self, truth: &Truth) {
        let stream = &self.replica.stream;
        for version in [stream.durable().version, stream.version()] {
            assert!(matches!(stream.readable(version), Err(Refusal::Joining(_))));
        }
        if stream.copy().is_none() && stream.generation() == Some(truth.generation) {
            let data = truth.at(stream.version());
            for key in keys() {
                let value = stream.get(&key, stream.version(), &*self.replica.store).unwrap();
                assert_eq!(value.as_ref(), data.get(&key), "{key:?} at {}", stream.version());
            }
        }
    }
}

async fn advance(source: &mut Replica, truth: &Truth) {
    source.pull(truth, 1_000);
    // Once more: what is known to be committed may have come with nothing else.
    source.pull(truth, 1_000);
    source.flush(1_000);
    source.flushed().await;
}

fn request(index: usize, range: KeyRange, at_least: Version, limit_bytes: u64) -> PageRequest {
    let (source, newcomer, epoch) = (SOURCES[index], NEWCOMER, Epoch(1));
    PageRequest {
        epoch,
        source,
        newcomer,
        tag: TAG,
        range,
        at_least,
        limit_bytes,
        wait_ms: 0,
        with_versions: true,
        with_rows: true,
    }
}

fn give(index: usize, source: &Replica, request: &PageRequest) -> Result<StoredPage, Refusal> {
    let read = copy_pages::page(SOURCES[index], Some(&source.stream), request, Limits::default())?;
    let packed = read.read(&source.store)?;
    let page = StoredPage::unpack(&packed).unwrap();

    let mut damaged = packed.to_vec();
    damaged[packed.len() / 2] ^= 1;
    assert!(StoredPage::unpack(&damaged.into()).is_err());
    Ok(page)
}

/// Returns two members that have one key on their disks, and the log that they follow.
async fn team(disks: [SimulatedDisk; 2], seed: u64) -> ([Replica; 2], Truth) {
    // Entries maintain whole headers from the first or second epoch on, or never.
    let row_fields_from = [1, 2, u64::MAX][(seed % 3) as usize];
    let mut truth = Truth { row_fields_from, ..Truth::new() };
    let file_limits = if seed.is_multiple_of(4) { NO_FILES } else { FILE_LIMITS };
    let [one, two] = disks;
    let mut sources =
        [Replica::open_with(one, file_limits).await, Replica::open_with(two, file_limits).await];
    for source in &mut sources {
        source.assign(truth.generation);
    }

    truth.append(vec![Mutation::Set { key: vec![1].into(), value: "first".into() }]);
    truth.known_committed = truth.end;
    for source in &mut sources {
        advance(source, &truth).await;
    }
    (sources, truth)
}

async fn run(ops: Vec<Op>, seed: u64) {
    let random = Arc::new(Seeded(AtomicU64::new(seed)));
    let disk = |name: &str| SimulatedDisk::new(name, random.clone(), DiskDelays::default(), None);
    let (mut sources, mut truth) = team(["one", "two"].map(disk), seed).await;
    let mut newcomer = Newcomer::open(disk("new"), random.clone(), &truth).await;
    for op in ops {
        match op {
            Op::Log(mutations) => truth.append(mutations),
            Op::Commit => truth.known_committed = truth.end,
            Op::Advance(source) => advance(&mut sources[source], &truth).await,
            Op::Page(index, bytes) => {
                if let Some((range, at_least)) =
                    newcomer.wants().filter(|_| newcomer.page.is_none())
                {
                    let request = request(index, range, at_least, bytes);
                    match give(index, &sources[index], &request) {
                        Ok(page) => drop(newcomer.take(page)),
                        // The other source was further when the last page was given.
                        Err(Refusal::Future { .. }) => {}
                        Err(refusal) => panic!("{refusal}"),
                    }
                }
            }
            Op::Paged => newcomer.paged().await,
            Op::Pull(limit) => newcomer.pull(&truth, limit),
            Op::Flush => {
                newcomer.replica.flush(4);
                newcomer.replica.flushed().await;
                newcomer.check_history(&truth);
            }
            Op::History(index, bytes) => {
                newcomer.backfill(index, &sources[index], bytes).await;
            }
            Op::Recover(dropped) => {
                truth.recover(dropped);
                sources.iter_mut().for_each(|source| source.assign(truth.generation));
                newcomer.assign(&truth);
            }
            Op::PowerLoss => {
                newcomer.replica.disk.power_loss(&*newcomer.random);
                let Newcomer { replica, random, .. } = newcomer;
                newcomer = Newcomer::open(replica.disk, random, &truth).await;
                newcomer.check_history(&truth);
            }
            Op::Reclaim(index) => {
                sources.get_mut(index).unwrap_or(&mut newcomer.replica).reclaim(NO_SPACE).await;
            }
            Op::Again => {
                newcomer.paged().await;
                newcomer.replica.stream.begin_copy(ranges());
                newcomer.period = None;
                newcomer.assign(&truth);
            }
        }
        newcomer.check(&truth);
    }
    finish(&mut newcomer, &mut sources[0], &mut truth).await;

    // A copy of the copy is as good, so replacing every replica in turn loses nothing.
    newcomer.replica.stream.assign(truth.generation, ranges(), WINDOW, false).unwrap();
    let mut second = Newcomer::open(disk("second"), random.clone(), &truth).await;
    finish(&mut second, &mut newcomer.replica, &mut truth).await;
}

/// Whatever happened, the copy ends whole, and where the cluster is.
async fn finish(newcomer: &mut Newcomer, source: &mut Replica, truth: &mut Truth) {
    newcomer.paged().await;
    truth.append(Vec::new());
    truth.known_committed = truth.end;
    advance(source, truth).await;
    while let Some((range, at_least)) = newcomer.wants() {
        newcomer.take(give(0, source, &request(0, range, at_least, 3)).unwrap()).unwrap();
        newcomer.paged().await;
    }
    while newcomer.replica.stream.durable().version < truth.end {
        newcomer.pull(truth, 2);
        newcomer.pull(truth, 2);
        newcomer.replica.flush(1_000);
        newcomer.replica.flushed().await;
    }
    assert_eq!(newcomer.replica.stream.copy(), None);
    newcomer.check(truth);
    newcomer.check_disk(truth);
    assert_eq!(newcomer.on_disk(), rows(truth.at(truth.end), &KeyRange::all()));

    // It gets all of the source's history, unless some of its own has expired.
    newcomer.replica.stream.prepare_backfill();
    newcomer.period = None;
    for limit in [1, 400].into_iter().cycle() {
        newcomer.replica.flush(1_000);
        newcomer.replica.flushed().await;
        if !newcomer.backfill(0, source, limit).await {
            break;
        }
    }
    let archive = newcomer.replica.stream.archive();
    assert!(
        archive.floor() <= source.stream.archive().floor() || archive.backfill_through(1).is_none()
    );
    newcomer.check_history(truth);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "long: make test-long"]
    fn a_copy_is_whole_or_known_not_to_be(ops in prop::collection::vec(op(), 1..100), seed: u64) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(run(ops, seed));
    }
}

fn page(from: u8, to: Option<u8>, version: u64) -> StoredPage {
    let header = PageHeader {
        source: SOURCES[0],
        newcomer: NEWCOMER,
        tag: TAG,
        position: Position { epoch: Epoch(1), version: Version(version) },
        range: KeyRange { from: Key::from(vec![from]), to: to.map(|to| Key::from(vec![to])) },
        with_versions: true,
        unchanged_since: None,
    };
    StoredPage::new(header, Vec::new()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_copy_of_a_quiet_shard_keeps_its_history_through_a_restart() {
    for (unchanged_since, floor) in [(Some(Version(30)), 30), (None, 70)] {
        let random = Arc::new(Seeded(AtomicU64::new(1)));
        let disk = SimulatedDisk::new("newcomer", random, DiskDelays::default(), None);
        let newcomer = Replica::open(disk).await;
        let mut last = page(1, Some(9), 70);
        last.header.unchanged_since = unchanged_since;
        let copy = Copying::begin(vec![last.header.range.clone()]);
        let whole = copy.with(&last).unwrap();
        let batch = copy.batch(TAG, last, &whole).unwrap();
        newcomer.store.write(batch, Durability::Synced).await.unwrap();
        let found = records::read(&*newcomer.store).unwrap();
        assert_eq!(found.archives[&TAG].floor(), Version(floor));
    }
}

#[test]
fn only_the_page_that_was_asked_for_is_taken() {
    let copy =
        Copying::begin(vec![KeyRange { from: Key::from(vec![1]), to: Some(vec![9].into()) }]);
    let first = copy.with(&page(1, Some(4), 70)).unwrap();
    assert!(!first.is_whole_at(Version(1_000)));
    for (wrong, why) in [
        (page(1, Some(4), 70), "it begins at another key"),
        (page(4, None, 70), "it ends where it must not"),
        (page(4, Some(4), 70), "it ends where it must not"),
        (page(4, Some(6), 69), "it is as of an earlier version than the page before"),
    ] {
        assert_eq!(first.with(&wrong), Err(PageFault::Other(why)));
    }
    for keys in [[5, 4], [4, 4], [3, 4], [5, 6]] {
        let rows = keys.map(|key| (vec![key].into(), "\0v".into())).to_vec();
        assert!(StoredPage::new(page(4, Some(6), 70).header, rows).is_err(), "{keys:?}");
    }
    let last = first.with(&page(4, Some(9), 90)).unwrap();
    assert_eq!(last.want(), None);
    // F is the first page's version, and the copy is whole at the last one's.
    assert_eq!(last.record().applied.version, Version(70));
    assert!(!last.is_whole_at(Version(89)) && last.is_whole_at(Version(90)));
    // A change at 80 is in the second page already, and one at 70 in both.
    assert_eq!(last.settled_from(Version(70)), Some(&Key::from(vec![1])));
    assert_eq!(last.settled_from(Version(80)), Some(&Key::from(vec![4])));
    assert_eq!(last.settled_from(Version(91)), None);
    assert!(last.with(&page(9, None, 90)).is_err());
}
