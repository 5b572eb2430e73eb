//! The commit proxy's limits.

use std::time::Duration;

use plinth_api::Target;

/// How a commit proxy is run.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// Its node's foreman, to announce itself to; none where nobody needs to find it.
    pub foreman: Option<Target>,
    /// Bounds.
    pub limits: Limits,
}

/// Bounds of batches and queues.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Transactions of a batch, 1 to 32,768.
    pub batch_transactions: u16,
    /// Bytes of keys and values of a batch, at least 1. A larger transaction is a batch by itself.
    pub batch_bytes: usize,
    /// How long a transaction waits at most for the batch under way, unless as many wait as a batch can have. Then
    /// another one begins beside it. Larger batches cost less.
    pub batch_wait: Duration,
    /// How long a batch waits at most for the clients of the previous one, while writers overlap.
    pub linger: Duration,
    /// Batches with transactions that are under way at a time, at least 1.
    pub batches: usize,
    /// Bytes of keys and values under way from which on no further batch begins, at least 1. Logs have
    /// three times `peer_timeout_ms` to sync all of them.
    pub under_way_bytes: usize,
    /// Transactions that may wait for a batch, at least 1.
    pub waiting_transactions: usize,
    /// Bytes of keys and values that may wait for a batch, at least the transaction limit.
    pub waiting_bytes: usize,
    /// Requests that may wait for a read version, at least 1.
    pub waiting_reads: usize,
    /// How long a commit may wait for admission.
    pub rate_wait: Duration,
    /// How long the proxy waits for another batch to carry the last commit to the logs' disks, before an empty one does. A lost
    /// notice delays events by as much.
    pub news_wait: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            batch_transactions: 1_000,
            batch_bytes: 1 << 20,
            batch_wait: Duration::from_millis(100),
            linger: Duration::from_millis(2),
            batches: 8,
            under_way_bytes: 8 << 20,
            waiting_transactions: 10_000,
            waiting_bytes: 64 << 20,
            waiting_reads: 20_000,
            rate_wait: Duration::from_secs(1),
            // The keeper of the lease clock probes 200 ms after its save, and would take a later empty batch for a new commit.
            news_wait: Duration::from_millis(100),
        }
    }
}
