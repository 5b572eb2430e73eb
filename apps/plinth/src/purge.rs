//! Returns the allocator's free memory to the system.
//!
//! mimalloc does that only while it allocates, and seconds after the memory was freed. An idle process would thus keep it,
//! and a storage under bulk writes would keep well over 100 MiB of buffers. But purged pages must be faulted in
//! again, which costs a busy process up to a sixth of its time if it purges constantly. So this thread purges once a second,
//! and in between only if the process is large for its node and has grown. A small process is purged less often.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// The time between regular purges.
const INTERVAL: Duration = Duration::from_secs(1);
/// A process below this size has little to return.
const SMALL_KIB: u64 = 32 << 10;
/// The time between purges of a small process. Each costs about as much as a request.
const SMALL_INTERVAL: Duration = Duration::from_secs(4);
/// How often a growing process is examined in each interval.
const CHECKS: u32 = 20;
/// The intervals for which a process counts as growing. Bulk writes come in bursts.
const GROWING_INTERVALS: u32 = 30;
/// The growth since the last purge that causes another.
const GROWTH_KIB: u64 = 16 << 10;

/// A process of this size or less may grow freely.
static LARGE_KIB: AtomicU64 = AtomicU64::new(u64::MAX);

/// Sets the size above which growth is purged, from the storage engine's share.
pub(crate) fn set_engine_share(bytes: usize) {
    LARGE_KIB.store((bytes as u64 >> 10) * 3 / 2, Ordering::Relaxed);
}

/// Starts the thread. Without it, the process only keeps more memory.
pub(crate) fn start() {
    let _ = thread::Builder::new().name("purge-memory".to_owned()).spawn(run);
}

fn run() {
    let (mut purged_kib, mut growing_for) = (anonymous_kib(), 0_u32);
    loop {
        let checks = if growing_for > 0 { CHECKS } else { 1 };
        let is_small = growing_for == 0 && (1..SMALL_KIB).contains(&purged_kib);
        let interval = if is_small { SMALL_INTERVAL } else { INTERVAL };
        growing_for = growing_for.saturating_sub(1);
        for check in 1..=checks {
            thread::park_timeout(interval / checks);
            let allowed_kib = LARGE_KIB.load(Ordering::Relaxed).max(purged_kib + GROWTH_KIB);
            let has_grown = anonymous_kib() > allowed_kib;
            if has_grown {
                growing_for = GROWING_INTERVALS;
            }
            if has_grown || check == checks {
                // Forced, because the timer of an unforced purge can be lost in a race with a free.
                mimalloc::collect(true);
                purged_kib = anonymous_kib();
            }
        }
    }
}

/// Returns the resident memory that no file backs, or 0 if the system does not report it.
fn anonymous_kib() -> u64 {
    plinth_os::anonymous_memory_kib().unwrap_or(0)
}
