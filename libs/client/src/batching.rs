//! Collects the requests that go out in one message.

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

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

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
