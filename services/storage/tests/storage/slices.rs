//! Large deletions, which are applied in slices.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use plinth_api::storage::{APPLIED_CHANGES, ChangesRequest, READ, ROW_CHANGES, RowChanges};
use plinth_storage::Limits;
use plinth_storage::format::records;
use plinth_store::{DiskDelays, SimulatedDisk};
use plinth_types::{Epoch, Key, KeyRange, Mutation, Version};
use tokio::time::Instant;

use crate::fixture::{Log, generation};
use crate::model::{FILE_LIMITS, Replica, Seeded};
use crate::service::{
    USER, assignment, for_large_entries, new_disk, read, set, start_assigned, values,
};
use crate::truth::{Truth, keys};

/// A pull of this many entries keeps all replaced rows.
const PULL: usize = 4;

fn key(number: u8) -> Key {
    Key::from(vec![number])
}

fn deletion() -> Vec<Mutation> {
    vec![Mutation::ClearRange(KeyRange::new(key(1), key(7)))]
}

async fn crash(replica: Replica, truth: &Truth) -> Replica {
    replica.lose_power(truth, &Seeded(AtomicU64::new(1))).await
}

async fn flush(replica: &mut Replica) {
    replica.flush(usize::MAX);
    replica.flushed().await;
}

fn commit(replica: &mut Replica, truth: &mut Truth, mutations: Vec<Mutation>) -> Version {
    truth.append(mutations);
    truth.known_committed = truth.end;
    replica.pull(truth, PULL);
    truth.end
}

fn feed(replica: &Replica, range: KeyRange, after: Version) -> RowChanges {
    replica.stream.changes(&[range], after).unwrap()
}

/// Returns a replica whose keys are only on disk.
async fn filled() -> (Replica, Truth) {
    let random = Arc::new(Seeded(AtomicU64::new(1)));
    let disk = SimulatedDisk::new("machine", random, DiskDelays::default(), None);
    let mut truth = Truth { row_fields_from: 0, ..Truth::new() };
    let mut replica = Replica::open_with(disk, FILE_LIMITS).await;
    replica.assign(truth.generation);

    commit(&mut replica, &mut truth, keys().flat_map(|key| set(key, "an old value")).collect());
    flush(&mut replica).await;
    let replica = crash(replica, &truth).await;
    (replica, truth)
}

#[tokio::test(start_paused = true)]
async fn slices_give_the_reads_and_changes_of_a_deletion_that_is_applied_at_once() {
    let (mut replica, mut truth) = filled().await;
    let full = truth.end;
    let before = commit(&mut replica, &mut truth, set(key(2), "in memory"));
    let deleted = commit(&mut replica, &mut truth, deletion());
    commit(&mut replica, &mut truth, set(key(5), "again"));
    let last = commit(&mut replica, &mut truth, set(key(7), "elsewhere"));
    let at_once = feed(&replica, KeyRange::user_keys(), full);
    assert_eq!(at_once.changes.len(), 9);

    let mut replica = crash(replica, &truth).await;
    replica.stream.slice_deletions(1);
    replica.pull(&truth, PULL);

    // One step reads the rows, and five keys are only on disk.
    for _ in 0..6 {
        flush(&mut replica).await;
        assert_eq!(replica.stream.durable().version, before);
        replica.check(&truth);

        let held = feed(&replica, KeyRange::user_keys(), full);
        assert_eq!((held.changes.len(), held.version, held.more), (1, deleted.minus(1), true));
        let other = feed(&replica, KeyRange::single(&key(7)), full);
        assert_eq!((other.changes.len(), other.version, other.more), (1, last, false));
        assert!(replica.slice());
    }
    assert!(!replica.slice());
    assert_eq!(feed(&replica, KeyRange::user_keys(), full), at_once);

    flush(&mut replica).await;
    assert_eq!(replica.stream.durable().version, last);
    replica.check(&truth);
    assert!(replica.stream.archived_range(&KeyRange::user_keys(), before).is_ok());
    let older = replica.stream.get(&key(3), before, &*replica.store).unwrap();
    assert_eq!(older.as_ref(), truth.at(before).get(&key(3)));
}

#[tokio::test(start_paused = true)]
async fn a_new_epoch_drops_a_deletion_that_is_not_committed() {
    let (mut replica, mut truth) = filled().await;
    let full = truth.end;
    replica.stream.slice_deletions(1);
    truth.append(deletion());
    replica.pull(&truth, PULL);
    replica.check(&truth);
    assert!(!replica.slice(), "slices begin before the commit is known");

    truth.recover(1);
    replica.assign(truth.generation);
    let last = commit(&mut replica, &mut truth, Vec::new());
    assert!(!replica.slice());
    replica.check(&truth);
    let nothing = RowChanges { version: last, ..RowChanges::default() };
    assert_eq!(feed(&replica, KeyRange::user_keys(), full), nothing);
}

