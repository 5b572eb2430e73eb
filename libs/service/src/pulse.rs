//! The heartbeats of a service, which another thread produces on its behalf.
//!
//! The heartbeat thread writes them to a monitor stream, and a watcher in the same process reads them directly. Neither
//! wakes the service. They only check that none of its tasks is stuck, so a long queue of work is not taken for a failure:
//!
//! | the service is | its heartbeats stop |
//! |---|---|
//! | busy, and its tasks yield within [`BUSY_LIMIT`] | never |
//! | blocked or in an endless loop, or another task is so on its event loop | after [`BUSY_LIMIT`] |
//! | frozen or cut off | at once |

use std::time::Duration;

use futures::Stream;
use plinth_api::common::MonitorLine;
use plinth_runtime::{Runtime, Scope};
use tokio::sync::watch;
use tokio::time::sleep;

/// The longest step of a task that counts as progress. A service's peers wait as long for a response by default.
const BUSY_LIMIT: Duration = Duration::from_secs(1);

/// The state of a service, and the scope of its tasks.
#[derive(Clone)]
pub(crate) struct Pulse {
    runtime: Runtime,
    scope: Scope,
    lines: watch::Receiver<MonitorLine>,
}

impl Pulse {
    pub(crate) fn new(
        runtime: Runtime,
        scope: Scope,
        lines: watch::Receiver<MonitorLine>,
    ) -> Pulse {
        Pulse { runtime, scope, lines }
    }

    /// Yields the service's state at each change, and once in each `period` unless the service is stuck. The stream ends with
    /// the service.
    pub(crate) fn beats(self, period: Duration) -> impl Stream<Item = MonitorLine> + Send {
        let Pulse { runtime, scope, mut lines } = self;
        async_stream::stream! {
            loop {
                let line = lines.borrow_and_update().clone();
                let is_last = line.exit.is_some();
                yield line;
                if is_last {
                    break;
                }

                let next_beat = async {
                    sleep(runtime.until_tick(period)).await;
                    while scope.blocked_for() >= BUSY_LIMIT {
                        sleep(period / 10).await;
                    }
                };
                tokio::select! {
                    biased;
                    changed = lines.changed() => if changed.is_err() { break },
                    () = scope.ended() => break,
                    () = next_beat => {}
                }
            }
        }
    }
}
