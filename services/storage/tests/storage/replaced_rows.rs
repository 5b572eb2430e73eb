//! Deletions keep the rows that they replace, however little memory is free.

use plinth_api::ErrorCode;
use plinth_api::log::EarlierCommit;
use plinth_api::storage::{ChangesRequest, READ_RANGE_ROWS, ROW_CHANGES, RangeRead, RowChange};
use plinth_storage::Limits;
use plinth_types::{Epoch, Key, KeyRange, Mutation, Version};

use crate::fixture::{Log, generation};
use crate::service::{
    Running, USER, assignment, for_large_entries, new_disk, past_read, set, start_assigned,
};

fn name(number: usize) -> Key {
    format!("key/{number:05}").as_str().into()
}

/// Returns limits with a small window, under which even long values stay in their rows and count towards the budget.
fn inline_values() -> Limits {
    Limits { window_bytes: 1 << 20, filed_bytes: usize::MAX, ..Limits::default() }
}

/// Returns a storage whose keys are only on disk, and their version.
async fn filled(keys: usize, value_bytes: usize, limits: Limits) -> (Log, Running, Version) {
    let limits = for_large_entries(limits);
    let (disk, first) = (new_disk(), generation(1, Version::ZERO));
    let log = Log::start("log-1@node-1", first).await;
    log.held.send_modify(|held| held.row_fields = true);
    let storage = start_assigned(&disk, limits, &assignment(first, &[&log])).await;
    let full = log.push(
        USER,
        (0..keys).flat_map(|number| set(name(number), &"x".repeat(value_bytes))).collect(),
    );
    log.commit();
    storage.status_when(|status| status.tags[1].durable == full).await;

    drop(storage);
    disk.process_crash();
    let storage = start_assigned(&disk, limits, &assignment(first, &[&log])).await;
    (log, storage, full)
}

/// Commits what the log has, and returns the changes after a version once they are on disk.
async fn commit(log: &Log, storage: &Running, after: Version) -> Vec<RowChange> {
    log.commit();
    let (last, mut changes) = (log.held.borrow().end, Vec::new());
    storage.status_when(|status| status.tags[1].durable == last).await;

    let ranges = vec![KeyRange::user_keys()];
    let mut request = ChangesRequest {
        epoch: Epoch(1),
        ranges,
        after,
        read_version: last,
        wait_ms: 0,
        is_prompt: false,
    };
    while request.after < last {
        let page = storage.ask(ROW_CHANGES, &request).await.unwrap();
        request.after = page.version;
        changes.extend(page.changes);
    }
    changes
}

async fn value_bytes(
    storage: &Running,
    number: usize,
    version: Version,
) -> Result<usize, ErrorCode> {
    let read = RangeRead { range: KeyRange::single(&name(number)), limit: 1, reverse: false };
    Ok(storage.ask(READ_RANGE_ROWS, &past_read(Epoch(1), version, read)).await?.rows[0]
        .row
        .value
        .0
        .len())
}

#[tokio::test]
async fn a_batch_that_replaces_more_than_the_window_waits_for_flushes() {
    let limits = Limits { replaced_bytes: 1 << 20, ..inline_values() };
    let (log, storage, full) = filled(10, 600_000, limits).await;
    let last =
        log.push(USER, (0..10).map(|number| Mutation::Clear { key: name(number) }).collect());
    let earlier =
        (1..10).map(|it| EarlierCommit { version: full.plus(it), mutations: 1 }).collect();
    log.held.send_modify(|held| held.entries.last_mut().unwrap().messages[0].earlier = earlier);

    // Nothing can be flushed before the batch is known to be committed, so the storage stops inside it.
    let pulls = log.held.borrow().pulls;
    log.wait_for(|held| held.pulls > pulls + 8).await;
    let status = storage.status_when(|status| status.tags[1].version > full).await;
    assert!(status.tags[1].version < last && status.queue_bytes < 3 << 20, "{status:?}");

    let changes = commit(&log, &storage, full).await;
    assert_eq!(changes.iter().filter(|it| it.previous.is_some()).count(), 10);
    for number in 0..10 {
        assert_eq!(value_bytes(&storage, number, full).await, Ok(600_000));
    }
}

#[tokio::test]
async fn a_range_deletion_loses_first_its_values_and_then_its_keys() {
    let usual = inline_values();
    for (limits, events, with_previous) in [
        (Limits { clear_keys: 2_000, replaced_bytes: 2_000 * 3_000, ..usual }, 2_000, 2_000),
        (Limits { replaced_bytes: 2_000 * 3_000 - 1, ..usual }, 2_000, 0),
        (Limits { clear_keys: 1_999, ..usual }, 1, 0),
    ] {
        let (log, storage, full) = filled(2_001, 3_000, limits).await;
        log.push(USER, vec![Mutation::ClearRange(KeyRange::new(name(0), name(2_000)))]);
        let changes = commit(&log, &storage, full).await;

        assert!(changes.iter().map(|it| it.key.clone()).eq((0..events).map(name)));
        assert_eq!(changes.iter().filter(|it| !it.is_previous_lost).count(), with_previous);
        assert_eq!(
            value_bytes(&storage, 1_999, full).await.ok(),
            (with_previous > 0).then_some(3_000)
        );
        assert_eq!(value_bytes(&storage, 2_000, full).await, Ok(3_000));
    }
}

#[tokio::test]
async fn large_values_need_no_budget() {
    let limits = Limits { replaced_bytes: 0, ..Limits::default() };
    let (log, storage, full) = filled(200, 3_000, limits).await;
    log.push(USER, vec![Mutation::ClearRange(KeyRange::new(name(0), name(100)))]);
    log.push(USER, (100..200).flat_map(|number| set(name(number), "small")).collect());

    let changes = commit(&log, &storage, full).await;
    let previous = changes.iter().map(|it| it.previous.as_ref().map(|row| row.value.0.len()));
    assert!(previous.eq([Some(3_000); 200]));
    for number in [0, 199] {
        assert_eq!(value_bytes(&storage, number, full).await, Ok(3_000));
    }
}

#[tokio::test]
async fn keys_between_thousands_of_lost_rows_keep_their_history() {
    let (log, storage, full) =
        filled(6_000, 10, Limits { replaced_bytes: 0, ..Limits::default() }).await;
    log.push(
        USER,
        (0..6_000).step_by(2).map(|number| Mutation::Clear { key: name(number) }).collect(),
    );
    assert_eq!(commit(&log, &storage, full).await.len(), 3_000);

    for number in (0..6_000).step_by(97) {
        assert_eq!(
            value_bytes(&storage, number, full).await.is_ok(),
            number % 2 == 1,
            "key {number}"
        );
    }
}
