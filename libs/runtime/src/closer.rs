//! Closes a service's stores on a thread of their own, after the service has ended.
//!
//! Closing a store flushes it and waits for its threads. That would otherwise happen in whichever task drops the last
//! reference, and stop an event loop that other services share.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The first and the longest pause between two checks for other references.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_secs(1);

type Close = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(crate) struct Closer {
    resources: Mutex<Vec<Close>>,
    done: CancellationToken,
}

impl Closer {
    pub(crate) fn add<T: ?Sized + Send + Sync + 'static>(&self, resource: Arc<T>) {
        self.resources.lock().push(Box::new(move || {
            // The service's tasks drop their references at their next turn, and a blocking read when it returns.
            let mut pause = FIRST_PAUSE;
            while Arc::strong_count(&resource) > 1 {
                std::thread::park_timeout(pause);
                pause = (pause * 2).min(MAX_PAUSE);
            }
        }));
    }

    /// Begins to close all resources.
    pub(crate) fn close(&self) {
        let done = self.done.clone().drop_guard();
        let resources = std::mem::take(&mut *self.resources.lock());
        if resources.is_empty() {
            return;
        }

        // If the system refuses the thread, the last user of each resource closes it.
        let _ = std::thread::Builder::new().name("closing".to_owned()).spawn(move || {
            resources.into_iter().for_each(|close| close());
            drop(done);
        });
    }

    pub(crate) async fn closed(&self) {
        self.done.cancelled().await;
    }
}
