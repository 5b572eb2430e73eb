//! The reported version comes from a header, so it could differ from the library that was linked.

use plinth_store_rocksdb::ROCKSDB_VERSION;

#[tokio::test]
async fn the_reported_version_is_that_of_the_linked_library() {
    let (disk, path, _scratch) = crate::fresh();
    let _store = crate::open(&*disk, &path).await;
    let files = crate::files(&path, "");
    let options = files.iter().find(|file| file.to_string_lossy().contains("/OPTIONS-"));
    let options = std::fs::read_to_string(options.expect("RocksDB records its options"));
    let options = options.expect("the file is readable");
    let linked = options.lines().find_map(|line| line.trim().strip_prefix("rocksdb_version="));
    assert_eq!(linked, Some(ROCKSDB_VERSION));
}
