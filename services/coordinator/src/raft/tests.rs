//! openraft's own suite for storages, on the simulated disk.

use std::sync::Arc;

use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftSnapshotBuilder as _, StorageError};
use plinth_runtime::Runtime;
use plinth_store::{Disk as _, DiskDelays, SimulatedDisk};

use super::{LeaderId, LogId, LogStore, Machine, SnapshotMeta, TypeConfig};
use crate::founding::TABLES;

struct OnSimulatedDisk;

impl StoreBuilder<TypeConfig, LogStore, Machine, SimulatedDisk> for OnSimulatedDisk {
    async fn build(&self) -> Result<(SimulatedDisk, LogStore, Machine), StorageError<TypeConfig>> {
        let random = Runtime::real().random();
        let disk = SimulatedDisk::new("machine", random, DiskDelays::none(), None);
        let store = disk.open_journal("/store".as_ref(), TABLES).await.unwrap().store;
        let log = LogStore::new(Arc::clone(&store));
        let (machine, _) = Machine::open(store).unwrap();
        Ok((disk, log, machine))
    }
}

#[tokio::test]
async fn the_store_keeps_what_raft_expects_of_it() {
    Suite::test_all(OnSimulatedDisk).await.unwrap();
}

/// Raft removes what a snapshot replaces while that one is still being written.
#[tokio::test]
async fn no_entry_goes_before_the_snapshot_that_replaces_it_is_durable() {
    let (_disk, log, mut machine) = OnSimulatedDisk.build().await.unwrap();
    let mut log = log.behind(machine.saved());
    let at = |index| LogId::new(LeaderId { term: 1, node_id: 1 }, index);
    let received = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let meta = SnapshotMeta { last_log_id: Some(at(7)), ..received.meta };

    {
        let mut early = std::pin::pin!(log.purge(at(7)));
        assert!(futures::poll!(&mut early).is_pending());
        machine.install_snapshot(&meta, received.snapshot).await.unwrap();
        early.await.unwrap();
    }
    // One that was begun before is no newer.
    let mut older = machine.get_snapshot_builder().await;
    let meta = SnapshotMeta { last_log_id: Some(at(8)), ..meta };
    let next = machine.get_current_snapshot().await.unwrap().unwrap();
    machine.install_snapshot(&meta, next.snapshot).await.unwrap();
    older.build_snapshot().await.unwrap();
    let kept = machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(kept.meta.last_log_id, Some(at(8)));
    log.purge(at(8)).await.unwrap();

    // Where it can't be written, the machine ends.
    drop((machine, older));
    assert!(log.purge(at(9)).await.is_err());
}
