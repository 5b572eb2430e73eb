//! Stores with rows of the format levels below 9.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use plinth_api::storage::{ASSIGN, READ};
use plinth_runtime::{Faults, Runtime};
use plinth_storage::format::old_data::{CURSOR, convert_rows, first_old_key};
use plinth_storage::format::records::{self, CopyRecord, META, Position, TABLES, USER};
use plinth_storage::format::row;
use plinth_storage::shard::copy::Copying;
use plinth_store::{
    Batch, Direction, Disk as _, Durability, Rows, SimulatedDisk, Store, StoreError, record,
};
use plinth_types::{Epoch, Key, KeyRange, LeaseId, Row, Tag, Value, Version};

use crate::fixture::{Log, generation};
use crate::service::{self, assignment, new_disk, read, set, start, values};

const STORE: &str = "/data/storage-1/store";

/// Makes the pages small, and counts those that were begun.
#[derive(Default)]
struct SmallPages(AtomicUsize);

impl Faults for SmallPages {
    fn fires(&self, point: &'static str) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed);
        point == "storage.small_pages"
    }
}

async fn open(disk: &SimulatedDisk) -> Arc<dyn Store> {
    disk.open(Path::new(STORE), &TABLES).await.unwrap()
}

async fn convert(store: &Arc<dyn Store>) -> Result<(), StoreError> {
    convert_rows(&Runtime::real().with_faults(Arc::new(SmallPages::default())), store).await
}

/// Returns rows without a version, with one, and with a whole header. The system's keys lie on both
/// sides of the version rows.
fn sample() -> Vec<(Key, Row)> {
    let user = |number: u8| {
        let plain = Row::new(vec![number; 3].into(), Some(Version(number.into())));
        let row = match number % 3 {
            0 => Row::new(plain.value, None),
            1 => plain,
            _ => Row { created: Some(Version(1)), count: 2, lease: Some(LeaseId(9)), ..plain },
        };
        (Key::from(vec![number]), row)
    };
    let system = [Key::from_static(b"\xff/leases/a"), Key::from_static(b"\xff/versions/since")];
    (0..100).map(user).chain(system.map(|key| (key, Row::new("v".into(), None)))).collect()
}

/// Writes the sample as release 0.5.0 left it after converting the first rows.
async fn write_sample(store: &dyn Store, converted: usize) {
    let mut batch = Batch::new();
    for (index, (key, row)) in sample().into_iter().enumerate() {
        if !row.has_default_fields() {
            let header = Row { value: Value::default(), ..row.clone() };
            batch.put(USER, key.version_row().0, row::encode(&header));
        } else if let Some(changed) = row.changed {
            batch.put(USER, key.version_row().0, changed.to_value().0);
        }
        if index == converted && index > 0 {
            batch.put(META, CURSOR, record::seal(1, &Some(&key)).unwrap());
        }
        batch.put(USER, key.0, if index < converted { row::encode(&row) } else { row.value.0 });
    }
    store.write(batch, Durability::Synced).await.unwrap();
}

fn assert_converted(store: &dyn Store) {
    let expected: Rows =
        sample().into_iter().map(|(key, row)| (key.0, row::encode(&row))).collect();
    assert_eq!(store.scan(USER, b"", None, Direction::Forward, usize::MAX), Ok(expected));
    assert_eq!(first_old_key(store), Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_conversion_continues_where_an_earlier_release_has_stopped() {
    for converted in [0, 1, 50, 100, 101] {
        let store = open(&new_disk()).await;
        write_sample(&*store, converted).await;
        for _ in 0..2 {
            convert(&store).await.unwrap();
            assert_converted(&*store);
        }
    }
}

#[tokio::test]
async fn a_conversion_survives_power_cuts() {
    let disk = new_disk();
    write_sample(&*open(&disk).await, 0).await;

    let mut cursors = BTreeSet::new();
    loop {
        let store = open(&disk).await;
        let Some(cursor) = first_old_key(&*store).unwrap() else {
            break assert_converted(&*store);
        };
        cursors.insert(cursor);

        let pages = Arc::new(SmallPages::default());
        let runtime = Runtime::real().with_faults(pages.clone());
        let second_page = async {
            while pages.0.load(Ordering::Relaxed) < 2 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = second_page => {}
            result = convert_rows(&runtime, &store) => result.unwrap(),
        }
        disk.power_loss(&*Runtime::real().random());
    }
    assert!(cursors.len() > 2, "{cursors:?}");
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_stops_the_conversion_until_the_next_start() {
    let disk = new_disk();
    let store = open(&disk).await;
    write_sample(&*store, 50).await;

    disk.set_full(true);
    assert!(matches!(convert(&store).await, Err(StoreError::Full { .. })));
    disk.set_full(false);
    convert(&store).await.unwrap();
    assert_converted(&*store);
}

#[tokio::test(start_paused = true)]
async fn half_a_copy_in_the_old_format_begins_again() {
    let ranges = vec![KeyRange::all()];
    let at = Position { epoch: Epoch(1), version: Version(70) };
    let next = Some("m".into());
    let half = CopyRecord { ranges, applied: at, newest: at, next, keys: 5, bytes: 50 };

    let store = open(&new_disk()).await;
    let mut batch = Batch::new();
    batch.put(META, &b"copy/\0\0\0\x01"[..], record::seal(1, &half).unwrap());
    batch.put(META, &b"part/\0\0\0\x01"[..], record::seal(1, &at.version).unwrap());
    store.write(batch, Durability::Synced).await.unwrap();

    let found = records::read(&*store).unwrap().copies.remove(&Tag(1)).unwrap();
    assert_eq!(Copying::restore(found), Copying::begin(half.ranges));
}

/// Starts and stops a new storage. Returns its cursor, and leaves the store as release 0.5.0 does
/// before it has converted anything: without a cursor, and with the key `a` in the old format.
async fn unconverted_storage(disk: &SimulatedDisk) -> Option<Bytes> {
    drop(start(disk).await);
    disk.process_crash();

    let store = open(disk).await;
    let cursor = store.get(META, CURSOR).unwrap();
    let mut batch = Batch::new();
    batch.delete(META, CURSOR).put(USER, "a", "old");
    store.write(batch, Durability::Synced).await.unwrap();
    cursor
}

#[tokio::test]
async fn a_storage_converts_its_rows_before_it_serves_them() {
    let (disk, first) = (new_disk(), generation(1, Version::ZERO));
    let cursor = unconverted_storage(&disk).await.unwrap();
    assert_eq!((cursor[0], &cursor[5..]), (1, &[0][..]), "0.5.0 takes this for a converted store");

    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let version = log.push(service::USER, set("b", "new"));
    log.commit();
    let response = storage.ask(READ, &read(1, version, &["a", "b"])).await.unwrap();
    assert_eq!(values(&response), ["old", "new"]);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_row_stops_the_conversion() {
    let disk = new_disk();
    let store = open(&disk).await;
    write_sample(&*store, 0).await;
    assert!(disk.corrupt_row(Path::new(STORE), USER, &[60]));

    assert!(matches!(convert(&store).await, Err(StoreError::Corrupt { .. })));
    assert!(first_old_key(&*store).unwrap().is_some());
}
