//! Keeps one copy of the bytes that several streams have yet to send.
//!
//! One event goes to every watcher of its key. With a copy for each, a few hundred watchers that do not read would fill the
//! budget many times over, and the others would wait until each of them had been disconnected in turn.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::memory::{Outgoing, Reservation, ResponseBudget};

/// The unsent messages by their content. A clone is the same set.
#[derive(Clone, Default)]
pub struct SharedMessages(Arc<Mutex<BTreeMap<Bytes, Weak<SharedMessage>>>>);

struct SharedMessage {
    encoded: Bytes,
    _memory: Reservation,
    set: SharedMessages,
}

/// One stream's reference to a message.
struct Holder(Arc<SharedMessage>);

impl SharedMessages {
    fn messages(&self) -> MutexGuard<'_, BTreeMap<Bytes, Weak<SharedMessage>>> {
        self.0.lock()
    }

    /// Returns bytes equal to `encoded`, which count against `budget` once however many responses hold them. They are
    /// counted without waiting, so the caller must have reserved as much, and release that afterwards.
    pub fn attach(
        &self,
        outgoing: &Arc<Outgoing>,
        budget: &ResponseBudget,
        encoded: Bytes,
    ) -> Bytes {
        let mut messages = self.messages();
        let message = messages.get(&encoded).and_then(Weak::upgrade).unwrap_or_else(|| {
            let mut memory = budget.empty(Duration::ZERO);
            memory.settle(encoded.len());
            let message =
                SharedMessage { encoded: encoded.clone(), _memory: memory, set: self.clone() };
            let message = Arc::new(message);

            // An entry that is being dropped would keep its own copy as the key.
            messages.remove(&encoded);
            messages.insert(encoded, Arc::downgrade(&message));
            message
        });
        drop(messages);

        // Every holder must give way if others wait for the memory.
        outgoing.hold(Bytes::from_owner(Holder(message)), budget.empty(Duration::ZERO))
    }
}

impl AsRef<[u8]> for Holder {
    fn as_ref(&self) -> &[u8] {
        &self.0.encoded
    }
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        // Another thread may have entered the same content again.
        let mut messages = self.set.messages();
        if messages.get(&self.encoded).is_some_and(|entry| entry.strong_count() == 0) {
            messages.remove(&self.encoded);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use plinth_service::{StallPolicy as _, Urgency};

    use super::*;

    const SIZE: usize = 32 << 10;
    const WAIT: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn unread_copies_of_a_message_take_its_memory_once() {
        let (shared, budget) = (SharedMessages::default(), ResponseBudget::new(4 * SIZE));
        let streams: Vec<_> = (0..100).map(|_| Outgoing::pausable()).collect();
        let send = |outgoing: &Arc<Outgoing>, byte: u8| {
            let _room = budget.take(SIZE, WAIT).now_or_never().expect("it need not wait").unwrap();
            let sent = shared.attach(outgoing, &budget, vec![byte; SIZE].into());
            assert_eq!(sent, vec![byte; SIZE]);
            sent
        };

        let mut unread: Vec<_> =
            streams.iter().flat_map(|it| [send(it, 1), send(it, 2), send(it, 3)]).collect();
        drop(send(&Outgoing::pausable(), 4));

        // The memory returns with the last holder, so all of them are asked to give way.
        let mut waiting = pin!(budget.take(4 * SIZE, WAIT));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(streams.iter().all(|it| it.urgency() == Urgency::High));
        unread.truncate(1);
        assert!(waiting.as_mut().now_or_never().is_none());

        drop(unread);
        waiting.now_or_never().unwrap().unwrap();
        assert!(shared.messages().is_empty());
        assert!(streams.iter().all(|it| it.urgency() == Urgency::None));
    }
}
