//! A disk that does not give back what it had synced: never silent.

use std::sync::Arc;

use plinth_journal::{Files as _, Journal, JournalError, Options, PagedFiles, Saved};

use super::{Entries, OPTIONS, entry, open, open_sized, stop_zeros};

/// A journal of several segments whose last entry is confirmed, as it is on an idle machine.
fn journal() -> (Saved, Entries) {
    let files = PagedFiles::default();
    let (mut journal, ..) = open(&files).unwrap();
    let entries: Entries = (0..9).map(|number| entry(number, 2_500)).collect();
    for entry in &entries {
        journal.append(&[entry]).unwrap();
        journal.sync().unwrap();
    }
    journal.confirm().unwrap();
    journal.sync().unwrap();
    (files.save(), entries)
}

/// What the journal says of a damage: it is found, or it changes nothing.
fn judge(files: &PagedFiles, entries: &Entries, what: &str) -> bool {
    match open(files) {
        Err(JournalError::Damaged { .. }) => true,
        Err(other) => panic!("{what}: {other}"),
        Ok((_, _, found)) => {
            assert_eq!(&found, entries, "{what} has changed the entries, and nothing says so");
            false
        }
    }
}

#[test]
fn a_flipped_byte_anywhere_is_reported_or_harmless() {
    let (saved, entries) = journal();
    let files = PagedFiles::restore(&saved);
    let (mut reported, mut all) = (0, 0);
    for name in files.list().unwrap() {
        let (_, size) = files.open(&name).unwrap();
        let size = usize::try_from(size).unwrap();
        for offset in 0..size {
            let files = PagedFiles::restore(&saved);
            assert!(files.flip(&name, offset, 1 << (offset % 8)));
            all += 1;
            reported += u32::from(judge(&files, &entries, &format!("{name} at {offset}")));
        }
    }
    assert!(reported > all / 4, "{reported} of {all}");
}

/// The control of the test above: without the confirmations of later records entries go in silence.
#[test]
fn a_journal_that_takes_damage_for_a_torn_end_loses_entries() {
    let (saved, entries) = journal();
    let files = PagedFiles::restore(&saved);
    let newest = files.list().unwrap().pop().unwrap();
    assert!(files.flip(&newest, 4096 + 40, 1));
    let options = Options { drops_damage: true, ..OPTIONS };
    let mut found = 0;
    let count = |_: plinth_journal::Entry<'_>| {
        found += 1;
        Ok(())
    };
    let (_, opened) = Journal::open(Arc::new(files), options, count).unwrap();
    assert!(opened.torn && found < entries.len(), "{found}");
}

#[test]
fn a_page_of_zeros_is_reported_or_harmless() {
    let (saved, entries) = journal();
    let files = PagedFiles::restore(&saved);
    let names = files.list().unwrap();
    let mut reported = 0;
    for name in &names {
        let (_, size) = files.open(name).unwrap();
        for page in (0..u32::try_from(size).unwrap()).step_by(4096) {
            let files = PagedFiles::restore(&saved);
            let (file, _) = files.open(name).unwrap();
            file.write_at(page, &[0; 4096]).unwrap();
            // The page of the last record also holds what confirms it. That both are gone, nothing shows.
            let is_last = name == names.last().unwrap() && file.read_at(page, 4096).is_ok() && {
                let rest = u32::try_from(size).unwrap() - page;
                file.read_at(page, rest).unwrap().iter().all(|byte| *byte == 0)
            };
            if !is_last {
                reported += u32::from(judge(&files, &entries, &format!("page {page} of {name}")));
            }
        }
    }
    assert!(reported > 5, "{reported}");
}

#[test]
fn a_lost_page_of_a_large_entry_is_damage_once_confirmed_and_a_torn_end_before() {
    let files = PagedFiles::default();
    let (mut journal, ..) = open_sized(&files, 64 << 10).unwrap();
    let first = stop_zeros(&mut journal);
    journal.append(&[&entry(1, 20_000)]).unwrap();
    journal.sync().unwrap();
    let unconfirmed = files.save();
    journal.confirm().unwrap();
    journal.sync().unwrap();

    let open_without = |saved: &Saved, page: u32| {
        let files = PagedFiles::restore(saved);
        let (file, _) = files.open(&files.list().unwrap().pop().unwrap()).unwrap();
        file.write_at(page * 4096, &[0; 4096]).unwrap();
        open(&files)
    };
    // The first page has the record's header. The fifth has the confirmation.
    for page in 1..5 {
        let (_, opened, found) = open_without(&unconfirmed, page).unwrap();
        assert!(opened.torn && found.len() == 1 && found[0] == first, "page {page}");
        let confirmed = open_without(&files.save(), page);
        assert!(matches!(confirmed, Err(JournalError::Damaged { .. })), "page {page}");
    }
}

#[test]
fn a_missing_segment_is_reported() {
    let (saved, _) = journal();
    let names = PagedFiles::restore(&saved).list().unwrap();
    assert!(names.len() > 2);
    // That the newest is missing, nothing shows: a disk that loses a whole synced file and its name.
    for name in &names[..names.len() - 1] {
        let files = PagedFiles::restore(&saved);
        files.remove(name).unwrap();
        assert!(matches!(open(&files), Err(JournalError::Damaged { .. })), "{name}");
    }
}

#[test]
fn a_segment_of_another_journal_is_reported() {
    let (saved, _) = journal();
    let files = PagedFiles::restore(&saved);
    let names = files.list().unwrap();
    files.rename(&names[0], &names[1]).unwrap();
    assert!(matches!(open(&files), Err(JournalError::Damaged { .. })));
}

#[test]
fn the_last_entry_is_torn_where_nothing_confirms_it() {
    let files = PagedFiles::default();
    let (mut journal, ..) = open(&files).unwrap();
    let positions = journal.append(&[b"first", b"second"]).unwrap();
    journal.sync().unwrap();
    assert!(files.flip("00000001.segment", positions[1].offset as usize, 1));
    let (_, opened, entries) = open(&files).unwrap();
    assert_eq!((opened.torn, entries), (true, vec![b"first".to_vec()]));
    // It was dropped for good, which is said until something is written.
    let (mut journal, opened, entries) = open(&files).unwrap();
    assert_eq!((opened.torn, entries), (true, vec![b"first".to_vec()]));
    journal.confirm().unwrap();
    files.lose_power(&mut || 0);
    let (mut journal, opened, _) = open(&files).unwrap();
    assert!(opened.torn);
    journal.append(&[b"third"]).unwrap();
    journal.sync().unwrap();
    let (_, opened, entries) = open(&files).unwrap();
    assert_eq!((opened.torn, entries), (false, vec![b"first".to_vec(), b"third".to_vec()]));
}
