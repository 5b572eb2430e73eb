//! Row counts without a scan.

use plinth_store::{Batch, Durability, Store};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};

use crate::{files, fresh, open};

fn entries(store: &dyn Store) -> u64 {
    store.row_groups("t").expect("statistics").iter().map(|group| group.entries).sum()
}

#[tokio::test]
async fn rows_in_files_and_in_memory_are_counted_after_a_restart() {
    let (_, path, _scratch) = fresh();
    let disk = RocksDisk::new(RocksOptions { write_buffer: 1 << 20, ..RocksOptions::default() });
    let store = open(&disk, &path).await;
    for thousand in 0..30 {
        let mut batch = Batch::new();
        for row in 0..1_000 {
            batch.put("t", format!("{thousand:02}/{row:03}"), vec![7; 100]);
        }
        store.write(batch, Durability::Synced).await.expect("the write succeeds");
    }
    drop(store);
    assert!(!files(&path, ".sst").is_empty());
    let counted = entries(&*open(&disk, &path).await);
    assert!((27_000..40_000).contains(&counted), "{counted}");
}