#[tokio::test(start_paused = true)]
async fn slices_continue_in_a_new_epoch_and_begin_again_after_a_crash() {
    for is_crash in [false, true] {
        let (mut replica, mut truth) = filled().await;
        let full = truth.end;
        replica.stream.slice_deletions(1);
        commit(&mut replica, &mut truth, deletion());
        truth.append(set(key(6), "void"));
        replica.pull(&truth, PULL);
        for _ in 0..3 {
            assert!(replica.slice());
        }

        flush(&mut replica).await;
        truth.recover(1);
        if is_crash {
            replica = crash(replica, &truth).await;
            replica.stream.slice_deletions(1);
        } else {
            replica.assign(truth.generation);
        }
        let last = commit(&mut replica, &mut truth, Vec::new());
        while replica.slice() {
            replica.check(&truth);
        }

        let changes = feed(&replica, KeyRange::user_keys(), full).changes;
        assert!(changes.iter().map(|change| change.key.clone()).eq((1..7).map(key)));
        assert!(changes.iter().all(|change| change.previous.is_some()));
        flush(&mut replica).await;
        assert_eq!(replica.stream.durable().version, last);
        replica.check(&truth);
    }
}

#[tokio::test]
async fn a_damaged_row_stops_the_tag_and_sends_its_feeds_to_other_replicas() {
    let name = |number: usize| Key::from(format!("gone/{number:03}").as_str());
    let limits = Limits { slice_keys: 1, ..Limits::default() };
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start_assigned(&disk, limits, &assignment(first, &[&log])).await;
    let full = log.push(USER, (0..600).flat_map(|number| set(name(number), "old")).collect());
    log.commit();
    storage.status_when(|status| status.tags[1].durable == full).await;
    drop(storage);
    disk.process_crash();

    // The transaction itself scans only the first rows.
    let storage = start_assigned(&disk, limits, &assignment(first, &[&log])).await;
    assert!(disk.corrupt_row(Path::new("/data/storage-1/store"), records::USER, b"gone/599"));
    let gone = KeyRange::of_prefix(&"gone/".into());
    let deleted = log.push(USER, vec![Mutation::ClearRange(gone.clone())]);
    log.commit();
    let status = storage.status_when(|status| status.lacks.contains(&USER)).await;
    assert!(status.tags[1].durable < deleted && deleted <= status.tags[1].version);

    // A client asks another replica once a response is behind and reports nothing more.
    let request = ChangesRequest {
        epoch: Epoch(1),
        ranges: vec![gone],
        after: full,
        read_version: deleted,
        wait_ms: 1_000,
        is_prompt: false,
    };
    let behind = RowChanges { version: deleted.minus(1), ..RowChanges::default() };
    assert_eq!(storage.ask(ROW_CHANGES, &request).await, Ok(behind));
}

#[tokio::test]
async fn a_storage_serves_other_keys_between_slices() {
    const KEYS: usize = 5_000;
    let name = |number: usize| Key::from(format!("gone/{number:04}").as_str());
    let gone = KeyRange::of_prefix(&"gone/".into());
    let limits = for_large_entries(Limits::default());
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start_assigned(&disk, limits, &assignment(first, &[&log])).await;
    let full = log.push(USER, (0..KEYS).flat_map(|number| set(name(number), "old")).collect());
    log.commit();
    storage.status_when(|status| status.tags[1].durable == full).await;
    drop(storage);
    disk.process_crash();

    // With a pause after each key, the slices outlast the requests below.
    let slow = Limits { slice_keys: 1, slice_pause: Duration::from_millis(1), ..limits };
    let storage = start_assigned(&disk, slow, &assignment(first, &[&log])).await;
    let deleted = log.push(USER, vec![Mutation::ClearRange(gone.clone())]);
    let last = log.push(USER, set("other", "new"));
    log.commit();
    let request = |range: KeyRange| ChangesRequest {
        epoch: Epoch(1),
        ranges: vec![range],
        after: full,
        read_version: last,
        wait_ms: 30_000,
        is_prompt: false,
    };

    let other = request(KeyRange::single(&"other".into()));
    assert_eq!(storage.ask(ROW_CHANGES, &other).await.unwrap().changes.len(), 1);
    let rows = storage.ask(READ, &read(1, last, &["gone/4999", "other"])).await.unwrap();
    assert_eq!(values(&rows), ["-", "new"]);
    let held = RowChanges { changes: Vec::new(), version: deleted.minus(1), more: true };
    let covering = ChangesRequest { is_prompt: true, ..request(KeyRange::user_keys()) };
    assert_eq!(storage.ask(ROW_CHANGES, &covering).await.unwrap(), held);
    assert_eq!(storage.ask(APPLIED_CHANGES, &request(KeyRange::user_keys())).await.unwrap(), held);

    // A gateway that asks several shards does so without a wait, and with a cached read version. It must not spin.
    let cached =
        ChangesRequest { read_version: full, wait_ms: 0, is_prompt: true, ..request(gone.clone()) };
    let began = Instant::now();
    let held = storage.ask(ROW_CHANGES, &cached).await.unwrap();
    assert!(!held.more || began.elapsed() >= Duration::from_millis(5));
    drop(storage);
    disk.process_crash();

    let storage = start_assigned(&disk, limits, &assignment(first, &[&log])).await;
    let changes = storage.ask(ROW_CHANGES, &request(gone)).await.unwrap().changes;
    assert!(changes.iter().map(|change| change.key.clone()).eq((0..KEYS).map(name)));
    storage.status_when(|status| status.tags[1].durable == last).await;
}
