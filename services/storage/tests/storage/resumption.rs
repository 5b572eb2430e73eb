//! Watches that resume below the floor of the history.

use plinth_api::ErrorCode;
use plinth_api::storage::{
    Assignment, ChangeFilter, ChangesRequest, FILTERED_CHANGES, FilteredChangesRequest, ROW_CHANGES,
};
use plinth_runtime::Runtime;
use plinth_storage::Limits;
use plinth_storage::shard::stream::Stream;
use plinth_store::{Reader, SimulatedDisk};
use plinth_types::{Epoch, Key, KeyRange, Mutation, Version};

use crate::fixture::{Log, generation};
use crate::model::rows;
use crate::service::{Running, USER, assignment, new_disk, set, start_assigned};
use crate::truth::{Truth, keys};

const UNFILTERED: ChangeFilter = ChangeFilter { omits_writes: false, omits_deletions: false };
const NO_WRITES: ChangeFilter = ChangeFilter { omits_writes: true, ..UNFILTERED };
const NO_DELETIONS: ChangeFilter = ChangeFilter { omits_deletions: true, ..UNFILTERED };

/// Checks for `model.rs` that no resumption hides a change, and that a range which no mutation has named always resumes.
pub(crate) fn check(stream: &Stream, store: &dyn Reader, truth: &Truth) {
    let floor = stream.archive().floor();
    for after in truth.data.keys().copied().filter(|after| *after < floor) {
        for range in keys()
            .map(|key| KeyRange::single(&key))
            .chain([KeyRange::new(vec![2].into(), vec![5].into())])
        {
            check_filters(stream, store, truth, &range, after);

            let plan = stream.resumption(std::slice::from_ref(&range), after, None).unwrap();
            if let Some(response) = plan.changes(store).unwrap() {
                // Only changes at the watch's first version are rebuilt.
                let from = if response.changes.is_empty() { after } else { after.plus(1) };
                let seen = rows(truth.at(from), &range);
                assert!(
                    truth.data.range(from..=floor).all(|(_, data)| rows(data, &range) == seen),
                    "{range:?} after {after}"
                );
            } else if !stream.is_writing() {
                let later =
                    truth.log.iter().filter(|entry| entry.version > after && entry.prev < floor);
                let mut mutations = later.flat_map(|entry| &entry.messages[0].mutations);
                assert!(
                    mutations.any(|it| it.range().intersection(&range).is_some()),
                    "{range:?} after {after} is refused"
                );
            }
        }
    }
}

/// Checks that a resumption with a filter hides only changes that the filter omits, and invents none.
fn check_filters(
    stream: &Stream,
    store: &dyn Reader,
    truth: &Truth,
    range: &KeyRange,
    after: Version,
) {
    for filter in [UNFILTERED, NO_WRITES, NO_DELETIONS] {
        let plan = stream.resumption(std::slice::from_ref(range), after, Some(filter));
        let Some(response) = plan.unwrap().changes(store).unwrap() else { continue };

        let mut before = truth.at(after);
        for (version, data) in truth.data.range(after.plus(1)..=response.version) {
            for key in keys().filter(|key| range.contains(key.as_bytes())) {
                let single = KeyRange::single(&key);
                let (old, new) = (rows(before, &single), rows(data, &single));
                let is_omitted =
                    if new.is_empty() { filter.omits_deletions } else { filter.omits_writes };
                let is_reported =
                    response.changes.iter().any(|it| (it.version, &it.key) == (*version, &key));
                assert!(
                    if is_reported { old != new } else { old == new || is_omitted },
                    "{key} at {version}, {filter:?}"
                );
            }
            before = data;
        }
    }
}

/// Lets everything up to a version expire, and cuts the power, so that memory has no changes either.
async fn expire_and_restart(disk: &SimulatedDisk, log: &Log, through: Version) -> Running {
    let usual = assignment(log.held.borrow().generation, &[log]);
    let mut short: Assignment = usual.clone();
    short.history.ms = 1;
    let storage = start_assigned(disk, Limits::default(), &short).await;
    log.commit();
    storage.status_when(|status| status.tags[1].history >= through).await;
    let later = log.push(USER, Vec::new());
    log.commit();
    storage.status_when(|status| status.tags[1].durable == later).await;

    drop(storage);
    disk.power_loss(&*Runtime::real().random());
    start_assigned(disk, Limits::default(), &usual).await
}

async fn changed_keys(
    storage: &Running,
    range: KeyRange,
    after: Version,
) -> Result<Vec<Key>, ErrorCode> {
    let request = ChangesRequest {
        epoch: Epoch(1),
        ranges: vec![range],
        after,
        read_version: after,
        wait_ms: 0,
        is_prompt: false,
    };
    Ok(storage.ask(ROW_CHANGES, &request).await?.changes.into_iter().map(|it| it.key).collect())
}

