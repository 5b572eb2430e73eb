//! The `plinth` executable.

mod purge;

use std::process::ExitCode;
use std::sync::Arc;

use plinth_store_rocksdb::{RocksDisk, RocksOptions};

/// A request makes many small allocations, which mimalloc serves faster than glibc. It also replaces `malloc` for RocksDB.
/// glibc keeps freed memory in the arena that it came from, so a block cache filled by several threads takes twice its size.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    purge::start();
    plinth::main(|memory| {
        purge::set_engine_share(memory);
        Arc::new(RocksDisk::new(RocksOptions {
            warm_table: Some(plinth_storage::format::tables::USER),
            blob_table: Some(plinth_storage::format::tables::VALUES),
            ..RocksOptions::with_memory(memory)
        }))
    })
}
