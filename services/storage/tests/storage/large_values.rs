//! The old table of values: it gains nothing, and loses each value once nothing refers to it.

use std::time::Duration;

use plinth_api::storage::HistoryLimits;
use plinth_storage::format::history::archive::Retention;
use plinth_storage::format::row;
use plinth_storage::format::tables::{META, USER, VALUES};
use plinth_storage::format::value_files::FileLimits;
use plinth_storage::shard::window::RowBudget;
use plinth_storage::tasks::reclaimer::Space;
use plinth_store::{Batch, Change, Durability, Reader as _, Store as _};
use plinth_types::{Key, KeyRange, Mutation, Row, Version};

use crate::model::{NO_SPACE, Replica, move_into_table};
use crate::service::{new_disk, set};
use crate::truth::Truth;
use crate::value_files::{AMPLE, LIMITS};

const VALUE_BYTES: usize = 100_000;
pub(crate) const BUDGET: RowBudget = RowBudget::of(usize::MAX);

pub(crate) struct Cluster {
    truth: Truth,
    pub(crate) replica: Replica,
    pub(crate) history: HistoryLimits,
    /// The memory for rows that are durable.
    pub(crate) window_bytes: usize,
}

impl Cluster {
    pub(crate) async fn new(history_ms: u64) -> Cluster {
        let truth = Truth { row_fields_from: 0, ..Truth::new() };
        let mut replica = Replica::open(new_disk()).await;
        replica.assign(truth.generation);
        Cluster {
            truth,
            replica,
            history: HistoryLimits { ms: history_ms, bytes: 1 << 30 },
            window_bytes: 0,
        }
    }

    /// Restarts the replica with other limits.
    pub(crate) async fn reopen(self, file_limits: FileLimits) -> Cluster {
        let Cluster { truth, replica, history, window_bytes } = self;
        let disk = replica.disk.clone();
        drop(replica);

        let mut replica = Replica::open_with(disk, file_limits).await;
        replica.assign(truth.generation);
        Cluster { truth, replica, history, window_bytes }
    }

    /// Applies a transaction, and returns its flush. By default, the rows then leave the window.
    pub(crate) fn apply(&mut self, mutations: Vec<Mutation>, mut budget: RowBudget) -> Batch {
        // The model of the data knows no restores, so the mutations go straight into the entry.
        self.truth.append(set("other", ""));
        let mut entry = self.truth.log.pop().unwrap();
        entry.messages[0].mutations = mutations;

        let Replica { stream, store, .. } = &mut self.replica;
        stream.apply(&entry, &stream.unapplied(&entry), &**store, &mut budget).unwrap();
        stream.advance(entry.version, entry.version, 0);
        let retention = Retention::new(self.history, 0);
        let flush = stream.flush(usize::MAX, store.writer(), &retention).unwrap().unwrap();
        stream.flushed(self.window_bytes);
        flush.batch
    }

    /// Returns the bytes that the transaction's flush has written.
    pub(crate) async fn commit(&mut self, mutations: Vec<Mutation>) -> usize {
        let batch = self.apply(mutations, BUDGET);
        let bytes = batch.0.iter().map(Change::size).sum();
        self.replica.store.write(batch, Durability::Synced).await.unwrap();
        bytes
    }

    /// Returns a replica whose keys `a`, `b` and `c` have their values in the table, and no history yet.
    async fn with_table(history_ms: u64) -> Cluster {
        let mut cluster = Cluster::new(0).await;
        cluster.commit(["a", "b", "c"].into_iter().flat_map(set_large).collect()).await;
        move_into_table(&cluster.replica.store, 1_000).await;
        cluster.history.ms = history_ms;
        cluster.reopen(LIMITS).await
    }

    /// Runs several passes over the table, and returns the number of its rows.
    async fn drain(&mut self, space: Space) -> usize {
        for _ in 0..6 {
            tokio::time::advance(Duration::from_hours(1)).await;
            self.replica.reclaim(space).await;
            self.replica.check_values();
        }
        self.replica.table_rows()
    }
}

fn set_large(key: &str) -> Vec<Mutation> {
    set(key, &key.repeat(VALUE_BYTES))
}

