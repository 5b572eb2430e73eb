//! The journal on a disk that loses power, flips bits and runs full, and on the real one.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "a failed expectation fails the test")]

mod damage;
mod power;

use std::sync::Arc;

use plinth_journal::{Files, Journal, JournalError, Opened, Options, PagedFiles, SystemFiles};

const OPTIONS: Options = Options { segment_size: 16 << 10, id: 7, drops_damage: false };

type Entries = Vec<Vec<u8>>;

fn open(
    files: &(impl Files + Clone + 'static),
) -> Result<(Journal, Opened, Entries), JournalError> {
    open_sized(files, OPTIONS.segment_size)
}

fn open_sized(
    files: &(impl Files + Clone + 'static),
    segment_size: u32,
) -> Result<(Journal, Opened, Entries), JournalError> {
    let (mut entries, options) = (Vec::new(), Options { segment_size, ..OPTIONS });
    let (journal, opened) = Journal::open(Arc::new(files.clone()), options, |entry| {
        if entry.is_damaged {
            return Err("an entry does not match its checksum".to_owned());
        }
        entries.push(entry.bytes.to_vec());
        Ok(())
    })?;
    Ok((journal, opened, entries))
}

/// An entry that is like no other.
fn entry(number: u64, length: usize) -> Vec<u8> {
    let mut bytes = number.to_le_bytes().to_vec();
    bytes.extend((0..length).map(|at| (number as usize * 31 + at) as u8 | 1));
    bytes
}

/// Syncs an entry so large that the next 25 syncs or more go without zeros, and returns it. It fills its segment, so
/// the next entry begins one that has no zeros at all.
fn stop_zeros(journal: &mut Journal) -> Vec<u8> {
    let large = vec![1; 2 << 20];
    journal.append(&[&large]).unwrap();
    journal.sync().unwrap();
    large
}

#[test]
fn zeros_are_written_only_while_syncs_are_small() {
    let files = PagedFiles::default();
    let (mut journal, ..) = open_sized(&files, 16 << 20).unwrap();
    // Returns the bytes that were written beside the records.
    let mut commit = |count: u64, length: u64| {
        let before = files.traffic().written;
        for _ in 0..count {
            journal.append(&[&vec![1; length as usize]]).unwrap();
            journal.sync().unwrap();
            journal.confirm().unwrap();
        }
        files.traffic().written - before - count * (length + 2 * 32)
    };
    assert_eq!(commit(100, 4_096), 1 << 20);
    assert_eq!(commit(200, 32_000), 0);
    assert_eq!(commit(30, 102_400), 0);
    assert_eq!(commit(50, 128), 1 << 20);
}

#[test]
fn an_append_that_fills_the_disk_leaves_none_of_its_entries() {
    for seed in 0..4 {
        let files = PagedFiles::default();
        let (mut journal, ..) = open_sized(&files, 256 << 10).unwrap();
        let mut kept = vec![stop_zeros(&mut journal), entry(1, 30_000)];
        journal.append(&[&kept[1]]).unwrap();
        journal.sync().unwrap();

        // The first entry fits, and the second does not.
        files.set_full_from(Some(80_000));
        journal.append(&[&entry(2, 30_000), &entry(3, 30_000)]).unwrap_err();
        if seed > 1 {
            files.set_full_from(None);
            kept.push(entry(4, 30_000));
            journal.append(&[&kept[2]]).unwrap();
            journal.sync().unwrap();
        }
        files.lose_power(&mut || seed);
        let (_, opened, found) = open(&files).unwrap();
        assert!(!opened.torn && found == kept, "{} entries, {opened:?}", found.len());
    }
}

#[test]
fn a_removed_file_loses_its_name_at_once_and_stays_readable() {
    let directory = tempfile::tempdir().unwrap();
    let files = SystemFiles::new(directory.path());
    let file = files.create("old", 4096).unwrap();
    file.write_at(0, b"row").unwrap();
    files.remove("old").unwrap();
    assert!(files.list().unwrap().is_empty() && files.remove("old").is_err());
    assert_eq!(file.read_at(0, 3).unwrap(), b"row");
}

#[test]
fn entries_are_there_again_in_their_order() {
    let directory = tempfile::tempdir().unwrap();
    let files = SystemFiles::new(directory.path());
    let (mut journal, _, entries) = open(&files).unwrap();
    assert!(entries.is_empty());
    let written: Entries = (0..100).map(|number| entry(number, 700)).collect();
    for group in written.chunks(3) {
        let group: Vec<&[u8]> = group.iter().map(Vec::as_slice).collect();
        let positions = journal.append(&group).unwrap();
        assert_eq!(journal.read(positions[0], 8).unwrap(), group[0][..8]);
    }
    journal.sync().unwrap();
    assert!(journal.segments().count() > 3);
    drop(journal);
    let (_, opened, entries) = open(&files).unwrap();
    assert_eq!((opened.torn, entries), (false, written));
}

#[test]
fn an_entry_that_is_larger_than_a_segment_gets_a_larger_one() {
    let files = PagedFiles::default();
    let (mut journal, ..) = open(&files).unwrap();
    let entries = [entry(1, 10), entry(2, 100_000), entry(3, 10)];
    for entry in &entries {
        journal.append(&[entry]).unwrap();
    }
    journal.sync().unwrap();
    assert_eq!(open(&files).unwrap().2, entries);
}

#[test]
fn a_full_disk_changes_nothing_and_passes() {
    let files = PagedFiles::default();
    let (mut journal, ..) = open(&files).unwrap();
    let mut kept = Entries::new();
    let full = loop {
        let next = entry(kept.len() as u64, 3_000);
        files.set_full(true);
        match journal.append(&[&next]) {
            Ok(_) => kept.push(next),
            Err(refused) => break refused,
        }
    };
    assert!(
        matches!(&full, JournalError::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull),
        "{full}"
    );
    assert_eq!(open(&files).unwrap().2, kept);
    files.set_full(false);
    kept.push(entry(99, 3_000));
    journal.append(&[kept.last().unwrap()]).unwrap();
    journal.sync().unwrap();
    assert_eq!(open(&files).unwrap().2, kept);
}

#[test]
fn a_released_segment_goes_once_a_later_record_is_synced() {
    let files = PagedFiles::default();
    let (mut journal, ..) = open(&files).unwrap();
    for number in 0..12 {
        journal.append(&[&entry(number, 5_000)]).unwrap();
    }
    journal.sync().unwrap();
    let count = || files.list().unwrap().len();
    let before = count();
    journal.release_oldest();
    journal.sync().unwrap();
    assert_eq!(count(), before, "no record says yet that the segment is not needed");
    assert_eq!(open(&files).unwrap().2.len(), 12);
    journal.append(&[b"later"]).unwrap();
    journal.sync().unwrap();
    assert_eq!(count(), before - 1);
    assert_eq!(open(&files).unwrap().2.len(), 13 - 2);
}

#[test]
fn the_last_segment_is_never_released() {
    let files = PagedFiles::default();
    let (mut journal, ..) = open(&files).unwrap();
    journal.append(&[b"x"]).unwrap();
    journal.release_oldest();
    journal.append(&[b"y"]).unwrap();
    journal.sync().unwrap();
    assert_eq!(open(&files).unwrap().2, [b"x", b"y"]);
}
