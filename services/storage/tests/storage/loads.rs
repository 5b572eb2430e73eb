//! Restored rows in the window, against a full copy of the data at every version.

use std::cell::Cell;

use plinth_storage::format::tables::Base;
use plinth_storage::shard::window::{Commit, Header, RowBudget, Window};
use plinth_store::{Direction, Scanned, StoreError};
use plinth_types::{Epoch, Key, KeyRange, Mutation, Row, Version};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::model::{check_pages, rows};
use crate::truth::Data;

const KEYS: u8 = 40;

#[derive(Default)]
struct Disk {
    data: Data,
    reads: Cell<usize>,
}

impl Base for Disk {
    fn get(&self, key: &[u8]) -> Result<Option<Row>, StoreError> {
        self.reads.update(|it| it + 1);
        Ok(self.data.get(key).cloned())
    }

    fn scan(
        &self,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Scanned<(Key, Row)>, StoreError> {
        self.reads.update(|it| it + 1);
        let mut rows: Vec<_> =
            rows(&self.data, range).into_iter().map(|it| (it.key, it.row)).collect();
        if direction == Direction::Reverse {
            rows.reverse();
        }
        rows.truncate(limit);
        Ok(Scanned { is_cut: rows.len() == limit, rows })
    }
}

#[derive(Clone, Debug)]
enum Op {
    /// A transaction, and whether its range clears hide the disk.
    Apply(Vec<Mutation>, bool),
    /// Makes up to so many versions durable.
    Flush(usize),
    /// Drops the newest version, unless it is durable.
    Recover,
    Evict,
}

fn key(number: u8) -> Key {
    Key::from(vec![number])
}

fn restore(number: u8, value: u8) -> Mutation {
    let row = Row::new(vec![value].into(), Some(Version(1)));
    Mutation::restore(key(number), Row { count: 1 + u64::from(value % 2), ..row })
}

fn op() -> impl Strategy<Value = Op> {
    let run = |(first, step, count, value): (u8, u8, u8, u8)| {
        (0..count).map(|it| restore(first + it * step, value)).collect()
    };
    let part = prop_oneof![
        4 => (0..KEYS, 0..6_u8, 1..6_u8, any::<u8>()).prop_map(run),
        1 => (0..KEYS).prop_map(|it| vec![Mutation::Set { key: key(it), value: "s".into() }]),
        1 => (0..KEYS, 1..20_u8).prop_map(|(from, length)| vec![Mutation::ClearRange(KeyRange::new(key(from), key(from + length)))]),
    ];
    prop_oneof![
        4 => (vec(part, 1..3), any::<bool>()).prop_map(|(parts, hides)| Op::Apply(parts.concat(), hides)),
        2 => (1..4_usize).prop_map(Op::Flush),
        1 => Just(Op::Recover),
        1 => Just(Op::Evict),
    ]
}

fn version(index: usize) -> Version {
    Version(index as u64)
}

fn apply(window: &mut Window, disk: &Disk, index: usize, mutations: &[Mutation], hides: bool) {
    let commit = Commit {
        epoch: Epoch(1),
        version: version(index),
        mutations,
        header: Header::Empty,
        lease_rows: None,
        records_system_keys: false,
        may_end_flush: true,
    };
    let cleared_bytes = if hides { 0 } else { usize::MAX };
    window
        .apply(disk, commit, &mut RowBudget { cleared_bytes, ..RowBudget::of(usize::MAX) })
        .unwrap();
}

fn changed(mut data: Data, mutation: Mutation) -> Data {
    match mutation {
        Mutation::Restore { key, value, changed } => {
            drop(data.insert(key, Row::new(value.unwrap(), changed)))
        }
        Mutation::RestoreRow { key, row } => drop(data.insert(key, *row)),
        Mutation::Set { key, value } => drop(data.insert(key, Row::new(value, None))),
        clear => data.retain(|key, _| !clear.range().contains(key.as_bytes())),
    }
    data
}

fn run(ops: Vec<Op>) {
    let (mut window, mut disk, mut states) =
        (Window::default(), Disk::default(), vec![Data::new()]);
    let (mut oldest, mut durable) = (0, 0);
    for op in ops.into_iter().chain([Op::Flush(100), Op::Evict]) {
        let newest = states.len() - 1;
        match op {
            Op::Apply(mutations, hides) => {
                apply(&mut window, &disk, newest + 1, &mutations, hides);
                states.push(mutations.into_iter().fold(states[newest].clone(), changed));
            }
            Op::Flush(count) => {
                let to = newest.min(durable + count);
                assert!(window.changed(version(durable), version(to)) || disk.data == states[to]);
                let changes = window.changes(version(durable), version(to), usize::MAX);
                assert!(changes.rows.is_sorted_by(|a, b| a.key < b.key));

                disk.data
                    .retain(|key, _| !changes.cleared.iter().any(|it| it.contains(key.as_bytes())));
                for change in changes.rows {
                    disk.data.remove(&change.key);
                    disk.data.extend(change.row.map(|row| (change.key, row)));
                }
                assert_eq!(disk.data, states[to]);
                oldest =
                    changes.floors.iter().map(|(_, it)| it.0 as usize).fold(oldest, usize::max);
                durable = to;
            }
            Op::Recover => {
                states.truncate(newest.max(durable + 1));
                window.drop_above(version(states.len() - 1));
            }
            Op::Evict => {
                oldest = durable;
                window.evict(version(oldest));
            }
        }

        for (index, data) in states.iter().enumerate().skip(oldest) {
            for key in (0..KEYS).map(key) {
                assert_eq!(
                    window.get(&disk, &key, version(index)).unwrap().as_ref(),
                    data.get(&key)
                );
            }
            check_pages(data, &KeyRange::new(key(3), key(KEYS)), |range, mut page| {
                window.range(&disk, range, version(index), version(durable), &mut page).unwrap();
                page.finish()
            });
        }
    }
    assert_eq!(window.bytes(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn restored_rows_are_read_and_flushed_like_any_others(ops in vec(op(), 1..14)) {
        run(ops);
    }
}

#[test]
fn a_restore_into_an_empty_range_reads_the_disk_once() {
    let (mut window, disk) = (Window::default(), Disk::default());
    for (index, numbers) in [(1, 0..100), (2, 100..200)] {
        let mutations: Vec<_> = numbers.map(|it| restore(it, it)).collect();
        apply(&mut window, &disk, index, &mutations, false);
        assert_eq!(disk.reads.get(), index);
    }
}
