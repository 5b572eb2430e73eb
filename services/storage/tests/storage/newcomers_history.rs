//! Newcomers that take their shard's history along, over HTTP.

use plinth_api::log::{Generation, KEEP, KeepRequest};
use plinth_api::storage::{
    ASSIGN, Assignment, ChangesRequest, CopySource, Joining, READ_RANGE_ROWS, ROW_CHANGES,
    RangeRead, RowChange, TagAssignment, TagStatus,
};
use plinth_runtime::Runtime;
use plinth_storage::Limits;
use plinth_storage::format::records::{META, TABLES};
use plinth_store::{Batch, Direction, Disk as _, Durability, SimulatedDisk};
use plinth_system_config::{FORMAT_LEVEL, TagOrigin, keys};
use plinth_types::{Key, KeyRange, KeyRow, Mutation, Tag, Version};

use crate::fixture::{Log, generation};
use crate::service::{
    Running, USER, assignment, new_disk, past_read, recorded, set, start_assigned,
};

/// Transactions take many pages.
fn limits() -> Limits {
    Limits { page_bytes: 2_000, ..Limits::default() }
}

async fn start_log(first: Generation) -> Log {
    let log = Log::start("log-1@node-1", first).await;
    log.held.send_modify(|held| held.row_fields = true);
    log.push(Tag::SYSTEM, set(keys::CONFIG, "config 1"));
    log
}

/// Commits the log, and waits until a storage with these tags has it on disk.
async fn settle(log: &Log, storage: &Running, tags: &[u32]) -> Version {
    let last = log.push(Tag::SYSTEM, set(keys::CONFIG, "config 2"));
    log.commit();
    let has_all = |all: &[TagStatus]| {
        all.iter().map(|it| it.tag.0).eq(tags.iter().copied())
            && all.iter().all(|it| it.is_idle || it.flushed >= last)
    };
    storage.status_when(|status| has_all(&status.tags)).await;
    last
}

/// Makes a new member on a disk, and cuts its power once it has copied what it can.
async fn replacement(
    disk: &SimulatedDisk,
    member: &Assignment,
    sources: Vec<CopySource>,
) -> Running {
    let mut joining = member.clone();
    joining.tags.retain(|it| !it.is_retired);
    let mut member = joining.clone();
    member.tags.iter_mut().for_each(|it| it.origin = None);
    for tag in &mut joining.tags {
        tag.joining =
            Some(Joining { sources: sources.clone(), bytes_per_second: None, timeout_ms: None });
    }

    let newcomer = start_assigned(disk, limits(), &joining).await;
    newcomer.whole_when().await;
    // A repair does not wait for the history.
    newcomer.ask(ASSIGN, &member).await.unwrap();
    newcomer.status_when(|status| !status.tags[1].is_copying_history).await;

    disk.power_loss(&*Runtime::real().random());
    drop(newcomer);
    start_assigned(disk, limits(), &member).await
}

/// Returns all changes, and the keys at some versions.
async fn history(storage: &Running, versions: &[Version]) -> (Vec<RowChange>, Vec<Vec<KeyRow>>) {
    let epoch = storage.status_when(|_| true).await.epoch;
    let (mut changes, mut after, last) = (Vec::new(), Version::ZERO, versions[versions.len() - 1]);
    while after < last {
        let ranges = vec![KeyRange::user_keys()];
        let request = ChangesRequest {
            epoch,
            ranges,
            after,
            read_version: last,
            wait_ms: 0,
            is_prompt: false,
        };
        let page = storage.ask(ROW_CHANGES, &request).await.unwrap();
        changes.extend(page.changes);
        after = page.version;
    }

    let mut listings = Vec::new();
    for &version in versions {
        let (mut rows, mut rest) = (Vec::new(), Some(KeyRange::user_keys()));
        while let Some(range) = rest {
            let read = RangeRead { range, limit: 1_000, reverse: false };
            let page =
                storage.ask(READ_RANGE_ROWS, &past_read(epoch, version, read)).await.unwrap();
            rows.extend(page.rows);
            rest = page.rest;
        }
        listings.push(rows);
    }
    (changes, listings)
}

fn set_all(prefix: &str, value: &str) -> Vec<Mutation> {
    (0..40).flat_map(|number| set(format!("{prefix}{number:02}").as_str(), value)).collect()
}

#[tokio::test]
async fn history_survives_the_replacement_of_its_only_replica_twice() {
    let first = generation(1, Version::ZERO);
    let log = start_log(first).await;
    let member = assignment(first, &[&log]);
    let mut storage = start_assigned(&new_disk(), limits(), &member).await;

    let mut versions = Vec::new();
    for round in ["1", "2"] {
        versions.push(log.push(
            USER,
            [set_all("large ", &round.repeat(3_000)), set_all("small ", round)].concat(),
        ));
        settle(&log, &storage, &[0, 1]).await;
        versions.push(log.push(USER, [set_all("small ", "a"), set_all("small ", "b")].concat()));
        versions.push(log.push(
            USER,
            vec![Mutation::ClearRange(KeyRange::new("large 10".into(), "small 10".into()))],
        ));
        settle(&log, &storage, &[0, 1]).await;
        log.drop_all();

        let expected = history(&storage, &versions).await;
        assert!(expected.0.len() > 150 && expected.1[0].len() == 80);
        storage = replacement(&new_disk(), &member, vec![storage.source().await]).await;
        assert!(history(&storage, &versions).await == expected, "round {round}");
    }
}

