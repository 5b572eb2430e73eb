//! Whatever the journal is doing when power fails: what was synced is there, in order, and nothing else is.

use plinth_journal::{Journal, PagedFiles};
use proptest::prelude::*;

use super::{Entries, entry, open, open_sized};

#[derive(Clone, Debug)]
enum Step {
    Append(Vec<usize>),
    /// The disk has no space for a new segment, nor from this offset of the old one.
    AppendToFullDisk(Vec<usize>, usize),
    Sync,
    Confirm,
    Release,
    /// The process dies, the system's memory stays.
    Kill,
    /// The seed decides what is left.
    LosePower(u64),
}

/// Segments that hold several syncs which are too large for zeros.
const LARGE_SEGMENT: u32 = 256 << 10;

fn small_lengths() -> impl Strategy<Value = usize> + Clone {
    // Many that fill a page: what is left of them can stand just where a later one ends.
    prop_oneof![6 => 1..600_usize, 2 => 600..9_000_usize, 6 => Just(4096 - 32 - 8)]
}

fn large_lengths() -> impl Strategy<Value = usize> + Clone {
    prop_oneof![1 => 1..600_usize, 2 => 20_000..70_000_usize, 2 => Just(8 * 4096 - 32 - 8)]
}

fn steps(
    length: impl Strategy<Value = usize> + Clone + 'static,
    segment_size: u32,
) -> impl Strategy<Value = Vec<Step>> {
    let lengths = prop::collection::vec(length, 1..4);
    let step = prop_oneof![
        8 => lengths.clone().prop_map(Step::Append),
        1 => (lengths, 0..segment_size as usize)
            .prop_map(|(lengths, offset)| Step::AppendToFullDisk(lengths, offset)),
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
    /// The segment of each of these.
    segments: Vec<u32>,
    /// Of these all are synced.
    synced: usize,
    /// Those before may be gone, with their segments.
    released: usize,
    next: u64,
}

impl Model {
    /// Returns true if the journal took the entries.
    fn append(&mut self, journal: &mut Journal, lengths: &[usize]) -> bool {
        let entries: Entries =
            (self.next..).zip(lengths).map(|(number, length)| entry(number, *length)).collect();
        self.next += lengths.len() as u64;
        let given: Vec<&[u8]> = entries.iter().map(Vec::as_slice).collect();
        let Ok(positions) = journal.append(&given) else { return false };
        self.segments.extend(positions.iter().map(|position| position.segment));
        self.written.extend(entries);
        true
    }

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
        self.segments.truncate(self.written.len());
        self.synced = self.written.len();
        self.released = first.min(self.synced);
    }
}

fn run(steps: Vec<Step>, segment_size: u32) {
    let open = |files: &PagedFiles| open_sized(files, segment_size);
    let mut files = PagedFiles::default();
    let (mut journal, ..) = open(&files).unwrap();
    let mut model = Model::default();
    for step in steps {
        match step {
            Step::Append(lengths) => assert!(model.append(&mut journal, &lengths)),
            Step::AppendToFullDisk(lengths, offset) => {
                files.set_full(true);
                files.set_full_from(Some(offset));
                model.append(&mut journal, &lengths);
                files.set_full(false);
                files.set_full_from(None);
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
        if let Some(last) = model.segments.iter().rposition(|segment| *segment == oldest) {
            model.released = last + 1;
        }
        journal.release_oldest();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, ..ProptestConfig::default() })]

    #[test]
    fn what_was_synced_outlives_the_loss_of_power(steps in steps(small_lengths(), 16 << 10)) {
        run(steps, 16 << 10);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn large_syncs_outlive_the_loss_of_power(steps in steps(large_lengths(), LARGE_SEGMENT)) {
        // The first sync stops the zeros. They begin again after a restart.
        let first = [Step::Append(vec![400_000]), Step::Sync];
        run(first.into_iter().chain(steps).collect(), LARGE_SEGMENT);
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