#[tokio::test(start_paused = true)]
async fn no_value_is_added_to_the_table() {
    let mut cluster = Cluster::with_files(1_000).await;
    let row = |changed| Row::new(vec![1; VALUE_BYTES].into(), changed);
    let system_key = Key::from(&b"\xff/large"[..]);
    cluster
        .commit(vec![
            Mutation::restore("a".into(), row(None)),
            Mutation::restore("b".into(), row(Some(Version(1)))),
            Mutation::Set { key: system_key.clone(), value: vec![1; VALUE_BYTES].into() },
        ])
        .await;

    assert_eq!(cluster.replica.table_rows(), 0);
    for key in ["a".into(), "b".into(), system_key] {
        let stored = cluster.replica.store.get(USER, key.as_bytes()).unwrap().unwrap();
        assert_eq!(row::decode(stored).unwrap().value.0.len(), VALUE_BYTES);
    }
}

#[tokio::test(start_paused = true)]
async fn a_moved_value_leaves_the_table_unless_the_history_refers_to_it() {
    let mut cluster = Cluster::with_table(1_000).await;
    let before = cluster.replica.stream.version();
    cluster.commit(set("a", "new")).await;
    assert_eq!(cluster.drain(AMPLE).await, 1);
    assert_eq!(cluster.value("b"), Ok(vec![b'b'; VALUE_BYTES]));

    let stream = &cluster.replica.stream;
    let plan = stream.archived_changes(before).unwrap();
    let feed = plan.changes(&*cluster.replica.store, &[KeyRange::user_keys()], stream.version());
    let previous = feed.unwrap().changes[0].previous.clone().unwrap();
    assert_eq!(previous.value.as_bytes(), vec![b'a'; VALUE_BYTES]);

    cluster.history.ms = 0;
    cluster.commit(set("small", "")).await;
    assert_eq!(cluster.drain(AMPLE).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_gets_the_deleted_values_of_the_table_and_moves_none() {
    let mut cluster = Cluster::with_table(0).await;
    cluster.commit(vec![Mutation::Clear { key: "b".into() }]).await;
    assert_eq!(cluster.drain(NO_SPACE).await, 2);
    assert!(cluster.replica.store.rows().data_files().is_empty());
    assert_eq!(cluster.value("c"), Ok(vec![b'c'; VALUE_BYTES]));
}

#[tokio::test(start_paused = true)]
async fn a_value_of_level_14_is_moved_and_the_rows_of_the_old_collector_are_deleted() {
    let mut cluster = Cluster::with_files(0).await;
    let length = VALUE_BYTES as u32;
    let whole = row::encode(&Row::new(vec![1; VALUE_BYTES].into(), Some(Version(1))));
    let stub = [&[33][..], &1_u64.to_be_bytes(), &length.to_be_bytes()].concat();
    let mut batch = Batch::new();
    batch.put(USER, "key", stub).put(VALUES, "blob/key", whole.clone());
    batch.put(VALUES, "written/key", "a stamp").put(META, "replaced/1", "a queue");
    cluster.replica.store.rows().write(batch, Durability::Synced).await.unwrap();

    assert_eq!(cluster.drain(AMPLE).await, 0);
    assert_eq!(cluster.replica.store.get(USER, b"key"), Ok(Some(whole)));
    assert_eq!(cluster.replica.store.get(META, b"replaced/1"), Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_defragmentation_waits_for_the_deleted_values_of_the_table() {
    // Without space for a move, the first pass leaves all values in the table.
    let mut cluster = Cluster::with_table(0).await;
    let round = cluster.replica.reclaim(NO_SPACE).await;
    assert!(round.is_finished, "the rounds continue during the pause");
    assert!(round.has_garbage, "no round follows the pause");

    cluster.commit(vec![Mutation::Clear { key: "b".into() }]).await;
    cluster.replica.reclaimer.defragment();
    for round in 0.. {
        assert!(round < 10, "the table stays overdue");
        if !cluster.replica.reclaim(NO_SPACE).await.has_overdue_files {
            break;
        }
    }
    assert_eq!(cluster.replica.table_rows(), 2);
}
