//! Recognizes `etcdctl endpoint health`, which reads the key `health` and then lists the alarms on the same connection.
//!
//! That command fails if there is any alarm, because etcd then refuses requests. Plinth serves with a damaged replica or one
//! full disk, and a probe that failed for those would restart every gateway. `etcdctl alarm list` must still show them, and
//! sends the same request, so only the preceding read tells the two apart.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const KEY: &[u8] = b"health";
/// The longest time between the two calls of a check. It is the default time limit of `etcdctl`.
const DURATION: Duration = Duration::from_secs(5);

/// The connections that have just read the key.
#[derive(Default)]
pub(super) struct HealthChecks(Mutex<BTreeMap<SocketAddr, Instant>>);

impl HealthChecks {
    pub(super) fn note_read(&self, connection: SocketAddr, key: &[u8]) {
        if key == KEY {
            let mut checks = self.0.lock();
            checks.retain(|_, began| began.elapsed() < DURATION);
            checks.insert(connection, Instant::now());
        }
    }

    /// Returns true if a list of alarms on this connection completes a check.
    pub(super) fn finish(&self, connection: SocketAddr) -> bool {
        let began = self.0.lock().remove(&connection);
        began.is_some_and(|began| began.elapsed() < DURATION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_next_list_on_the_same_connection_completes_a_check() {
        let checks = HealthChecks::default();
        let [here, there] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));

        checks.note_read(here, KEY);
        checks.note_read(there, b"other");
        assert_eq!([there, here, here].map(|it| checks.finish(it)), [false, true, false]);

        checks.note_read(here, KEY);
        tokio::time::advance(DURATION).await;
        assert!(!checks.finish(here));
    }
}
