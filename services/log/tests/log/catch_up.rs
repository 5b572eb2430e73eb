//! A log that has fallen behind gets the missing entries from the other logs.

use plinth_api::log::{Assignment, CatchUpRequest, Entry};
use plinth_log::Refusal;
use plinth_log::machine::{PageSource, Pushed, entry_bytes};
use plinth_types::{Epoch, Mutation, Tag, Version};

use crate::fixture::{MEMBERS, USER, generation};
use crate::members::keep;
use crate::quorum::{BOTH, PAGE_ENTRIES, Quorum, pid};

/// A limit of memory under which nothing is spilled.
const AMPLE: u64 = u64::MAX;

/// Returns three logs, of which the last has only the first of 11 commits.
fn with_gap(memory_bytes: u64) -> (Quorum, Entry) {
    let mut quorum = Quorum::new(&[BOTH; 3], memory_bytes);
    quorum.commit(1, BOTH, &[0, 1, 2]);
    quorum.commit(2, &[], &[0, 1]);
    quorum.commit(4, &[USER], &[0, 1]);
    let last = quorum.commit(4, BOTH, &[0, 1]);
    (quorum, last)
}

fn first_request(quorum: &Quorum, log: usize) -> CatchUpRequest {
    quorum.logs[log].machine.page_requests().remove(0).1
}

#[test]
fn a_gap_is_filled_from_memory_or_from_spilled_entries() {
    for (memory_bytes, is_spilled) in [(AMPLE, false), (0, true)] {
        let (mut quorum, last) = with_gap(memory_bytes);
        assert!(!quorum.logs[2].machine.is_behind(), "nothing has revealed the gap");
        assert_eq!(quorum.push(2, &last), Ok(Pushed::Waiting));

        let source = quorum.logs[0].machine.page(&first_request(&quorum, 2)).unwrap();
        assert_eq!(matches!(source, PageSource::Disk { .. }), is_spilled);

        quorum.catch_up(2);
        quorum.logs[2].crash(0);
        assert_eq!(quorum.logs[2].machine.end(), last.version);
        quorum.assert_prefix(2);
    }
}

#[test]
fn waiting_entries_follow_a_page_and_late_pushes_are_duplicates() {
    let (mut quorum, last) = with_gap(AMPLE);
    let (overtaken, unsent) = (quorum.history[2].clone(), quorum.next_batch(BOTH));
    for batch in [&overtaken, &unsent] {
        assert_eq!(quorum.push(2, batch), Ok(Pushed::Waiting));
    }

    // No source has the last batch, so it can only have come from the waiting ones.
    quorum.catch_up(2);
    assert_eq!(quorum.logs[0].machine.end(), last.version);
    assert_eq!(quorum.logs[2].machine.durable(), unsent.version);

    // These include the empty batches, which no page has carried.
    for batch in quorum.history.clone() {
        assert_eq!(quorum.push(2, &batch), Ok(Pushed::Duplicate));
    }
    quorum.assert_prefix(2);
}

#[test]
fn pushes_may_overtake_a_page_in_flight() {
    let (mut quorum, last) = with_gap(AMPLE);
    quorum.push(2, &last).unwrap();
    assert!(quorum.round(2));
    let pages = quorum.fetch(2).unwrap();

    let next = quorum.history[1 + PAGE_ENTRIES].clone();
    assert_eq!(quorum.push(2, &next), Ok(Pushed::Appended));
    assert!(quorum.logs[2].machine.append_pages(quorum.generation, pages.clone()));
    assert!(!quorum.logs[2].machine.append_pages(quorum.generation, pages), "nothing is new");
    quorum.catch_up(2);
}

#[test]
fn each_tag_comes_from_a_source_that_has_it() {
    // The source of the system's tag is behind too, and the last log has no tags.
    let tags: [&[Tag]; 5] = [&[Tag::SYSTEM], &[USER], &[Tag::SYSTEM], BOTH, &[]];
    let mut quorum = Quorum::new(&tags, AMPLE);
    let shortest = quorum.commit(2, BOTH, &[0, 1, 2]);
    let last = quorum.commit(6, BOTH, &[1, 2]);
    let sources = |quorum: &Quorum| -> Vec<_> {
        let requests = quorum.logs[3].machine.page_requests();
        requests.into_iter().map(|(source, request)| (source, request.tags)).collect()
    };

    quorum.push(3, &last).unwrap();
    assert_eq!(sources(&quorum), [(pid(0), vec![Tag::SYSTEM]), (pid(1), vec![USER])]);
    assert!(quorum.round(3));
    assert_eq!(quorum.logs[3].machine.end(), shortest.version);

    assert!(!quorum.round(3));
    assert_eq!(sources(&quorum), [(pid(1), vec![USER]), (pid(2), vec![Tag::SYSTEM])]);

    quorum.push(4, &last).unwrap();
    for log in [3, 4] {
        quorum.catch_up(log);
        assert_eq!(quorum.logs[log].machine.durable(), last.version);
    }
}

