//! A damaged value is fetched from another replica, and a copy gets past it.

use std::path::Path;

use plinth_api::ErrorCode;
use plinth_api::check::{REPAIR, RepairRequest, SCRUB, ScrubRequest};
use plinth_api::commit_proxy::Peer;
use plinth_api::storage::{ASSIGN, Assignment, CopySource, READ};
use plinth_storage::Limits;
use plinth_storage::format::tables::TABLES;
use plinth_store::data_files::FILES;
use plinth_store::{Batch, Direction, Disk as _, Durability, SimulatedDisk};
use plinth_types::{Epoch, Mutation, StoreId, Version};

use crate::fixture::{Log, generation};
use crate::service::{
    Running, USER, assignment, joining, new_disk, read, set, start, start_assigned, values,
};

const STORE: &str = "/data/storage-1/store";

struct Replica {
    disk: SimulatedDisk,
    storage: Running,
    assigned: Assignment,
}

impl Replica {
    async fn start(log: &Log) -> Replica {
        let disk = new_disk();
        let assigned = assignment(generation(1, Version::ZERO), &[log]);
        let storage = start_assigned(&disk, Limits::default(), &assigned).await;
        Replica { disk, storage, assigned }
    }

    /// Restarts the storage with one changed byte in the value that consists of `letter`.
    async fn damage(self, letter: u8) -> Replica {
        let Replica { disk, storage, assigned } = self;
        drop(storage);
        disk.process_crash();

        let store = disk.open(Path::new(STORE), &TABLES).await.unwrap();
        let records = store.scan(FILES, b"", None, Direction::Forward, 99).unwrap();
        let (extent, record) = records.iter().find(|(_, record)| record[500] == letter).unwrap();
        let mut garbled = record.to_vec();
        garbled[500] = b'#';
        let mut batch = Batch::new();
        batch.put(FILES, extent.clone(), garbled);
        store.write(batch, Durability::Synced).await.unwrap();
        drop(store);

        let storage = start(&disk).await;
        storage.ask(ASSIGN, &assigned).await.unwrap();
        Replica { disk, storage, assigned }
    }

    async fn store(&self) -> StoreId {
        self.storage.status_when(|_| true).await.store
    }

    fn peer(&self) -> Peer {
        Peer { service: "storage-1@node-1".parse().unwrap(), pid: self.storage.pid.clone() }
    }

    async fn repair(&self, key: &str, source: &Replica) -> bool {
        let store = self.store().await;
        let sources = vec![source.peer()];
        let request = RepairRequest { epoch: Epoch(1), store, key: key.into(), sources };
        self.storage.ask(REPAIR, &request).await.unwrap().is_repaired
    }

    async fn scrub(&self) -> Result<(), ErrorCode> {
        let request = ScrubRequest { epoch: Epoch(1), store: self.store().await, pass: Some(1) };
        while !self.storage.ask(SCRUB, &request).await?.is_done {}
        Ok(())
    }
}

fn value(letter: &str) -> String {
    letter.repeat(5_000)
}

async fn commit(log: &Log, replicas: &[Replica], mutations: Vec<Mutation>) -> Version {
    let version = log.push(USER, mutations);
    log.commit();
    for replica in replicas {
        replica.storage.status_when(|status| status.tags[1].durable == version).await;
    }
    version
}

/// Starts two replicas, in which the keys `a` and `b` have values of their own letter.
async fn team() -> (Log, [Replica; 2], Version) {
    let log = Log::start("log-1@node-1", generation(1, Version::ZERO)).await;
    log.held.send_modify(|held| held.row_fields = true);
    let replicas = [Replica::start(&log).await, Replica::start(&log).await];
    commit(&log, &replicas, set("first", "the first change of the history")).await;
    let mutations = [set("a", &value("a")), set("b", &value("b"))].concat();
    let version = commit(&log, &replicas, mutations).await;
    (log, replicas, version)
}

#[tokio::test]
async fn two_damaged_replicas_repair_each_other() {
    let (_log, [one, two], version) = team().await;
    let one = one.damage(b'a').await;
    let two = two.damage(b'b').await;
    let both = read(1, version, &["a", "b"]);
    assert_eq!(one.storage.ask(READ, &both).await.unwrap_err(), ErrorCode::Damaged);

    assert!(!one.repair("b", &two).await, "an intact value was written");
    assert!(one.repair("a", &two).await);
    assert!(two.repair("b", &one).await);
    for replica in [one, two] {
        let response = replica.storage.ask(READ, &both).await.unwrap();
        assert_eq!(values(&response), [value("a"), value("b")]);
        assert_eq!(replica.scrub().await, Ok(()));
    }
}

#[tokio::test]
async fn a_value_that_only_the_history_refers_to_is_repaired() {
    let (log, replicas, _) = team().await;
    commit(&log, &replicas, set("a", &value("x"))).await;
    let [one, two] = replicas;
    let one = one.damage(b'a').await;
    assert_eq!(one.scrub().await, Err(ErrorCode::Damaged));

    assert!(one.repair("a", &two).await);
    assert_eq!(one.scrub().await, Ok(()));
}

#[tokio::test]
async fn another_write_of_the_same_length_is_no_repair() {
    // The source follows another log, in which the key was written again.
    let (_log, [one, _], version) = team().await;
    let other = Log::start("log-1@node-1", generation(1, Version::ZERO)).await;
    other.held.send_modify(|held| held.row_fields = true);
    let sources = [Replica::start(&other).await];
    commit(&other, &sources, set("a", &value("a"))).await;
    assert_eq!(commit(&other, &sources, set("a", &value("x"))).await, version);

    let one = one.damage(b'a').await;
    assert!(!one.repair("a", &sources[0]).await);
    let refusal = one.storage.ask(READ, &read(1, version, &["a"])).await.unwrap_err();
    assert_eq!(refusal, ErrorCode::Damaged);
}

#[tokio::test]
async fn a_copy_takes_each_value_of_a_page_from_a_member_that_can_read_it() {
    let (log, [one, two], version) = team().await;
    let members = [one.damage(b'a').await, two.damage(b'b').await];
    let mut sources = Vec::new();
    for member in &members {
        sources.push(CopySource { store: member.store().await, peer: member.peer() });
    }

    let disk = new_disk();
    let assigned = joining(generation(1, Version::ZERO), &[&log], &sources);
    let newcomer = start_assigned(&disk, Limits::default(), &assigned).await;
    newcomer
        .status_when(|status| status.tags[1].copying.is_none() && status.tags[1].durable >= version)
        .await;

    let member = assignment(generation(1, Version::ZERO), &[&log]);
    newcomer.ask(ASSIGN, &member).await.unwrap();
    let response = newcomer.ask(READ, &read(1, version, &["a", "b"])).await.unwrap();
    assert_eq!(values(&response), [value("a"), value("b")]);
}
