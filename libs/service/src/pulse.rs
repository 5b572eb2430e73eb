//! Shows a watcher in the same process that a service is alive, without a connection.
//!
//! A connection would cost both ends a system call and a wake-up ten times a second. The watcher instead reads the service's
//! state from memory, and asks the service's event loop for a sign of life. It reads the reply at its own next beat, so the
//! reply wakes nobody.

use std::time::Duration;

use futures::Stream;
use plinth_api::common::MonitorLine;
use plinth_runtime::{Runtime, Scope};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

/// How long a question may stay unanswered before the lines stop. It is asked up to one beat after the loop has blocked, so
/// a service may be busy for as long as with a monitor stream.
const BUSY_LIMIT: Duration = Duration::from_millis(900);

/// The state of a service, and a way to its event loop.
#[derive(Clone)]
pub(crate) struct Pulse {
    runtime: Runtime,
    lines: watch::Receiver<MonitorLine>,
    /// Each watcher has at most one question in this channel.
    questions: mpsc::UnboundedSender<oneshot::Sender<()>>,
}

struct Question {
    asked: Instant,
    reply: oneshot::Receiver<()>,
}

impl Pulse {
    /// Replies to watchers on the calling event loop, until the service ends.
    pub(crate) fn start(
        runtime: Runtime,
        scope: &Scope,
        lines: watch::Receiver<MonitorLine>,
    ) -> Pulse {
        let (questions, mut inbox) = mpsc::unbounded_channel::<oneshot::Sender<()>>();
        drop(scope.spawn("showing progress", async move {
            while let Some(reply) = inbox.recv().await {
                // The watcher may have left.
                let _ = reply.send(());
            }
        }));
        Pulse { runtime, lines, questions }
    }

    /// Yields the service's state at each change, and once in each `period` while its event loop turns. The stream ends with
    /// the service.
    pub(crate) fn beats(mut self, period: Duration) -> impl Stream<Item = MonitorLine> + Send {
        async_stream::stream! {
            let mut question = None;
            loop {
                let line = self.lines.borrow_and_update().clone();
                yield line;

                let next_beat = async {
                    sleep(self.runtime.until_tick(period)).await;
                    check_progress(&self.questions, &mut question).await;
                };
                tokio::select! {
                    biased;
                    changed = self.lines.changed() => if changed.is_err() { break },
                    () = self.questions.closed() => break,
                    () = next_beat => {}
                }
            }
        }
    }
}

/// Asks the next question if the `last` one has its reply. Waits only for a reply that is overdue.
async fn check_progress(
    questions: &mpsc::UnboundedSender<oneshot::Sender<()>>,
    last: &mut Option<Question>,
) {
    if let Some(question) = last.as_mut()
        && question.reply.try_recv() == Err(TryRecvError::Empty)
    {
        if question.asked.elapsed() < BUSY_LIMIT {
            return;
        }
        // This fails, as does the next question, only if the service has ended. The caller notices that.
        let _ = (&mut question.reply).await;
    }

    let (sender, reply) = oneshot::channel();
    drop(questions.send(sender));
    *last = Some(Question { asked: Instant::now(), reply });
}