#[test]
fn a_log_skips_what_its_source_has_dropped() {
    let (mut quorum, last) = with_gap(AMPLE);
    let popped = quorum.history[8].version;
    assert!(quorum.pop(0, USER, popped));

    quorum.push(2, &last).unwrap();
    quorum.catch_up(2);
    quorum.logs[2].crash(0);

    let lagging = &quorum.logs[2];
    assert_eq!(
        lagging.pull(USER, 1, Version::ZERO).unwrap_err(),
        Refusal::Dropped { tag: USER, popped }
    );
    assert_eq!(lagging.machine.popped(Tag::SYSTEM), Version::ZERO);
    quorum.assert_prefix(2);
}

#[test]
fn a_pop_beyond_the_end_reveals_a_gap() {
    let (mut quorum, last) = with_gap(AMPLE);
    assert!(quorum.pop(2, USER, last.version));
    assert!(quorum.logs[2].machine.lacks_commits());

    quorum.catch_up(2);
    assert_eq!(quorum.logs[2].machine.durable(), last.version);
}

#[test]
fn a_page_reports_the_pops_that_overtook_its_read_from_disk() {
    let (mut quorum, last) = with_gap(0);
    quorum.push(2, &last).unwrap();
    let request = first_request(&quorum, 2);
    let Ok(PageSource::Disk { through, .. }) = quorum.logs[0].machine.page(&request) else {
        panic!("the entries are spilled");
    };

    // The entries are deleted before the read finds them.
    let popped = quorum.history[8].version;
    assert!(BOTH.iter().all(|tag| quorum.pop(0, *tag, popped)));
    quorum.logs[0].sync();
    let source = &quorum.logs[0];
    assert!(source.disk.0.entries.iter().all(|entry| entry.version > popped));
    let page = source.machine.page_of(&request, &source.disk.0.entries, through).unwrap();

    assert!(quorum.logs[2].machine.append_pages(quorum.generation, vec![page]));
    assert_eq!(quorum.logs[2].machine.popped(USER), popped);
    quorum.assert_prefix(2);
}

#[test]
fn a_log_catches_up_across_the_recovery_version() {
    let (mut quorum, last) = with_gap(AMPLE);
    let void = quorum.next_batch(BOTH);
    quorum.push(0, &void).unwrap();
    assert_eq!(quorum.recover(&[1, 2]), last.version);

    // The new epoch begins a tag, which no survivor has.
    let child = Tag(2);
    quorum.tags.iter_mut().for_each(|tags| tags.push(child));
    for (log, keeps) in [(0, None), (1, None), (2, Some(BOTH))] {
        let assignment = Assignment { new_tags: vec![child], ..quorum.assignment(log, keeps) };
        quorum.logs[log].take_up_with(&assignment, Vec::new()).unwrap();
    }
    assert!(quorum.logs[2].machine.lacks_recovered());
    assert_eq!(first_request(&quorum, 2).tags, BOTH);

    // A member could supply more than the survivor, but its page does not cover the new tag.
    let newest = quorum.commit(4, &[USER, child], &[0, 1]);
    quorum.logs[2].machine.demote_source(&pid(1));
    while quorum.logs[2].machine.lacks_recovered() {
        assert!(quorum.round(2));
    }
    assert_eq!(quorum.logs[2].machine.durable(), last.version);

    quorum.push(2, &newest).unwrap();
    quorum.catch_up(2);
    assert_eq!(quorum.logs[2].machine.durable(), newest.version);
}

#[test]
fn a_tag_that_moves_away_is_fetched_only_until_the_layout_is_recorded() {
    let (mut quorum, last) = with_gap(AMPLE);
    quorum.recover(&[1, 2]);
    quorum.tags[2] = vec![USER];
    quorum.join(2, Some(BOTH));
    assert_eq!(first_request(&quorum, 2).tags, BOTH, "a repeated recovery may count on both");

    keep(&mut quorum.logs[2], 2, 1, &MEMBERS, &[]);
    assert_eq!(first_request(&quorum, 2).tags, [USER]);
    quorum.catch_up(2);
    assert_eq!(quorum.logs[2].machine.durable(), last.version);
}

#[test]
fn a_torn_end_is_reported_until_the_log_reaches_the_recovery_version() {
    let (mut quorum, _) = with_gap(AMPLE);
    quorum.logs[2].disk.0.torn_end = true;
    quorum.logs[2].crash(0);
    quorum.recover(&[1, 2]);

    quorum.join(2, Some(BOTH));
    assert!(quorum.round(2));
    assert!(quorum.logs[2].disk.0.torn_end);

    quorum.catch_up(2);
    assert!(!quorum.logs[2].disk.0.torn_end);
}