#[tokio::test]
async fn quiet_keys_resume_among_thousands_of_expired_changes() {
    let (disk, log) = (new_disk(), Log::start("log-1@node-1", generation(1, Version::ZERO)).await);
    log.held.send_modify(|held| held.row_fields = true);
    let name = |prefix: &str, number: usize| Key::from(format!("{prefix}/{number:04}").as_str());
    let both =
        |number| [set(name("locks", number), "old"), set(name("nodes", number), "old")].concat();
    let watched = log.push(USER, (0..3_000).flat_map(both).collect());
    let churn = |number| {
        [vec![Mutation::Clear { key: name("locks", number) }], set(name("nodes", number), "new")]
            .concat()
    };
    log.push(USER, (0..3_000).filter(|number| *number != 1_234).flat_map(churn).collect());
    let registered = log.push(USER, set("services/a", "1"));
    let storage = expire_and_restart(&disk, &log, registered).await;

    // The lock is released while its waiter reconnects.
    let released = log.push(USER, vec![Mutation::Clear { key: name("locks", 1_234) }]);
    log.commit();
    storage.status_when(|status| status.tags[1].durable == released).await;
    let (single, prefix) = (|key| KeyRange::single(&key), |key| KeyRange::of_prefix(&key));
    for (range, after, expected) in [
        (single(name("locks", 1_234)), watched, Ok(vec![name("locks", 1_234)])),
        // This response has the key's creation, and ends at the floor.
        (single(name("locks", 1_234)), watched.minus(1), Ok(vec![name("locks", 1_234)])),
        (prefix(name("nodes", 1_234)), watched, Ok(vec![])),
        (prefix("members/".into()), Version::ZERO, Ok(vec![])),
        (prefix("services/".into()), registered.minus(1), Ok(vec!["services/a".into()])),
        (prefix("services/".into()), watched, Err(ErrorCode::HistoryGone)),
        (single(name("locks", 1_235)), watched, Err(ErrorCode::HistoryGone)),
        (single(name("nodes", 1_235)), watched, Err(ErrorCode::HistoryGone)),
    ] {
        assert_eq!(
            changed_keys(&storage, range.clone(), after).await,
            expected,
            "{range:?} after {after}"
        );
    }
}

#[tokio::test]
async fn a_filtered_watch_is_refused_only_for_changes_that_it_needs() {
    let (disk, log) = (new_disk(), Log::start("log-1@node-1", generation(1, Version::ZERO)).await);
    log.held.send_modify(|held| held.row_fields = true);
    let clear = |key: &str| vec![Mutation::Clear { key: key.into() }];
    let names = ["once/put", "once/removed", "put/a", "removed/a", "both/a", "both/b"];
    let created = log.push(USER, names.into_iter().flat_map(|key| set(key, "1")).collect());
    let first = log.push(
        USER,
        [set("once/put", "2"), clear("once/removed"), set("put/a", "2"), clear("both/a")].concat(),
    );
    let last = log.push(USER, [set("put/a", "3"), clear("removed/a"), set("both/b", "2")].concat());
    let storage = expire_and_restart(&disk, &log, last).await;

    let (before, gone) = (first.minus(1), Err(ErrorCode::HistoryGone));
    assert!(created < before);
    for (prefix, after, filter, expected) in [
        ("once/", before, UNFILTERED, Ok(vec![("once/put", true), ("once/removed", false)])),
        ("once/put", created, UNFILTERED, gone.clone()),
        ("once/removed", created, UNFILTERED, gone.clone()),
        ("put/", before, UNFILTERED, gone.clone()),
        ("put/", before, NO_WRITES, Ok(vec![])),
        ("put/", before, NO_DELETIONS, gone.clone()),
        ("removed/", before, NO_WRITES, gone.clone()),
        ("removed/", before, NO_DELETIONS, Ok(vec![])),
        ("both/", before, NO_WRITES, Ok(vec![("both/a", false)])),
        ("both/", created, NO_WRITES, gone.clone()),
        ("both/", before, NO_DELETIONS, gone.clone()),
    ] {
        let ranges = vec![KeyRange::of_prefix(&prefix.into())];
        let changes = ChangesRequest {
            epoch: Epoch(1),
            ranges,
            after,
            read_version: after,
            wait_ms: 0,
            is_prompt: false,
        };
        let response =
            storage.ask(FILTERED_CHANGES, &FilteredChangesRequest { changes, filter }).await;
        let seen = response.map(|it| {
            assert!(it.changes.iter().all(|it| it.version == first && it.is_previous_lost));
            Vec::from_iter(it.changes.into_iter().map(|it| (it.key, it.row.is_some())))
        });
        let expected = expected
            .map(|it| Vec::from_iter(it.into_iter().map(|(key, exists)| (Key::from(key), exists))));
        assert_eq!(seen, expected, "{prefix} after {after}, {filter:?}");
    }

    // Other watchers would take a change without its previous row for a creation.
    for key in ["once/put", "once/removed"] {
        assert_eq!(
            changed_keys(&storage, KeyRange::single(&key.into()), before).await,
            Err(ErrorCode::HistoryGone)
        );
    }
}

#[tokio::test]
async fn a_damaged_summary_hides_no_deletion() {
    let (disk, log) = (new_disk(), Log::start("log-1@node-1", generation(1, Version::ZERO)).await);
    log.held.send_modify(|held| held.row_fields = true);
    let watched = log.push(USER, [set("deleted", "1"), set("kept", "1")].concat());
    let last = log.push(USER, vec![Mutation::Clear { key: "deleted".into() }]);
    let storage = expire_and_restart(&disk, &log, last).await;

    assert!(disk.corrupt_row(
        "/data/storage-1/store".as_ref(),
        plinth_storage::format::records::META,
        b"summary/\0\0\0\x01"
    ));
    for (key, expected) in [("deleted", Err(ErrorCode::HistoryGone)), ("kept", Ok(vec![]))] {
        assert_eq!(changed_keys(&storage, KeyRange::single(&key.into()), watched).await, expected);
    }
}
