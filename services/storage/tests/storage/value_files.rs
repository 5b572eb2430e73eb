//! Value files: each value is written once, and a file is removed when nothing refers to it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use plinth_storage::format::history::archive::{EarlyExpiry, Retention};
use plinth_storage::format::tables::{Base as _, HEADERS, OnDisk, USER};
use plinth_storage::format::value_files::FileLimits;
use plinth_storage::shard::window::RowBudget;
use plinth_storage::tasks::reclaimer::Space;
use plinth_store::data_files::{FILES, FileChange};
use plinth_store::{
    Batch, Change, Direction, Durability, Reader as _, ScanLimit, Store as _, StoreError,
};
use plinth_types::{KeyRange, Mutation, Row, Version};

use crate::large_values::{BUDGET, Cluster};
use crate::service::set;
use crate::truth::TAG;

const FILE_BYTES: u32 = 20_000;
pub(crate) const LIMITS: FileLimits = FileLimits { value_bytes: 256, file_bytes: FILE_BYTES };
pub(crate) const AMPLE: Space = Space {
    spare_bytes: u64::MAX,
    free_bytes: u64::MAX,
    is_short: false,
    history_bytes: u64::MAX,
    hold_bytes: 0,
};

pub(crate) fn set_sized(key: &str, letter: &str, bytes: usize) -> Vec<Mutation> {
    set(key, &letter.repeat(bytes))
}

impl Cluster {
    pub(crate) async fn with_files(history_ms: u64) -> Cluster {
        Cluster::new(history_ms).await.reopen(LIMITS).await
    }

    /// Fills ten files, of which a tenth each is garbage.
    async fn with_dense_files() -> Cluster {
        let mut cluster = Cluster::with_files(0).await;
        for file in 0..10 {
            cluster.commit(set_sized(&format!("cold {file}"), "c", 18_000)).await;
            cluster.commit(set_sized("hot", "h", 2_000)).await;
        }
        cluster.commit(set_sized("hot", "h", 1)).await;
        cluster.reclaim().await;
        assert!(cluster.file_bytes() > 200_000);
        cluster
    }

    fn file_bytes(&self) -> u64 {
        self.replica.store.rows().data_files().values().sum()
    }

    /// Runs enough rounds to seal a file, move its values, and remove it.
    async fn reclaim(&mut self) {
        for _ in 0..5 {
            self.replica.reclaim(AMPLE).await;
        }
    }

    pub(crate) fn value(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        let row = OnDisk { store: &*self.replica.store, table: USER }.get(key.as_bytes())?;
        Ok(row.unwrap().value.as_bytes().to_vec())
    }
}

#[tokio::test(start_paused = true)]
async fn an_overwrite_writes_its_value_once_and_the_history_keeps_the_files() {
    for bytes in [550, 2_000, 10_000] {
        let mut cluster = Cluster::with_files(1_000).await;
        for _ in 0..100 {
            assert!(cluster.commit(set_sized("key", "a", bytes)).await < bytes + 450);
        }
        cluster.reclaim().await;
        assert!(cluster.file_bytes() > 100 * bytes as u64);

        cluster.history.ms = 0;
        cluster.commit(set("small", "")).await;
        cluster.reclaim().await;
        assert!(cluster.file_bytes() <= u64::from(FILE_BYTES) + bytes as u64);
        assert_eq!(cluster.value("key"), Ok(vec![b'a'; bytes]));
    }
}

#[tokio::test(start_paused = true)]
async fn disk_use_levels_off_and_cold_values_are_moved_once() {
    let mut cluster = Cluster::with_files(0).await;
    let mut places = BTreeSet::new();
    for round in 0..60 {
        // Each file gets one value that is never replaced.
        cluster.commit(set_sized(&format!("cold {round}"), "c", 1_000)).await;
        for _ in 0..19 {
            cluster.commit(set_sized("hot", "h", 1_000)).await;
        }
        cluster.replica.reclaim(AMPLE).await;

        assert!(cluster.file_bytes() < round * 1_100 + 5 * u64::from(FILE_BYTES), "{round}");
        places.insert(cluster.replica.store.get(HEADERS, b"cold 0").unwrap());
    }
    assert_eq!(places.len(), 2);
    assert_eq!(cluster.value("cold 0"), Ok(vec![b'c'; 1_000]));
}

