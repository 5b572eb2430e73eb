//! The `plinth` executable.

use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use plinth_store_rocksdb::{RocksDisk, RocksOptions};

/// A request makes many small allocations, which mimalloc serves faster than glibc. It also replaces `malloc` for RocksDB.
/// glibc keeps freed memory in the arena that it came from, so a block cache filled by several threads takes twice its size.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The same as mimalloc's own delay.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns free memory to the system. mimalloc does that only while it allocates, so a process that falls idle would keep
/// it. A shorter delay is no remedy: a busy process then spends up to a sixth of its time faulting the same pages in again.
fn purge_free_memory() {
    loop {
        thread::park_timeout(PURGE_INTERVAL);
        // mimalloc ignores a thread that has never allocated.
        drop(std::hint::black_box(Box::new(0_u8)));
        #[expect(unsafe_code, reason = "`mi_collect` has no preconditions, and no safe binding")]
        unsafe {
            // Forced, because the timer of an unforced purge can be lost in a race with a free.
            libmimalloc_sys::mi_collect(true);
        }
    }
}

fn main() -> ExitCode {
    // Without this thread, the process only keeps more memory.
    let _ = thread::Builder::new().name("purge-memory".to_owned()).spawn(purge_free_memory);
    plinth::main(|memory| {
        let warm_table = Some(plinth_storage::tables::USER);
        Arc::new(RocksDisk::new(RocksOptions { warm_table, ..RocksOptions::with_memory(memory) }))
    })
}
