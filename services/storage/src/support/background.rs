//! Work that runs beside the driver: disk operations, and tasks that call other services.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, pending};
use futures::stream::FuturesUnordered;
use plinth_service::Context;
use tokio::task::JoinHandle;

/// The disk operations that one part has begun. They may finish in any order.
pub(crate) struct InFlight<T>(FuturesUnordered<BoxFuture<'static, T>>);

impl<T> InFlight<T> {
    pub(crate) fn new() -> Self {
        InFlight(FuturesUnordered::new())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn push(&mut self, operation: impl Future<Output = T> + Send + 'static) {
        self.0.push(Box::pin(operation));
    }

    /// Waits for an operation to finish, and forever if there is none. Cancelling the wait loses nothing.
    pub(crate) async fn next(&mut self) -> T {
        // Most queues are empty most of the time, and polling one costs atomic operations.
        if !self.0.is_empty()
            && let Some(output) = self.0.next().await
        {
            return output;
        }
        pending().await
    }
}

/// A task that is aborted when this handle is dropped.
pub(crate) struct Task(JoinHandle<Option<()>>);

impl Task {
    pub(crate) fn spawn(
        context: &Context,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Task {
        Task(context.scope().spawn(name, task))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns the pause after a round of failures. It doubles with each round, up to 16 times `first`.
pub(crate) fn backoff(first: Duration, round: usize) -> Duration {
    first.saturating_mul(1 << round.saturating_sub(1).min(4))
}
