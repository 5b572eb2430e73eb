//! A storage's limits.

use std::path::PathBuf;
use std::time::Duration;

use plinth_api::Target;
use plinth_store::ScanLimit;

use crate::format::value_files::FileLimits;

/// How a storage is run.
#[derive(Clone, Debug)]
pub struct Config {
    /// Its directory. Made only once the cluster's id is known.
    pub directory: PathBuf,
    /// Its node's foreman, to announce itself to; none where nobody needs to find it.
    pub foreman: Option<Target>,
    /// Bounds.
    pub limits: Limits,
}

/// Bounds of what is waited for and kept in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Requests that may wait for the driver.
    pub commands: usize,
    /// Reads that may wait for a version, and as many questions for the configuration.
    pub waiting: usize,
    /// Watches that may wait.
    pub watches: usize,
    /// How long a read waits for a version that has not arrived.
    pub read_wait: Duration,
    /// Keys and ranges of one read.
    pub read_parts: usize,
    /// Bytes that one read answers with, about; ranges are then cut short.
    pub read_bytes: usize,
    /// Bytes of all large responses that have been read and not yet sent.
    pub response_bytes: usize,
    /// How long changes of user data, and the mere passing of versions, may wait before they are
    /// made durable. The system shard's changes never wait.
    pub flush_delay: Duration,
    /// Bytes made durable at a time, about.
    pub flush_bytes: usize,
    /// Longer values are appended to files.
    pub filed_bytes: usize,
    /// The size of such a file, about.
    pub value_file_bytes: u32,
    /// The history indexes one of this many overwrites of a key. An old read of the key needs up to as many chunks.
    pub index_interval: u64,
    /// Bytes of versions in memory, about. Above them durable ones are dropped before their time, and
    /// nothing more is pulled until the disk has taken what is committed.
    pub window_bytes: usize,
    /// The maximum number of keys that one transaction's range deletions remove one by one. A larger range is removed as a
    /// whole: it yields one change, and cannot be read at older versions.
    pub clear_keys: usize,
    /// The maximum bytes of keys that those deletions remove one by one.
    pub clear_bytes: usize,
    /// A range with more keys on disk is deleted in slices of this many, between which other requests are served. At least 1.
    pub slice_keys: usize,
    /// A pause after each slice, with which tests keep a deletion unfinished. Its watchers wait for all pauses.
    pub slice_pause: Duration,
    /// The maximum bytes of replaced values that one transaction brings from the disk into the history.
    pub replaced_bytes: usize,
    /// How long a log may wait before it answers that there is nothing new.
    pub pull_wait: Duration,
    /// The pause between two pulls of a tag that no request reads or watches.
    pub pull_pause: Duration,
    /// The pause between two pops of the system tag at a log. Each costs the log a write, and that tag holds next to nothing.
    pub pop_pause: Duration,
    /// Bytes that a log is asked for at a time, about.
    pub pull_bytes: u64,
    /// How long a log may take, beyond what it was asked to wait. A pull or page that takes longer gets more time when it
    /// is repeated.
    pub peer_timeout: Duration,
    /// Bytes of a page of a copy, about, given or taken. Only pages of the default size bypass the source's caches.
    pub page_bytes: usize,
    /// Newcomers that may wait for a page.
    pub pages: usize,
    /// The bytes that one step of the replica check's scrub reads, about.
    pub scrub_bytes: usize,
    /// The pause after every log has failed; it grows up to sixteenfold.
    pub retry_delay: Duration,
}

impl Limits {
    /// Returns the limits of the value files.
    #[must_use]
    pub fn file_limits(&self) -> FileLimits {
        FileLimits { value_bytes: self.filed_bytes, file_bytes: self.value_file_bytes }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            commands: 1_024,
            waiting: 4_096,
            watches: 10_000,
            read_wait: Duration::from_secs(1),
            read_parts: 10_000,
            read_bytes: 4 << 20,
            response_bytes: 32 << 20,
            flush_delay: Duration::from_millis(250),
            flush_bytes: 16 << 20,
            filed_bytes: 256,
            value_file_bytes: 32 << 20,
            index_interval: 8,
            window_bytes: 512 << 20,
            clear_keys: 128_000,
            clear_bytes: 32 << 20,
            slice_keys: 1_024,
            slice_pause: Duration::ZERO,
            replaced_bytes: 256 << 20,
            pull_wait: Duration::from_secs(1),
            pull_pause: Duration::from_millis(25),
            pop_pause: Duration::from_millis(400),
            // Applying more at once would hold up reads.
            pull_bytes: 1 << 20,
            peer_timeout: Duration::from_secs(1),
            page_bytes: ScanLimit::BULK.bytes,
            pages: 64,
            scrub_bytes: 4 << 20,
            retry_delay: Duration::from_millis(50),
        }
    }
}
