//! Resets one HTTP/2 stream from outside its task.
//!
//! hyper offers no handle for a stream, and does not poll a body while the client's window is closed. But each stream has a
//! task, and when that task ends early, h2 discards the stream's unsent data and sends `RST_STREAM` with `CANCEL`.

use std::cell::RefCell;
use std::future::poll_fn;
use std::task::Poll;

use futures::FutureExt as _;
use tokio::sync::oneshot;

tokio::task_local! {
    static SIGNAL: RefCell<Option<oneshot::Receiver<()>>>;
}

/// Resets its stream when it is dropped.
pub(super) struct ResetGuard {
    _signal: oneshot::Sender<()>,
}

impl ResetGuard {
    /// Returns the guard of the stream whose task calls this, or `None` for an HTTP/1 request.
    pub(super) fn of_current_stream() -> Option<ResetGuard> {
        let (sender, receiver) = oneshot::channel();
        SIGNAL.try_with(|signal| *signal.borrow_mut() = Some(receiver)).ok()?;
        Some(ResetGuard { _signal: sender })
    }
}

/// Runs the task of a stream until it ends, or its [`ResetGuard`] is dropped.
pub(super) fn until_reset(stream: impl Future<Output = ()>) -> impl Future<Output = ()> {
    let reset = poll_fn(|task| {
        SIGNAL.with(|signal| match signal.borrow_mut().as_mut() {
            Some(signal) => signal.poll_unpin(task).map(drop),
            None => Poll::Pending,
        })
    });

    // The stream is polled first, because it may install the signal.
    SIGNAL.scope(RefCell::default(), async move {
        tokio::select! {
            biased;
            () = stream => {}
            () = reset => {}
        }
    })
}