#[tokio::test]
async fn damaged_history_comes_from_another_member_or_is_left_out() {
    let (first, disk) = (generation(1, Version::ZERO), new_disk());
    let log = start_log(first).await;
    let member = assignment(first, &[&log]);
    // With the values in the chunks, there are enough chunks to damage one in the middle.
    let inline = Limits { filed_bytes: usize::MAX, ..limits() };
    let damaged = start_assigned(&disk, inline, &member).await;
    let intact = start_assigned(&new_disk(), limits(), &member).await;
    let versions = ["1", "2"].map(|value| log.push(USER, set_all("key ", &value.repeat(500))));
    settle(&log, &damaged, &[0, 1]).await;
    settle(&log, &intact, &[0, 1]).await;

    drop(damaged);
    disk.process_crash();
    let store = disk.open("/data/storage-1/store".as_ref(), &TABLES).await.unwrap();
    let chunks = store.scan(META, b"history/", Some(b"history0"), Direction::Forward, 3).unwrap();
    let mut batch = Batch::new();
    batch.put(META, chunks[2].0.clone(), "damage");
    store.write(batch, Durability::Synced).await.unwrap();
    drop(store);
    disk.process_crash();
    let damaged = start_assigned(&disk, limits(), &member).await;

    let sources = vec![damaged.source().await, intact.source().await];
    let repaired = replacement(&new_disk(), &member, sources.clone()).await;
    assert!(history(&repaired, &versions).await == history(&intact, &versions).await);
    let without = replacement(&new_disk(), &member, sources[..1].to_vec()).await;
    assert_eq!(without.status_when(|_| true).await.tags[1].history, versions[1]);
}

/// Begins an epoch in which some tags take over from all others, and returns its assignment.
async fn succeed(
    log: &Log,
    storage: &Running,
    before: &Assignment,
    children: Vec<TagAssignment>,
) -> Assignment {
    let next = generation(before.epoch.0 + 1, log.held.borrow().end);
    log.begin(next);
    let mut told = assignment(next, &[log]);
    let parents = before.tags[1..].iter().filter(|it| !it.is_retired);
    told.tags
        .splice(1.., parents.clone().map(|it| TagAssignment { is_retired: true, ..it.clone() }));
    told.logs[0].tags = (0..5).map(Tag).collect();
    let tags: Vec<u32> = [0].into_iter().chain(children.iter().map(|it| it.tag.0)).collect();
    for child in children {
        let Generation { epoch, recovery_version, first_version } = next;
        let parents = parents.clone().map(|it| it.tag).collect();
        let origin = TagOrigin { tag: child.tag, parents, epoch, recovery_version, first_version };
        told.tags.push(TagAssignment { origin: Some(origin), ..child });
    }

    let mut recorded = recorded(next.epoch.0, 1);
    recorded.config.format_level = FORMAT_LEVEL;
    storage
        .ask(KEEP, &KeepRequest { epoch: next.epoch, director: told.director, recorded })
        .await
        .unwrap();
    storage.ask(ASSIGN, &told).await.unwrap();
    settle(log, storage, &tags).await;
    told
}

#[tokio::test]
async fn a_copy_of_a_merged_shard_has_the_history_of_all_ancestors() {
    let first = generation(1, Version::ZERO);
    let log = start_log(first).await;
    let whole = assignment(first, &[&log]);
    let storage = start_assigned(&new_disk(), limits(), &whole).await;
    let mut versions = vec![log.push(USER, [set_all("a", "0"), set_all("z", "0")].concat())];
    settle(&log, &storage, &[0, 1]).await;

    let mut upper = whole.tags[1].ranges.clone();
    upper[0].from = "m".into();
    let lower = TagAssignment::new(Tag(2), vec![KeyRange::new(Key::default(), "m".into())]);
    let split =
        succeed(&log, &storage, &whole, vec![lower, TagAssignment::new(Tag(3), upper)]).await;
    for value in ["1", "2", "3"] {
        versions.extend(
            [(2, "a"), (3, "z")].map(|(tag, prefix)| log.push(Tag(tag), set_all(prefix, value))),
        );
    }
    log.commit();

    let child = TagAssignment::new(Tag(4), whole.tags[1].ranges.clone());
    let merged = succeed(&log, &storage, &split, vec![child]).await;
    versions.push(log.push(Tag(4), set_all("a", "4")));
    settle(&log, &storage, &[0, 4]).await;

    let expected = history(&storage, &versions).await;
    assert_eq!(expected.0.len(), 9 * 40);
    let newcomer = replacement(&new_disk(), &merged, vec![storage.source().await]).await;
    assert!(history(&newcomer, &versions).await == expected);
}
