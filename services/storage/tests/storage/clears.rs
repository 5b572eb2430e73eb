//! Clears of ranges that hold more than memory should.

use std::cell::Cell;

use bytes::Bytes;
use plinth_api::ErrorCode;
use plinth_api::storage::{ASSIGN, READ, RowWatchRequest, WATCH_ROW};
use plinth_api::storage::{RangeContent, RangeRead};
use plinth_storage::Limits;
use plinth_storage::format::page::RangePage;
use plinth_storage::format::tables::Base;
use plinth_storage::shard::window::{Commit, Header, RowBudget, Window};
use plinth_store::{Direction, Scanned, StoreError};
use plinth_types::{AtomicOp, Epoch, Key, KeyRange, Mutation, Row, Value, Version};

use crate::fixture::{Log, generation};
use crate::service::{USER, assignment, new_disk, read, set, start_with, values};

/// A disk with every key of four bytes. Nobody may read more than a few of them.
#[derive(Default)]
struct Vast {
    rows: Cell<usize>,
    reads: Cell<usize>,
}

const MOST_ROWS: usize = 1_000;

impl Base for Vast {
    fn get(&self, key: &[u8]) -> Result<Option<Row>, StoreError> {
        self.reads.set(self.reads.get() + 1);
        Ok((key.len() == 4).then(|| Row::new(key.into(), None)))
    }

    fn scan(
        &self,
        range: &KeyRange,
        _: Direction,
        limit: usize,
    ) -> Result<Scanned<(Key, Row)>, StoreError> {
        self.rows.set(self.rows.get() + limit);
        assert!(self.rows.get() <= MOST_ROWS, "a clear reads all that it clears");
        let mut from = [0; 4];
        let given = range.from.as_bytes();
        let shared = given.len().min(4);
        from[..shared].copy_from_slice(&given[..shared]);
        let first = u32::from_be_bytes(from) + u32::from(given.len() > 4);
        let keys = (first..).map(|key| Bytes::from(key.to_be_bytes().to_vec()));
        let inside = keys.take_while(|key| range.contains(key)).take(limit);
        let rows: Vec<_> =
            inside.map(|key| (Key(key.clone()), Row::new(Value(key), None))).collect();
        Ok(Scanned { is_cut: rows.len() == limit, rows })
    }
}

fn key(number: u32) -> Key {
    Key::from(number.to_be_bytes().to_vec())
}

fn commit(version: Version, mutations: &[Mutation]) -> Commit<'_> {
    Commit {
        epoch: Epoch(1),
        version,
        mutations,
        header: Header::Empty,
        lease_rows: None,
        records_system_keys: false,
        may_end_flush: true,
    }
}

#[test]
fn a_clear_costs_no_more_than_its_limit_whatever_the_range_holds() {
    let (disk, mut window) = (Vast::default(), Window::default());
    let [before, cleared, after] = [Version(10), Version(20), Version(30)];
    let range = KeyRange { from: key(5), to: None };
    let mut apply = |version, mutation: Mutation| {
        let mut room = RowBudget { cleared_keys: 500, ..RowBudget::of(10_000) };
        window.apply(&disk, commit(version, &[mutation]), &mut room).unwrap();
    };
    apply(cleared, Mutation::ClearRange(range.clone()));
    apply(after, Mutation::Set { key: key(7), value: "new".into() });
    assert!(window.bytes() < 1_000, "{}", window.bytes());

    let get =
        |number, version| window.get(&disk, &key(number), version).unwrap().map(|row| row.value);
    for number in [5, 6, 7, 1_000_000] {
        assert_eq!(get(number, before), Some(Value::from(number.to_be_bytes().to_vec())));
        assert_eq!(get(number, cleared), None);
    }
    assert_eq!((get(6, after), get(7, after)), (None, Some("new".into())));
    let all = RangeRead { range: KeyRange::all(), limit: 100, reverse: false };
    let mut page = RangePage::new(&all, RangeContent::Rows { value_limit: 9 }, usize::MAX);
    window.range(&disk, &all.range, after, Version::ZERO, &mut page).unwrap();
    let found: Vec<Key> = page.finish().rows.into_iter().map(|it| it.key).collect();
    assert_eq!(found, [key(0), key(1), key(2), key(3), key(4), key(7)]);

    let changes = window.changes(Version::ZERO, after, usize::MAX);
    assert_eq!((changes.cleared, changes.floors), (vec![range.clone()], vec![(range, cleared)]));
}

