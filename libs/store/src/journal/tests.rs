//! The cost and the safety of reclaiming a journal's space.

use plinth_journal::PagedFiles;

use super::*;

const TABLE: Table = "rows";
const SEGMENT: u32 = 64 << 10;

struct Fixture {
    files: PagedFiles,
    engine: JournalEngine,
}

impl Fixture {
    fn open(files: PagedFiles, segment_size: u32) -> Fixture {
        let options = Options { segment_size, id: 1, drops_damage: false };
        let (engine, _) =
            JournalEngine::open("", Arc::new(files.clone()), options, &[TABLE]).unwrap();
        Fixture { files, engine }
    }

    fn new(segment_size: u32) -> Fixture {
        Fixture::open(PagedFiles::default(), segment_size)
    }

    /// About ten segments of rows that stay, then so much garbage that the first segment is due to be copied.
    fn with_backlog() -> Fixture {
        let store = Fixture::new(SEGMENT);
        (1..=150).chain([0; 900]).for_each(|key| store.put(key, 4_000));
        store
    }

    fn put(&self, key: u32, length: usize) {
        let mut batch = Batch::new();
        batch.put(TABLE, key.to_be_bytes().to_vec(), vec![key as u8; length]);
        self.engine.write(&[&batch], true).unwrap();
    }

    /// Deletes a row without a sync, as a pop does.
    fn delete(&self, key: u32) {
        let mut batch = Batch::new();
        batch.delete(TABLE, key.to_be_bytes().to_vec());
        self.engine.write(&[&batch], false).unwrap();
    }

    fn get(&self, key: u32) -> Result<Option<Bytes>, StoreError> {
        self.engine.get(TABLE, &key.to_be_bytes())
    }

    fn segments(&self) -> Vec<u32> {
        self.engine.writer().journal.segments().map(|(number, _)| number).collect()
    }

    fn assert_backlog(&self) {
        for key in 1..=150 {
            assert_eq!(self.get(key).unwrap().unwrap(), vec![key as u8; 4_000], "row {key}");
        }
    }
}

#[test]
fn a_log_of_large_commits_writes_each_byte_about_once() {
    // The bytes of a commit, and how many commits the storages lag.
    for (length, lag) in [(100_000, 3), (100_000, 70), (24_000, 50)] {
        let store = Fixture::new(4 << 20);
        store.put(u32::MAX, 100);
        let commits = 30_000_000 / length;
        for key in 0..commits {
            store.put(key, length as usize);
            store.engine.tidy(true).unwrap();
            if let Some(popped) = key.checked_sub(lag) {
                store.delete(popped);
                store.engine.tidy(true).unwrap();
            }
        }

        // The first commit also writes 1 MiB of zeros.
        let (traffic, user) = (store.files.traffic(), u64::from(commits * length));
        assert!(traffic.written < user * 106 / 100, "{length}, {lag}: {traffic:?}");
        assert!(traffic.read < user / 50, "{length}, {lag}: {traffic:?}");
        assert!(store.segments().len() <= 3, "{:?}", store.segments());
        assert!(store.get(u32::MAX).unwrap().is_some());
    }
}

#[test]
fn backlog_in_front_of_garbage_is_copied_in_small_steps() {
    let store = Fixture::new(SEGMENT);
    for key in (1..=150).chain([0; 900]) {
        store.put(key, 4_000);
        let before = store.files.traffic().read;
        store.engine.tidy(false).unwrap();
        let read = store.files.traffic().read - before;
        assert!(read <= 3 * 4_000, "one step read {read} bytes");
    }
    assert!(store.segments().len() <= 48, "the garbage was not reclaimed: {:?}", store.segments());
    store.assert_backlog();
}

#[test]
fn rows_that_change_between_two_steps_are_not_brought_back() {
    let store = Fixture::with_backlog();
    store.engine.writer().written = 0;
    store.engine.tidy(false).unwrap();
    assert!(!store.engine.writer().to_copy.is_empty());

    store.delete(9);
    store.put(10, 1);
    (0..20).for_each(|_| store.engine.tidy(true).unwrap());
    assert!(store.segments()[0] > 1);
    let store = Fixture::open(store.files, SEGMENT);
    assert_eq!((store.get(9).unwrap(), store.get(10).unwrap().unwrap().len()), (None, 1));
}

#[test]
fn copying_survives_full_disks_and_power_cuts() {
    let mut store = Fixture::with_backlog();
    store.engine.writer().written = 0;
    let mut state = 1_u64;
    let mut random = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        state >> 33
    };
    for _ in 0..30 {
        store.files.set_full(true);
        store.files.set_full_from(Some((random() % u64::from(SEGMENT)) as usize));
        let result = store.engine.tidy(false);
        assert!(matches!(result, Ok(()) | Err(StoreError::Full { .. })), "{result:?}");
        store.files.set_full(false);
        store.files.set_full_from(None);

        (0..random() % 12).for_each(|_| store.engine.tidy(random() % 3 == 0).unwrap());
        store.files.lose_power(&mut random);
        store = Fixture::open(store.files, SEGMENT);
        store.assert_backlog();
    }
    assert!(store.segments()[0] > 1, "nothing was reclaimed");
}

#[test]
fn a_damaged_value_is_not_copied_and_keeps_its_segment() {
    let store = Fixture::with_backlog();
    let (file, offset) = store.engine.place(TABLE, &5_u32.to_be_bytes()).unwrap();
    assert!(store.files.flip(&file, offset as usize, 1));
    assert!((0..40).filter(|_| store.engine.tidy(true).is_err()).count() > 1);
    assert_eq!(store.segments()[0], 1);
    assert!(matches!(store.get(5), Err(StoreError::Corrupt { .. })));
}