#[tokio::test(start_paused = true)]
async fn a_range_that_is_removed_unread_frees_its_files() {
    let mut cluster = Cluster::with_files(0).await;
    cluster.commit((0..99).flat_map(|it| set_sized(&format!("{it}"), "a", 3_000)).collect()).await;

    let clear = vec![Mutation::ClearRange(KeyRange::user_keys())];
    let batch = cluster.apply(clear, RowBudget { cleared_keys: 0, ..BUDGET });
    cluster.replica.store.write(batch, Durability::Synced).await.unwrap();
    cluster.reclaim().await;
    assert_eq!(cluster.file_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_write_during_a_move_is_not_undone() {
    let clear = Mutation::ClearRange(KeyRange::user_keys());
    for (mutations, expected) in [(set("key", "new"), Some("new".into())), (vec![clear], None)] {
        let mut cluster = Cluster::with_files(0).await;
        cluster.commit(set_sized("key", "a", 1_000)).await;
        let flush = cluster.apply(mutations, RowBudget { cleared_keys: 0, ..BUDGET });

        let store = &cluster.replica.store;
        let read = async {
            let row = store.get(USER, b"key")?.unwrap();
            store.write(flush, Durability::Synced).await?;
            Ok(vec![("key".into(), row)])
        };
        assert_eq!(store.move_values(["key".into()].into(), read).await, Ok(Vec::new()));
        let row = OnDisk { store: &**store, table: USER }.get(b"key").unwrap();
        assert_eq!(row.map(|row| row.value), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_garbled_unreadable_or_missing_record_is_damage() {
    let mut cluster = Cluster::with_files(0).await;
    let flush = cluster.apply(set_sized("key", "a", 1_000), BUDGET);
    let Some(FileChange::Append(extent, record)) = flush.0.iter().find_map(FileChange::of) else {
        panic!("the value is not in a file");
    };
    let store = &cluster.replica.store;
    store.write(flush.clone(), Durability::Synced).await.unwrap();
    let is_damaged = || matches!(cluster.value("key"), Err(StoreError::Corrupt { .. }));
    assert!(!is_damaged());

    assert!(cluster.replica.disk.corrupt_row(Path::new("/data"), FILES, &extent.key()));
    assert!(is_damaged());
    for byte in [0, 500, record.len() - 1] {
        let mut garbled = record.to_vec();
        garbled[byte] ^= 1;
        let mut batch = Batch::new();
        batch.put(FILES, extent.key(), garbled);
        store.write(batch, Durability::Synced).await.unwrap();
        assert!(is_damaged(), "{byte}");
    }

    let mut batch = Batch::new();
    batch.remove_file(extent.file);
    store.write(batch, Durability::Synced).await.unwrap();
    assert!(is_damaged());
}

#[tokio::test(start_paused = true)]
async fn a_scan_verifies_each_of_its_values_and_reads_none_beyond_its_limit() {
    let mut cluster = Cluster::with_files(0).await;
    let sizes = [("a", 1_000), ("b", 1), ("c", 2_000), ("d", 1_000)];
    let mutations = sizes.into_iter().flat_map(|(key, bytes)| set_sized(key, key, bytes));
    let mut flush = cluster.apply(mutations.collect(), BUDGET);
    for change in &mut flush.0 {
        if let Change::Put(FILES, _, record) = change
            && record[500] == b'd'
        {
            *record = [&record[..500], b"x", &record[501..]].concat().into();
        }
    }
    let store = &cluster.replica.store;
    store.write(flush, Durability::Synced).await.unwrap();

    let scan = |rows, bytes| {
        store.scan_part(USER, b"a", None, Direction::Forward, ScanLimit { rows, bytes })
    };
    assert!(matches!(scan(9, 9_000), Err(StoreError::Corrupt { .. })));
    for scanned in [scan(3, 9_000).unwrap(), scan(9, 1_100).unwrap()] {
        assert_eq!((scanned.rows.len(), scanned.is_cut), (3, true));
        for (key, row) in scanned.rows {
            assert_eq!(store.get(USER, &key), Ok(Some(row)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn history_that_keeps_much_garbage_must_expire() {
    let mut cluster = Cluster::with_files(1_000).await;
    for _ in 0..40 {
        cluster.commit(set_sized("key", "a", 10_000)).await;
    }
    for (history_bytes, expiry) in
        [(800_000, None), (400_000, Some(EarlyExpiry::Close)), (100_000, Some(EarlyExpiry::Expire))]
    {
        let round = cluster.replica.reclaim(Space { history_bytes, ..AMPLE }).await;
        assert!(round.expiring.into_values().eq(expiry), "{history_bytes}");
    }

    let held = Space { history_bytes: 100_000, hold_bytes: 800_000, ..AMPLE };
    let round = cluster.replica.reclaim(held).await;
    assert!(round.expiring.into_values().eq([EarlyExpiry::ExpireUnlessHeld]));
}

#[tokio::test(start_paused = true)]
async fn early_expiry_spares_the_latest_changes() {
    // The shard is far within its own limits, like a quiet one whose values lie among the garbage of a busy one.
    let mut cluster = Cluster::with_files(1_000).await;
    let mut versions = Vec::new();
    for _ in 0..100 {
        cluster.commit(set_sized("key", "a", 10_000)).await;
        let round = cluster.replica.reclaim(Space { history_bytes: 100_000, ..AMPLE }).await;

        let stream = &mut cluster.replica.stream;
        stream.history_mut().expire_early(TAG, &round.expiring, None);
        if let Some(plan) = stream.check_retention(&Retention::new(cluster.history, 0)) {
            stream.expire(&plan);
        }
        versions.push(stream.version());
        if let Some(recent) = versions.iter().nth_back(15) {
            assert!(stream.archive().floor() < *recent, "after {} changes", versions.len());
        }
    }
    assert!(cluster.file_bytes() < 450_000);
}

#[tokio::test(start_paused = true)]
async fn the_history_finds_a_restored_value_that_is_replaced_within_the_window() {
    let row = Row::new(vec![1; 3_000].into(), Some(Version(1)));
    let clear = Mutation::ClearRange(KeyRange::user_keys());
    for mutations in [set("b", "new"), vec![Mutation::Clear { key: "b".into() }], vec![clear]] {
        let mut cluster = Cluster::with_files(1_000).await;
        cluster.window_bytes = usize::MAX;
        cluster
            .commit(["a", "b", "c"].map(|key| Mutation::restore(key.into(), row.clone())).into())
            .await;
        let restored = cluster.replica.stream.version();
        cluster.commit(mutations).await;

        let stream = &cluster.replica.stream;
        let plan = stream.archived_changes(restored).unwrap();
        let feed =
            plan.changes(&*cluster.replica.store, &[KeyRange::user_keys()], stream.version());
        assert_eq!(feed.unwrap().changes[0].previous.as_ref(), Some(&row));
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_gets_the_garbage_of_files_that_are_mostly_live() {
    let mut cluster = Cluster::with_dense_files().await;
    let before = cluster.file_bytes();
    let full = Space { spare_bytes: 0, free_bytes: 30_000, is_short: true, ..AMPLE };
    for _ in 0..30 {
        cluster.replica.reclaim(full).await;
        assert!(cluster.file_bytes() < before + full.free_bytes);
    }
    assert!(cluster.file_bytes() < 182_000);
    assert!(cluster.replica.reclaim(full).await.is_finished);
    assert_eq!(cluster.value("cold 0"), Ok(vec![b'c'; 18_000]));
}

#[tokio::test(start_paused = true)]
async fn all_garbage_leaves_after_a_day_or_on_request() {
    for is_requested in [false, true] {
        let mut cluster = Cluster::with_dense_files().await;
        // This garbage is in a file that still takes appends.
        cluster.commit(set_sized("kept", "k", 1_000)).await;
        cluster.commit(set_sized("secret", "s", 300)).await;
        cluster.commit(set("secret", "")).await;
        assert!(!cluster.replica.reclaim(AMPLE).await.has_overdue_files);

        if is_requested {
            cluster.replica.reclaimer.defragment();
        } else {
            tokio::time::advance(Duration::from_hours(24)).await;
        }
        for round in 0.. {
            assert!(round < 10, "files stay overdue");
            if !cluster.replica.reclaim(AMPLE).await.has_overdue_files {
                break;
            }
        }
        assert!(cluster.replica.store.rows().data_files().into_keys().all(|file| file > 11));
        assert_eq!(cluster.value("kept"), Ok(vec![b'k'; 1_000]));
    }
}
