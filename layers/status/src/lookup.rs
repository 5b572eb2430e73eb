//! A value that is looked up on demand, with a bound on the load that callers can put on the control plane.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The result of the last lookup. Only one lookup runs at a time, and the callers that arrive meanwhile share the next.
#[derive(Default)]
pub struct Lookup<T> {
    last: Mutex<T>,
    /// When the last completed lookup began. Locked during a lookup.
    began: tokio::sync::Mutex<Option<Instant>>,
}

impl<T: Clone> Lookup<T> {
    fn lock(&self) -> MutexGuard<'_, T> {
        self.last.lock()
    }

    /// Returns the last result without waiting, however old it is.
    pub(crate) fn last(&self) -> T {
        self.lock().clone()
    }

    /// Returns the result of a lookup that began at most `max_age` before this call, and runs `look_up` if there is none.
    /// If that yields `None`, the last result stays.
    pub async fn get(&self, max_age: Duration, look_up: impl Future<Output = Option<T>>) -> T {
        let asked = Instant::now();
        let mut began = self.began.lock().await;

        if began.is_none_or(|began| began + max_age < asked) {
            let now = Instant::now();
            if let Some(result) = look_up.await {
                *self.lock() = result;
            }
            *began = Some(now);
        }
        self.last()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn callers_share_only_a_lookup_that_began_late_enough() {
        let lookup = &Lookup::<u32>::default();
        let count = || async {
            sleep(SECOND).await;
            Some(lookup.last() + 1)
        };
        let after = |delay| async move {
            sleep(delay).await;
            lookup.get(Duration::ZERO, count()).await
        };

        let delays = [Duration::ZERO, SECOND / 4, SECOND / 2];
        assert_eq!(join_all(delays.map(after)).await, [1, 2, 2]);
        assert_eq!(lookup.get(2 * SECOND, count()).await, 2);
        assert_eq!(lookup.get(Duration::ZERO, async { None }).await, 2);
    }
}
