//! Collects the requests that go out in one message.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::yield_now;

/// With so many waiting, more are likely to be about to ask.
const BUSY: usize = 3;
/// Turns of the event loop that a busy client waits for them.
const TURNS: usize = 2;

/// Adds what is queued to `waiting`, up to `limit` in all. Waits for a first request if there is none, and never for a timer.
/// False if none will come.
pub(crate) async fn collect<T>(
    queue: &mut mpsc::Receiver<T>,
    waiting: &mut Vec<T>,
    limit: usize,
) -> bool {
    if waiting.is_empty() && queue.recv_many(waiting, limit).await == 0 {
        return false;
    }
    if waiting.len() >= BUSY {
        for _ in 0..TURNS {
            yield_now().await;
        }
    }
    drain(queue, waiting, limit);
    true
}

/// Adds what is queued to `waiting`, up to `limit` in all, without waiting.
pub(crate) fn drain<T>(queue: &mut mpsc::Receiver<T>, waiting: &mut Vec<T>, limit: usize) {
    while waiting.len() < limit
        && let Ok(request) = queue.try_recv()
    {
        waiting.push(request);
    }
}

/// Decides whether a peer's callers are served in two groups, so that this process and the peer each work on one.
///
/// Callers that are served together come back together, and the two sides would take turns at being idle. But only one
/// message is in flight, so with two groups each caller waits for two round trips. That pays only if they are short.
#[derive(Default)]
pub(crate) struct Overlap {
    /// True once any round trip has been short. Longer ones may be due to load, and the distance does not change.
    is_near: bool,
    /// True if the last message did not seem to wait for the peer's disk.
    was_quick: bool,
}

impl Overlap {
    const NEAR: Duration = Duration::from_micros(500);
    const QUICK_PER_REQUEST: Duration = Duration::from_micros(40);
    /// Fewer requests are not worth two messages.
    const BURST: usize = 24;

    pub(crate) fn record(&mut self, requests: usize, round_trip: Duration) {
        self.is_near |= round_trip <= Self::NEAR;
        self.was_quick = round_trip <= Self::QUICK_PER_REQUEST * requests as u32;
    }

    /// Returns true if waiting requests should be sent before the last group's callers can join them.
    pub(crate) fn is_worthwhile(&self) -> bool {
        self.is_near
    }

    /// Returns true if so many requests for an idle peer should be divided.
    pub(crate) fn halves(&self, requests: usize) -> bool {
        self.is_near && self.was_quick && requests >= Self::BURST
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_burst_is_halved_only_for_a_near_and_quick_peer() {
        let (mut overlap, millisecond) = (Overlap::default(), Duration::from_millis(1));
        overlap.record(64, 2 * millisecond);
        assert!(!overlap.is_worthwhile() && !overlap.halves(64), "the peer may be distant");
        overlap.record(1, millisecond / 5);
        overlap.record(64, 2 * millisecond);
        assert!(overlap.is_worthwhile() && overlap.halves(64) && !overlap.halves(8));
        overlap.record(64, 10 * millisecond);
        assert!(!overlap.halves(64), "the peer waits for its disk");
    }

    #[tokio::test]
    async fn a_lone_request_goes_at_once_and_many_wait_for_more() {
        let (sender, mut queue) = mpsc::channel(8);
        let mut waiting = Vec::new();
        sender.try_send(0).unwrap();
        assert_eq!(collect(&mut queue, &mut waiting, 4).now_or_never(), Some(true));
        waiting.extend([1, 2]);
        {
            let mut collecting = pin!(collect(&mut queue, &mut waiting, 4));
            assert_eq!(collecting.as_mut().now_or_never(), None);
            (3..5).for_each(|request| sender.try_send(request).unwrap());
            assert!(collecting.await);
        }
        assert_eq!(waiting, [0, 1, 2, 3]);
        assert_eq!(queue.try_recv(), Ok(4));
    }
}
