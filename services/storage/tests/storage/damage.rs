//! Stores that are damaged, or have lost something that was durable.

mod repair;
mod scrub;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_api::log::{KEEP, KEPT, KeepRequest};
use plinth_api::storage::{ASSIGN, READ, SHARD_CONFIG, STATUS, ShardConfigQuery};
use plinth_api::{ErrorCode, Nothing};
use plinth_runtime::Runtime;
use plinth_service::Manifest;
use plinth_storage::Limits;
use plinth_store::{DirectoryLock, Disk, OpenedJournal, SimulatedDisk, Store, StoreError, Table};
use plinth_system_config::keys;
use plinth_types::{Epoch, Incarnation, Tag, Version};

use crate::fixture::{Log, generation};
use crate::service::{USER, assignment, new_disk, read, recorded, set, start, start_on, values};

const DIRECTORY: &str = "/data/storage-1";

#[tokio::test]
async fn a_damaged_store_is_put_aside_and_another_one_begun() {
    let disk = new_disk();
    let storage = start(&disk).await;
    let before = storage.ask(STATUS, &Nothing {}).await.unwrap().store;
    drop(storage);
    disk.process_crash();
    assert!(disk.corrupt_store(&Path::new(DIRECTORY).join("store")));
    let storage = start(&disk).await;
    let after = storage.ask(STATUS, &Nothing {}).await.unwrap();
    assert_ne!(after.store, before, "nobody must take it for the old one");
    assert!(after.tags.is_empty());
    // What was there is kept, whole.
    let names = disk.list(Path::new("/data")).unwrap();
    let [aside, name] = <[String; 2]>::try_from(names).unwrap_or_else(|names| panic!("{names:?}"));
    let (aside, name) = if name == "storage-1" { (aside, name) } else { (name, aside) };
    assert!(name == "storage-1" && aside.starts_with("storage-1.damaged-"), "{name} {aside}");
    let manifest = Manifest::read(&disk, &Path::new("/data").join(aside)).unwrap().unwrap();
    assert_eq!(manifest.store, before);
}

/// A disk that refuses a store once, for what it has lost.
struct Refusing {
    disk: SimulatedDisk,
    has_refused: AtomicBool,
}

impl Disk for Refusing {
    fn read_file(&self, path: &Path) -> Result<Option<Bytes>, StoreError> {
        self.disk.read_file(path)
    }
    fn write_file(&self, path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
        self.disk.write_file(path, bytes)
    }
    fn list(&self, directory: &Path) -> Result<Vec<String>, StoreError> {
        self.disk.list(directory)
    }
    fn create_directory(&self, directory: &Path) -> Result<(), StoreError> {
        self.disk.create_directory(directory)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<(), StoreError> {
        self.disk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Result<(), StoreError> {
        self.disk.remove(path)
    }
    fn lock(&self, directory: &Path) -> Result<Box<dyn DirectoryLock>, StoreError> {
        self.disk.lock(directory)
    }
    fn open(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<Arc<dyn Store>, StoreError>> {
        if !self.has_refused.swap(true, Ordering::Relaxed) {
            let path = directory.display().to_string();
            let detail = "write 2 was synced, and the newest that is there is 1".to_owned();
            return futures::future::ready(Err(StoreError::Corrupt { path, detail })).boxed();
        }
        self.disk.open(directory, tables)
    }
    fn open_journal(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<OpenedJournal, StoreError>> {
        self.disk.open_journal(directory, tables)
    }
}

#[tokio::test]
async fn a_store_that_has_lost_its_end_is_used_again_once_the_logs_have_what_it_lacks() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    let assigned = assignment(first, &[&log]);
    storage.ask(ASSIGN, &assigned).await.unwrap();
    log.push(Tag::SYSTEM, set(keys::CONFIG, "config 1"));
    let one = log.push(USER, set("a", "1"));
    log.commit();
    storage.status_when(|status| status.tags.iter().all(|tag| tag.durable == one)).await;
    let keep = |number| KeepRequest {
        epoch: Epoch(1),
        director: assigned.director,
        recorded: recorded(1, number),
    };
    storage.ask(KEEP, &keep(1)).await.unwrap();
    drop(storage);
    disk.process_crash();

    let refusing = Refusing { disk: disk.clone(), has_refused: AtomicBool::new(false) };
    let refusing: Arc<dyn Disk> = Arc::new(refusing);
    let runtime = Runtime::real();
    let storage = start_on(runtime, "storage-1@node-1", refusing, Limits::default()).await;
    // What it has may be older than what it has confirmed once, so it vouches for none of it.
    assert_eq!(storage.ask(KEPT, &Nothing {}).await.unwrap_err(), ErrorCode::Damaged);
    let query = ShardConfigQuery::default();
    assert_eq!(storage.ask(SHARD_CONFIG, &query).await.unwrap_err(), ErrorCode::Damaged);

    let second = generation(2, one);
    log.begin(second);
    storage.ask(ASSIGN, &assignment(second, &[&log])).await.unwrap();
    log.push(Tag::SYSTEM, set(keys::CONFIG, "config 2"));
    let two = log.push(USER, set("b", "2"));
    log.commit();
    let status = storage.status_when(|status| status.tags.iter().all(|tag| tag.durable == two));
    assert!(status.await.lacks.is_empty());
    let answer = storage.ask(READ, &read(2, two, &["a", "b"])).await.unwrap();
    assert_eq!(values(&answer), ["1", "2"]);
    assert_eq!(storage.shard_config(two).await.config, Some("config 2".into()));
    let request =
        KeepRequest { epoch: Epoch(2), director: Incarnation(2), recorded: recorded(2, 2) };
    storage.ask(KEEP, &request).await.unwrap();
    assert_eq!(storage.ask(KEPT, &Nothing {}).await.unwrap().recorded, Some(recorded(2, 2)));
}

/// Where every log has dropped what it lacks, it says so, and the director has it take a copy.
#[tokio::test]
async fn a_store_that_has_lost_its_end_says_what_it_lacks() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    log.push(Tag::SYSTEM, set(keys::CONFIG, "config 1"));
    let one = log.push(USER, set("a", "1"));
    log.commit();
    storage.status_when(|status| status.tags.iter().all(|tag| tag.durable == one)).await;
    let earlier = disk.image(Path::new(DIRECTORY));
    let two = log.push(USER, set("b", "2"));
    log.commit();
    storage.status_when(|status| status.tags.iter().all(|tag| tag.durable == two)).await;
    log.drop_all();
    drop(storage);
    disk.process_crash();
    disk.put_back(&earlier).unwrap();

    let refusing = Refusing { disk: disk.clone(), has_refused: AtomicBool::new(false) };
    let refusing: Arc<dyn Disk> = Arc::new(refusing);
    let runtime = Runtime::real();
    let storage = start_on(runtime, "storage-1@node-1", refusing, Limits::default()).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let lacks = storage.status_when(|status| status.lacks.len() == 2).await.lacks;
    assert_eq!(lacks.into_iter().collect::<Vec<_>>(), [Tag::SYSTEM, USER]);
    let refused = storage.ask(READ, &read(1, two, &["a"])).await.unwrap_err();
    assert_eq!(refused, ErrorCode::FutureVersion);
}
