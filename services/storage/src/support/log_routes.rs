//! Keeps a route to each log that this storage must pop (ADR 46).
//!
//! A tag can be pulled from any of its logs, but each log keeps the tag's mutations until every storage has popped that very
//! log. A cut between two nodes would otherwise fill the disks of both, although neither has failed.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::poll_fn;
use plinth_service::{Context, KnownCoordinators};
use tokio::sync::mpsc;

/// The pause between two checks of a log. Every storage doubts a dead log, and each check connects to every coordinator.
const PAUSE: Duration = Duration::from_secs(5);
/// The doubts that may wait. Their senders repeat them, so further ones can be dropped.
const QUEUE: usize = 64;

pub(crate) struct LogRoutes {
    doubts: mpsc::Sender<Vec<String>>,
}

impl LogRoutes {
    /// Starts the task that checks the routes. It ends when this is dropped.
    pub(crate) fn start(context: &Context, coordinators: KnownCoordinators) -> LogRoutes {
        let (doubts, mut received) = mpsc::channel(QUEUE);
        let received = poll_fn(move |task| received.poll_recv(task)).boxed();
        let keeper = context.transport().clone().keep_routes(received, coordinators, PAUSE);
        drop(context.scope().spawn("keeping routes", keeper));
        LogRoutes { doubts }
    }

    /// Has the route to a log checked, and replaced if another one works.
    pub(crate) fn doubt(&self, address: &str) {
        let _ = self.doubts.try_send(vec![address.to_owned()]);
    }
}
