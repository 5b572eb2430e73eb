//! Bounds the memory of encoded responses that clients have not read.
//!
//! An HTTP/2 client can stall one stream by flow control while its socket stays healthy. hyper then keeps the message
//! and polls nothing of ours, so only closing the connection frees the memory. A client loses its connection after
//! [`READ_TIME`], or after [`CONTENDED_READ_TIME`] if other responses are waiting for its memory.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use plinth_runtime::Scope;
use plinth_service::{ByteBudget, HeldBytes};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// A message up to this size is not counted. The number of calls bounds such messages.
pub(super) const UNCOUNTED_BYTES: usize = 8 << 10;
/// The time in which a client must read a message. Each MiB of the message adds a second, here and below.
const READ_TIME: Duration = Duration::from_secs(30);
const CONTENDED_READ_TIME: Duration = Duration::from_secs(2);

/// The budget of all connections.
pub(super) struct UnsentBudget {
    scope: Scope,
    bytes: ByteBudget,
    /// The number of responses that are waiting for memory.
    waiting: watch::Sender<usize>,
}

/// Counts as a waiting response until it is dropped.
struct Waiting<'a>(&'a watch::Sender<usize>);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|waiting| *waiting -= 1);
    }
}

/// An encoded message, dropped when the connection has written its last byte.
struct Unsent {
    message: Vec<u8>,
    _memory: HeldBytes,
    _is_pending: oneshot::Sender<()>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

impl UnsentBudget {
    pub(super) fn new(scope: Scope, bytes: usize) -> UnsentBudget {
        UnsentBudget { scope, bytes: ByteBudget::new(bytes), waiting: watch::Sender::new(0) }
    }

    /// Waits for memory in the order of arrival. Returns `None` after [`READ_TIME`].
    pub(super) async fn reserve(&self, bytes: usize) -> Option<HeldBytes> {
        if let Some(memory) = self.bytes.try_hold(bytes) {
            return Some(memory);
        }
        self.waiting.send_modify(|waiting| *waiting += 1);
        let _waiting = Waiting(&self.waiting);
        // Boxed to keep the future of every call small.
        Box::pin(self.bytes.hold(bytes, READ_TIME)).await
    }

    /// Ties `memory` to the message, and cancels `abort` if the client at `to` does not read it in time.
    pub(super) fn track(
        &self,
        message: Vec<u8>,
        memory: HeldBytes,
        to: SocketAddr,
        abort: CancellationToken,
    ) -> Bytes {
        let (is_pending, is_sent) = oneshot::channel();
        let allowance = Duration::from_secs(message.len() as u64 >> 20);
        let mut waiting = self.waiting.subscribe();
        drop(self.scope.spawn("timing an etcd response", async move {
            let overdue = async {
                sleep(CONTENDED_READ_TIME + allowance).await;
                let _ = timeout(READ_TIME - CONTENDED_READ_TIME, waiting.wait_for(|waiting| *waiting > 0)).await;
            };
            tokio::select! {
                biased;
                _ = is_sent => {}
                () = abort.cancelled() => {}
                () = overdue => {
                    tracing::warn!(client = %to, "closing the connection of an etcd client that does not read its responses");
                    abort.cancel();
                }
            }
        }));
        Bytes::from_owner(Unsent { message, _memory: memory, _is_pending: is_pending })
    }
}
