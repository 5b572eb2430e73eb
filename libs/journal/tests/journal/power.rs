//! Whatever the journal is doing when power fails: what was synced is there, in order, and nothing else is.

use plinth_journal::{Journal, PagedFiles};
use proptest::prelude::*;

use super::{Entries, entry, open};

#[derive(Clone, Debug)]
enum Step {
    Append(Vec<usize>),
    Sync,
    Confirm,
    Release,
    /// The process dies, the system's memory stays.
    Kill,
    /// The seed decides what is left.
    LosePower(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    // Many that fill a page: what is left of them can stand just where a later one ends.
    let length = prop_oneof![6 => 1..600_usize, 2 => 600..9_000_usize, 6 => Just(4096 - 32 - 8)];
    let step = prop_oneof![
        8 => prop::collection::vec(length, 1..4).prop_map(Step::Append),
        5 => Just(Step::Sync),
        2 => Just(Step::Confirm),
        1 => Just(Step::Release),
        1 => Just(Step::Kill),
        2 => any::<u64>().prop_map(Step::LosePower),
    ];
    prop::collection::vec(step, 1..60)
}

/// What must be there, and what may be.
#[derive(Default)]
struct Model {
    written: Entries,
    /// Of these all are synced.
    synced: usize,
    /// Those before may be gone, with their segments.
    released: usize,
    next: u64,
}

impl Model {
    /// Nothing was lost at all: the last entry is there, unless all of them were released.
    fn check_whole(&mut self, found: Entries) {
        let is_released = found.is_empty() && self.written.len() <= self.released;
        assert!(is_released || found.last() == self.written.last(), "the last entry is gone");
        self.check(found);
    }

    fn check(&mut self, found: Entries) {
        let Some(first) = found.first() else {
            assert!(self.synced <= self.released, "{} are gone", self.synced);
            *self = Model { next: self.next, ..Model::default() };
            return;
        };
        let first = self.written.iter().position(|entry| entry == first).expect("it was written");
        assert!(first <= self.released, "{first} is the first");
        assert!(first + found.len() >= self.synced, "only {} of {}", found.len(), self.synced);
        assert_eq!(found, self.written[first..first + found.len()]);
        self.written.truncate(first + found.len());
        self.synced = self.written.len();
        self.released = first.min(self.synced);
    }
}

fn run(steps: Vec<Step>) {
    let mut files = PagedFiles::default();
    let (mut journal, ..) = open(&files).unwrap();
    let mut model = Model::default();
    for step in steps {
        match step {
            Step::Append(lengths) => {
                let entries: Entries = (model.next..)
                    .zip(&lengths)
                    .map(|(number, length)| entry(number, *length))
                    .collect();
                model.next += lengths.len() as u64;
                let entries_given: Vec<&[u8]> = entries.iter().map(Vec::as_slice).collect();
                journal.append(&entries_given).unwrap();
                model.written.extend(entries);
            }
            Step::Sync => {
                journal.sync().unwrap();
                model.synced = model.written.len();
            }
            Step::Confirm => journal.confirm().unwrap(),
            Step::Release => release(&mut journal, &mut model),
            Step::Kill => {
                let (again, _, found) = open(&files).unwrap();
                journal = again;
                model.check_whole(found);
            }
            Step::LosePower(seed) => {
                let mut state = seed | 1;
                files.lose_power(&mut || {
                    state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    state >> 33
                });
                // And once more while it opens.
                let saved = files.save();
                let (again, _, found) = open(&files).unwrap();
                let (_, _, same) = open(&PagedFiles::restore(&saved)).unwrap();
                assert_eq!(found, same);
                journal = again;
                model.check(found);
                if seed % 5 == 0 {
                    files = PagedFiles::restore(&files.save());
                    journal = open(&files).unwrap().0;
                }
            }
        }
    }
    let (_, _, found) = open(&files).unwrap();
    model.check_whole(found);
}

fn release(journal: &mut Journal, model: &mut Model) {
    let oldest = journal.segments().next().map(|(number, _)| number).unwrap();
    if journal.segments().count() > 1 {
        let gone = journal.entries(oldest).unwrap();
        if let Some((_, last)) = gone.last() {
            model.released = 1 + model.written.iter().position(|entry| entry == last).unwrap();
        }
        journal.release_oldest();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, ..ProptestConfig::default() })]

    #[test]
    fn what_was_synced_outlives_the_loss_of_power(steps in steps()) {
        run(steps);
    }
}

#[test]
fn entries_read_back_after_a_failed_sync_survive_a_power_cut() {
    let files = PagedFiles::default();
    let (mut journal, ..) = open(&files).unwrap();
    let entries = [entry(1, 100), entry(2, 9_000), entry(3, 100)];
    journal.append(&[&entries[0]]).unwrap();
    journal.sync().unwrap();
    journal.append(&[&entries[1]]).unwrap();
    files.fail_next_sync();
    journal.sync().unwrap_err();

    // The restarted process finds the entry in the page cache, and builds on it.
    let (mut journal, _, found) = open(&files).unwrap();
    assert_eq!(found, entries[..2]);
    journal.append(&[&entries[2]]).unwrap();
    journal.sync().unwrap();
    files.lose_power(&mut || 0);
    assert_eq!(open(&files).unwrap().2, entries);
}
