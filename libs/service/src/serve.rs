//! Connections: accepted from the runtime's network, bounded, each a task of the scope.

mod protocols;
mod streams;
#[cfg(test)]
mod tests;
mod unread_body;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use plinth_runtime::Listener;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::protocols::Protocols;
pub use self::protocols::{LATE_FRAMES, StreamExecutor};
use crate::Context;
use crate::connections::{CONNECTIONS, Connections};

/// The pause after an error of accepting, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A running server.
pub(crate) struct Server {
    accepting: JoinHandle<Option<()>>,
    connections: Connections,
}

/// Serves what the listener accepts, in the service's scope.
pub(crate) fn serve(context: &Context, listener: Listener, router: Router) -> Server {
    let connections = context.connections().clone();
    let accepting = accept(context.clone(), listener, router, connections.clone());
    let accepting = context.scope().spawn("accepting connections", accepting);
    Server { accepting, connections }
}

impl Server {
    /// Takes no more connections, and gives the open ones this long to finish what they are at.
    pub(crate) async fn drain(self, limit: Duration) {
        self.connections.closing.cancel();
        let all = u32::try_from(CONNECTIONS).unwrap_or(u32::MAX);
        let finished = async {
            // The socket is closed once this task has ended, whichever way it did.
            let _ = self.accepting.await;
            // The semaphore is never closed.
            let _ = self.connections.slots.acquire_many(all).await;
        };
        // Connections that take longer are cut off.
        let _ = timeout(limit, finished).await;
    }
}

async fn accept(
    context: Context,
    mut listener: Listener,
    router: Router,
    Connections { closing, slots }: Connections,
) {
    let mut failing = false;
    let scope = context.scope().clone();
    let protocols = Arc::new(Protocols::new(scope.clone(), router, context.runtime().is_real()));
    loop {
        let accepted = async {
            let slot = Arc::clone(&slots).acquire_owned().await;
            (slot, listener.accept().await)
        };
        let accepted = tokio::select! {
            biased;
            () = closing.cancelled() => return,
            accepted = accepted => accepted,
        };
        match accepted {
            (Ok(slot), Ok((stream, from))) => {
                failing = false;
                let (protocols, closing) = (Arc::clone(&protocols), closing.clone());
                drop(scope.spawn("connection", async move {
                    if let Err(error) = protocols.serve(stream, from, &closing).await {
                        // A caller that goes away, or is slow, is no event here.
                        tracing::debug!(%error, "a connection ended with an error");
                    }
                    drop(slot);
                }));
            }
            (Err(_), _) => return,
            (Ok(_), Err(error)) => {
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!(%error, "connections can't be accepted now");
                }
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