#[test]
fn what_single_changes_replace_is_left_on_disk_where_there_is_no_room() {
    let (disk, mut window) = (Vast::default(), Window::default());
    let [before, version] = [Version(10), Version(20)];
    let sets = (0..500).map(|number| Mutation::Set { key: key(number), value: "new".into() });
    let clears = (500..1_000).map(|number| Mutation::Clear { key: key(number) });
    let mutations: Vec<Mutation> = sets.chain(clears).collect();
    let mut room = RowBudget::of(42);
    window.apply(&disk, commit(version, &mutations), &mut room).unwrap();
    // Each clear must look up whether its key exists.
    let kept = disk.reads.get() as u32 - 500 - 1;
    assert!(
        (5..15).contains(&kept),
        "{kept}: only the rows within the budget are read, and the next"
    );

    let unchanged = AtomicOp::CompareAndClear;
    let atomic =
        |number| Mutation::Atomic { key: key(number), op: unchanged, operand: "no".into() };
    let (mutations, bytes) = ((1_000..2_000).map(atomic).collect::<Vec<_>>(), window.bytes());
    window.apply(&disk, commit(Version(30), &mutations), &mut room).unwrap();
    assert_eq!(window.bytes(), bytes, "what changes nothing takes no room");

    let get =
        |number, version| window.get(&disk, &key(number), version).unwrap().map(|row| row.value);
    for number in [0, 499, 999] {
        assert_eq!(get(number, before), Some(Value::from(number.to_be_bytes().to_vec())));
        assert_eq!(get(number, version), (number < 500).then(|| "new".into()));
    }
    let unread: Vec<_> =
        (kept..1_000).map(|number| (KeyRange::single(&key(number)), version)).collect();
    assert_eq!(window.changes(Version::ZERO, version, usize::MAX).floors, unread);
}

#[test]
fn replaced_values_count_towards_the_size_of_a_flush() {
    let (disk, mut window) = (Vast::default(), Window::default());
    for number in 1..=10 {
        let mut room = RowBudget::of(42);
        let clear = [Mutation::Clear { key: key(number) }];
        window.apply(&disk, commit(Version(number.into()), &clear), &mut room).unwrap();
    }
    // Each version writes a key of four bytes, and archives a value of four.
    assert_eq!(window.changes(Version::ZERO, Version(10), 20).version, Version(3));
}

#[tokio::test]
async fn a_large_clear_wakes_watches_and_ends_older_reads_of_its_range_only() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let limits = Limits { clear_bytes: 0, ..Limits::default() };
    let storage = start_with(&disk, limits).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let full = log.push(USER, [set("a", "1"), set("z", "2")].concat());
    log.commit();
    storage.status_when(|status| status.tags[1].durable == full).await;

    let (epoch, key, seen) = (Epoch(1), "a".into(), Some(Row::new("1".into(), None)));
    let watch = RowWatchRequest { epoch, key, seen, from: full, wait_ms: 20_000, value_limit: 9 };
    let (woken, cleared) = tokio::join!(storage.ask(WATCH_ROW, &watch), async {
        let before = storage.ask(READ, &read(1, full, &["a"])).await.unwrap();
        assert_eq!(values(&before), ["1"]);
        let cleared = log.push(USER, vec![Mutation::ClearRange(KeyRange::of_prefix(&"a".into()))]);
        // Nothing of it is durable before it is known to be committed.
        for (version, value) in [(cleared, "-"), (full, "1")] {
            let answer = storage.ask(READ, &read(1, version, &["a"])).await.unwrap();
            assert_eq!(values(&answer), [value]);
        }
        log.commit();
        cleared
    });
    let woken = woken.unwrap();
    assert_eq!((woken.changed, woken.row), (true, None));

    storage.status_when(|status| status.tags[1].durable == cleared).await;
    let older = storage.ask(READ, &read(1, full, &["a"])).await;
    assert_eq!(older.unwrap_err(), ErrorCode::TransactionTooOld);
    assert_eq!(values(&storage.ask(READ, &read(1, full, &["z"])).await.unwrap()), ["2"]);
    let answer = storage.ask(READ, &read(1, cleared, &["a"])).await.unwrap();
    assert_eq!(values(&answer), ["-"]);
}