#[test]
fn only_a_member_of_the_generation_or_a_survivor_serves_pages() {
    let (mut quorum, last) = with_gap(AMPLE);
    let void = quorum.next_batch(BOTH);
    quorum.push(0, &void).unwrap();
    quorum.recover(&[1, 2]);
    let request = |is_survivor| CatchUpRequest {
        generation: generation(2, last.version),
        tags: BOTH.to_vec(),
        after: last.prev,
        is_survivor,
        limit_bytes: u64::MAX,
    };
    let end = |quorum: &Quorum, is_survivor| quorum.page(0, &request(is_survivor)).map(|it| it.end);
    let not_open = |locked| Err(Refusal::NotOpen { asked: Epoch(2), locked: Epoch(locked) });

    assert_eq!((end(&quorum, false), end(&quorum, true)), (not_open(1), not_open(1)));

    // A survivor withholds its void batch.
    quorum.logs[0].lock(2).unwrap();
    assert_eq!((end(&quorum, false), end(&quorum, true)), (not_open(2), Ok(last.version)));

    quorum.join(0, None);
    assert_eq!(end(&quorum, false), Ok(last.version));
    let unknown = CatchUpRequest { tags: vec![Tag(9)], ..request(false) };
    assert_eq!(quorum.page(0, &unknown).unwrap_err(), Refusal::UnknownTag(Tag(9)));
    let other = CatchUpRequest { generation: generation(2, void.version), ..request(false) };
    assert_eq!(quorum.page(0, &other).unwrap_err(), Refusal::OtherGeneration { epoch: Epoch(2) });

    quorum.logs[0].lock(3).unwrap();
    let stale = Err(Refusal::Stale { asked: Epoch(2), locked: Epoch(3) });
    assert_eq!((end(&quorum, false), end(&quorum, true)), (stale.clone(), stale));
}

/// Invariant 3.
#[test]
fn a_page_that_arrives_after_a_lock_is_ignored() {
    let (mut quorum, last) = with_gap(AMPLE);
    quorum.push(2, &last).unwrap();
    let (old, end) = (quorum.generation, quorum.logs[2].machine.end());
    let pages = quorum.fetch(2).unwrap();

    quorum.recover(&[1, 2]);
    assert!(!quorum.logs[2].machine.is_behind());
    assert!(!quorum.logs[2].machine.append_pages(old, pages.clone()));

    quorum.join(2, Some(BOTH));
    assert!(!quorum.logs[2].machine.append_pages(old, pages));
    assert_eq!(quorum.logs[2].machine.end(), end);
}

#[test]
fn a_log_outside_the_previous_layout_starts_empty() {
    // Log 2 misses epoch 2, and so keeps a void batch below the recovery version of epoch 3.
    let mut quorum = Quorum::new(&[BOTH; 3], AMPLE);
    quorum.commit(2, BOTH, &[0, 1, 2]);
    let void = quorum.next_batch(BOTH);
    quorum.push(2, &void).unwrap();
    quorum.logs[2].sync();
    quorum.recover(&[0, 1]);
    (0..2).for_each(|log| quorum.join(log, None));
    let last = quorum.commit(2, BOTH, &[0, 1]);

    quorum.recover(&[0, 1]);
    quorum.join(2, Some(&[]));
    let outsider = &quorum.logs[2];
    assert_eq!((outsider.machine.end(), outsider.disk.0.entries.len()), (Version::ZERO, 0));
    assert_eq!(outsider.machine.status().generations, [quorum.generation]);

    quorum.catch_up(2);
    assert_eq!(quorum.logs[2].machine.durable(), last.version);
}

#[test]
fn catching_up_holds_one_page_beyond_the_memory_limit() {
    let memory_bytes = 1_000;
    let mut quorum = Quorum::new(&[BOTH; 3], memory_bytes);
    let last = quorum.commit(200, BOTH, &[0, 1]);
    let bound = memory_bytes + (PAGE_ENTRIES as u64 + 1) * entry_bytes(&last);

    quorum.push(2, &last).unwrap();
    while quorum.logs[2].machine.is_behind() {
        let pages = quorum.fetch(2).unwrap();
        let log = &mut quorum.logs[2];
        assert!(log.machine.append_pages(quorum.generation, pages));
        assert!(log.machine.status().queue_bytes <= bound);
        log.sync();
    }
    assert_eq!(quorum.logs[2].disk.0.entries.len(), 200);
}

#[test]
fn the_entries_behind_a_gap_have_a_limit_in_bytes() {
    let (mut quorum, _) = with_gap(AMPLE);
    let large = Mutation::Set { key: "large".into(), value: vec![0_u8; 16 << 20].into() };
    let mut push_large = || {
        let mut batch = quorum.next_batch(&[USER]);
        batch.messages[0].mutations = vec![large.clone()];
        quorum.push(2, &batch)
    };

    for _ in 0..4 {
        assert_eq!(push_large(), Ok(Pushed::Waiting));
    }
    assert!(matches!(push_large(), Err(Refusal::Full { .. })));
}
