//! The table of large values: each is written once, and deleted once nothing refers to them.

use plinth_api::storage::HistoryLimits;
use plinth_storage::history::archive::Retention;
use plinth_storage::large_values::garbage::Garbage;
use plinth_storage::row;
use plinth_storage::tables::{USER, VALUES};
use plinth_storage::value_files::FileLimits;
use plinth_storage::window::RowBudget;
use plinth_store::{Batch, Change, Direction, Durability, Reader as _, Store as _};
use plinth_types::{Key, KeyRange, Mutation, Row, Version};

use crate::model::Replica;
use crate::service::{new_disk, set};
use crate::truth::{TAG, Truth};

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
        let flush = stream.flush(usize::MAX, store.writer(2 << 10), &retention).unwrap().unwrap();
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

    pub(crate) async fn stored_values(&mut self) -> usize {
        while self.replica.collect(3).await {}
        self.replica.check_values();
        let rows = self.replica.store.scan(VALUES, b"", None, Direction::Forward, usize::MAX);
        rows.unwrap().iter().filter(|(_, value)| value.len() > VALUE_BYTES).count()
    }
}

fn set_large(key: &str, letter: &str) -> Vec<Mutation> {
    set(key, &letter.repeat(VALUE_BYTES))
}

#[tokio::test]
async fn a_value_is_written_once_and_kept_while_the_history_refers_to_it() {
    let mut cluster = Cluster::new(1_000).await;
    for letter in ["a", "b", "c"] {
        assert!(cluster.commit(set_large("key", letter)).await < VALUE_BYTES + 1_000);
    }
    assert!(cluster.commit(vec![Mutation::Clear { key: "key".into() }]).await < 1_000);
    assert_eq!(cluster.stored_values().await, 3);

    cluster.history.ms = 0;
    cluster.commit(set("small", "")).await;
    assert_eq!(cluster.stored_values().await, 0);
}

#[tokio::test]
async fn the_values_of_a_range_that_was_removed_unread_are_deleted_in_steps() {
    let mut cluster = Cluster::new(0).await;
    cluster.commit((0..10).flat_map(|it| set_large(&format!("key {it}"), "a")).collect()).await;
    let mutations = [vec![Mutation::ClearRange(KeyRange::user_keys())], set_large("key 5", "b")];
    let batch = cluster.apply(mutations.concat(), RowBudget { cleared_keys: 0, ..BUDGET });
    cluster.replica.store.write(batch, Durability::Synced).await.unwrap();
    assert_eq!(cluster.stored_values().await, 1);
}

#[tokio::test]
async fn a_restored_value_survives_the_collection_of_its_earlier_life() {
    for is_during_collection in [false, true] {
        let (mut cluster, key) = (Cluster::new(0).await, Key::from("key"));
        cluster.commit(set_large("key", "a")).await;
        let row = Row::new("a".repeat(VALUE_BYTES).as_str().into(), Some(cluster.truth.end));
        cluster.commit(vec![Mutation::Clear { key: key.clone() }]).await;

        let versions = (Version::ZERO, cluster.truth.end);
        let restore = cluster.apply(vec![Mutation::restore(key, row)], BUDGET);
        let store = &cluster.replica.store;
        let read = async {
            let early = Garbage::read(&**store, TAG, versions, 9);
            store.write(restore, Durability::Synced).await.unwrap();
            if is_during_collection { early } else { Garbage::read(&**store, TAG, versions, 9) }
        };
        assert_eq!(store.collect(read).await, Ok(None));

        assert!(store.get(USER, b"key").unwrap().is_some());
        assert_eq!(cluster.stored_values().await, 1);
    }
}

#[tokio::test]
async fn a_restore_into_an_empty_range_stores_its_large_values() {
    let mut cluster = Cluster::new(0).await;
    let restore = |(key, bytes): (&str, usize)| {
        Mutation::restore(key.into(), Row::new(vec![1; bytes].into(), Some(Version(1))))
    };
    cluster.commit([("a", 1), ("b", VALUE_BYTES), ("c", 1)].map(restore).into()).await;
    assert_eq!(cluster.stored_values().await, 1);
}

#[tokio::test]
async fn a_value_of_level_14_is_read_and_collected_once_it_is_replaced() {
    let clear = vec![Mutation::ClearRange(KeyRange::user_keys())];
    for (mutations, cleared_keys) in [(set("key", "small"), 9), (clear.clone(), 9), (clear, 0)] {
        let mut cluster = Cluster::new(0).await;
        let length = VALUE_BYTES as u32;
        let whole = row::encode(&Row::new(vec![1; VALUE_BYTES].into(), Some(Version(1))));
        let stub = [&[33][..], &1_u64.to_be_bytes(), &length.to_be_bytes()].concat();
        let mut batch = Batch::new();
        batch.put(USER, "key", stub).put(VALUES, "blob/key", whole.clone());
        cluster.replica.store.rows().write(batch, Durability::Synced).await.unwrap();
        assert_eq!(cluster.replica.store.get(USER, b"key"), Ok(Some(whole)));
        assert_eq!(cluster.stored_values().await, 1);

        let batch = cluster.apply(mutations, RowBudget { cleared_keys, ..BUDGET });
        cluster.replica.store.write(batch, Durability::Synced).await.unwrap();
        assert_eq!(cluster.stored_values().await, 0);
    }
}
