//! The bounds on the time and the memory of a gateway's requests.

use std::time::Duration;

/// The limits that the requests of both APIs share.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How long a request may take before it is answered as unavailable.
    pub deadline: Duration,
    /// Requests for data that may be in flight at a time.
    pub requests: usize,
    /// Open watches that stand alone, as those of the HTTP API do.
    pub watches: usize,
    /// Open watches in groups, such as the streams of etcd's API.
    pub grouped_watches: usize,
    /// Bytes of keys and values in all responses that have more than one.
    pub answer_bytes: usize,
    /// Bytes of changes that all range watches together may buffer or be fetching.
    pub watch_bytes: usize,
    /// Bytes of large request bodies held at a time.
    pub body_bytes: usize,
    /// How long history stays held for a long read that makes no progress.
    pub hold_timeout: Duration,
}

impl Limits {
    /// Returns how long a request may wait for its user's rate limits. `timeout` is the client's,
    /// if it has named one.
    pub(crate) fn rate_wait(&self, timeout: Option<Duration>) -> Duration {
        timeout.map_or(self.deadline, |timeout| timeout.min(self.deadline)) / 5 * 4
    }

    /// Returns how long a request may wait for a slot. A call of etcd's API needs two.
    pub fn slot_wait(&self, timeout: Option<Duration>) -> Duration {
        self.rate_wait(timeout) / 2
    }
}
