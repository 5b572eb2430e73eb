//! The thread that sends a process's heartbeats, so that they do not queue behind its work.
//!
//! A monitor stream begins on the service's own threads like any other request. Its connection then moves here. A write
//! to a socket needs no event loop until the socket is full, so the lines leave on time however busy the service is.
//!
//! `pulse` decides whether a line is due.
//!
//! A simulation has one thread, and its tasks take no time. Nothing moves there.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::OnceLock;
use std::task::Poll;

use futures::future::BoxFuture;
use plinth_runtime::{STACK_BYTES, Scope};
use tokio::runtime::{Builder, Runtime};

tokio::task_local! {
    /// True once the connection of this task carries a monitor stream.
    static SHOULD_MOVE: Cell<bool>;
}

/// Returns the thread's runtime, which starts at the first call. Without one, heartbeats stay with their service.
fn runtime() -> Option<&'static Runtime> {
    static RUNTIME: OnceLock<Option<Runtime>> = OnceLock::new();
    let start = || {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("heartbeats").thread_stack_size(STACK_BYTES);
        let started = builder.enable_time().build();
        started
            .inspect_err(|error| tracing::warn!(%error, "cannot start the heartbeat thread"))
            .ok()
    };
    RUNTIME.get_or_init(start).as_ref()
}

/// Serves a connection until it ends or has moved to the heartbeat thread.
pub(crate) async fn serve_movable(scope: Scope, mut connection: BoxFuture<'static, ()>) {
    let until_move = poll_fn(|task| match connection.as_mut().poll(task) {
        Poll::Ready(()) => Poll::Ready(false),
        Poll::Pending if SHOULD_MOVE.with(Cell::get) => Poll::Ready(true),
        Poll::Pending => Poll::Pending,
    });

    if SHOULD_MOVE.scope(Cell::new(false), until_move).await {
        match runtime() {
            Some(runtime) => scope.spawn_on(runtime.handle(), "monitor stream", connection),
            None => connection.await,
        }
    }
}

/// Moves the connection of the calling handler to the heartbeat thread. The response must be the connection's last.
pub(crate) fn move_connection() {
    // A connection cannot move in a simulation, or with HTTP/2.
    let _ = SHOULD_MOVE.try_with(|should_move| should_move.set(true));
}
