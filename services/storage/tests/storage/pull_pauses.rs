//! A storage pauses between pulls while nobody reads it or its memory is full, and for no longer than necessary.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use plinth_api::log::Generation;
use plinth_api::storage::{ASSIGN, READ};
use plinth_runtime::{Faults, Runtime};
use plinth_storage::Limits;
use plinth_system_config::keys;
use plinth_types::{Tag, Version};

use crate::fixture::{Log, Marks, generation};
use crate::service::{
    Running, USER, assignment, for_large_entries, new_disk, read, set, start_in, start_with, values,
};

#[tokio::test]
async fn a_read_ends_the_pause() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let limits = Limits { pull_pause: Duration::from_secs(3_600), ..Limits::default() };
    let storage = start_with(&new_disk(), limits).await;
    let system = log.push(Tag::SYSTEM, set(keys::CONFIG, "config 1"));
    log.commit();
    let one = log.push(USER, set("a", "1"));
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    storage.status_when(|status| status.tags.iter().all(|tag| tag.version == one)).await;

    let two = log.push(USER, set("a", "2"));
    // It takes the flush delay until this is durable, in which a pull would have brought the entry.
    let status =
        storage.status_when(|status| status.tags.iter().all(|tag| tag.durable == system)).await;
    assert!(status.tags.iter().any(|tag| tag.tag == USER && tag.version == one), "{status:?}");
    assert_eq!(values(&storage.ask(READ, &read(1, two, &["a"])).await.unwrap()), ["2"]);
}

/// The mark of a pause for memory.
const WAITS: &str = "storage.waits_for_memory";

/// Starts a storage with a window of 10 kB, and assigns it a log.
async fn start_with_small_window(log: &Log, first: Generation) -> (Running, Arc<Marks>) {
    let marks = Arc::new(Marks::default());
    let runtime = Runtime::real().with_faults(Arc::clone(&marks) as Arc<dyn Faults>);
    let limits = for_large_entries(Limits { window_bytes: 10_000, ..Limits::default() });
    let storage = start_in(runtime, "storage-1@node-1", &new_disk(), limits).await;
    storage.ask(ASSIGN, &assignment(first, &[log])).await.unwrap();
    (storage, marks)
}

/// After a flush, most of the window holds durable versions for readers. Evicting them needs no pause.
#[tokio::test]
async fn a_backlog_larger_than_the_window_is_applied_without_pauses() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let versions = [0; 100].map(|_| log.push(USER, set("key", &"x".repeat(500))));
    log.commit();

    let (storage, marks) = start_with_small_window(&log, first).await;
    storage.status_when(|status| status.tags[1].version >= versions[99]).await;
    assert_eq!(marks.of(WAITS), 0);
}

#[tokio::test]
async fn megabytes_that_cannot_be_flushed_yet_cause_a_pause() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let versions = [0; 25].map(|_| log.push(USER, set("key", &"x".repeat(100_000))));

    let (storage, marks) = start_with_small_window(&log, first).await;
    storage.status_when(|_| marks.of(WAITS) > 0).await;
    let status = storage.status_when(|_| true).await;
    assert!(status.tags[1].version < versions[24], "{status:?}");

    log.commit();
    storage.status_when(|status| status.tags[1].version >= versions[24]).await;
}

/// Makes the next request fetch its rows from the disk.
#[derive(Default)]
struct NextMiss(AtomicBool);

impl Faults for NextMiss {
    fn fires(&self, point: &'static str) -> bool {
        point == "storage.cache_miss" && self.0.swap(false, Ordering::Relaxed)
    }
}

/// A slow read pins the window, which stays full after its flush. A version without mutations then blocks the puller.
#[test]
fn a_blocked_puller_does_not_wait_for_the_flush_of_an_idle_shard() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().max_blocking_threads(1).build().unwrap().block_on(async {
        let first = generation(1, Version::ZERO);
        let log = Log::start("log-1@node-1", first).await;
        let miss = Arc::new(NextMiss::default());
        let runtime = Runtime::real().with_faults(Arc::clone(&miss) as Arc<dyn Faults>);
        let flush_delay = Duration::from_secs(3_600);
        let limits = Limits { window_bytes: 10_000, flush_delay, ..Limits::default() };
        let storage = start_in(runtime, "storage-1@node-1", &new_disk(), limits).await;

        // Only one of several shards can be idle.
        let mut partial = assignment(first, &[&log]);
        partial.tags[1].ranges.truncate(1);
        storage.ask(ASSIGN, &partial).await.unwrap();
        let small = log.push(USER, set("small", "value"));
        log.commit();
        storage.status_when(|status| status.tags[1].known_committed == small).await;

        // The read waits for the only blocking thread until `release` is dropped.
        let (release, released) = mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        miss.0.store(true, Ordering::Relaxed);
        let request = read(1, small, &["absent"]);
        let writes = async {
            storage.status_when(|_| !miss.0.load(Ordering::Relaxed)).await;
            let large = log.push(USER, set("large", &"x".repeat(20_000)));
            log.commit();
            storage.status_when(|status| status.tags[1].durable == large).await;

            for _ in 0..2 {
                let version = log.push(Tag::SYSTEM, set(keys::CONFIG, "config"));
                log.commit();
                storage.status_when(|status| status.tags[1].known_committed == version).await;
            }
            drop(release);
        };
        let (response, ()) = tokio::join!(storage.ask(READ, &request), writes);
        assert_eq!(response.map(|_| ()), Ok(()));
    });
}
