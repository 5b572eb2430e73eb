//! The thread that sends a process's heartbeats, so that they do not queue behind its work.
//!
//! A monitor stream begins on the service's own threads like any other request. Its connection then moves here. A write
//! to a socket needs no event loop until the socket is full, so the lines leave on time however busy the service is.
//!
//! This thread vouches for the service only while the service's event loop keeps turning:
//!
//! | the process is | its lines stop |
//! |---|---|
//! | busy, with turns of less than [`BUSY_LIMIT`] | never |
//! | deadlocked, blocked or in an endless loop | after [`BUSY_LIMIT`] |
//! | frozen or cut off | at once |
//!
//! A simulation has one thread, and its tasks take no time. Nothing moves there.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::OnceLock;
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_runtime::Scope;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::Context;

/// The longest turn of a service's event loop that counts as progress. Its peers wait as long for a response by default.
const BUSY_LIMIT: Duration = Duration::from_secs(1);
/// The stack of the thread. Futures are large in builds without optimisation.
const STACK_BYTES: usize = 8 << 20;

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
        let _entered = runtime().map(Runtime::enter);
        drop(scope.spawn("monitor stream", connection));
    }
}

/// The time of the last turn of a service's event loop.
pub(crate) struct LastTurn(watch::Receiver<Instant>);

impl LastTurn {
    /// Waits until the service has made progress recently.
    pub(crate) async fn until_recent(&mut self) {
        // This fails only if the service has ended, which also ends the stream.
        let _ = self.0.wait_for(|turn| turn.elapsed() < BUSY_LIMIT).await;
    }
}

/// Moves the connection of the calling handler to the heartbeat thread, and checks the service's progress once in each
/// `period`. The response must be the connection's last.
///
/// Returns `None` if the connection cannot move, as in a simulation or with HTTP/2.
pub(crate) fn move_connection(context: &Context, period: Duration) -> Option<LastTurn> {
    SHOULD_MOVE.try_with(|should_move| should_move.set(true)).ok()?;

    let (turns, last_turn) = watch::channel(Instant::now());
    let clock = context.runtime().clone();
    drop(context.scope().spawn("reporting progress", async move {
        while turns.send(Instant::now()).is_ok() {
            sleep(clock.until_tick(period)).await;
        }
    }));
    Some(LastTurn(last_turn))
}
