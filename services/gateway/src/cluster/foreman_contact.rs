//! Tracks whether this gateway's foreman responds. Without it the node counts as down, although its workers still serve.

use std::time::Duration;

use plinth_api::foreman::AnnounceResponse;
use plinth_service::Context;
use tokio::sync::watch;
use tokio::time::Instant;

/// The silence after which the foreman counts as hung. The gateway announces itself every second.
const SILENCE: Duration = Duration::from_secs(10);

/// The time of the foreman's last response, or else of the gateway's start.
pub(crate) struct ForemanContact(watch::Receiver<Instant>);

impl ForemanContact {
    /// Follows the responses to the gateway's announcements.
    pub(crate) fn start(
        context: &Context,
        mut responses: watch::Receiver<Option<AnnounceResponse>>,
    ) -> ForemanContact {
        let (sender, responded_at) = watch::channel(Instant::now());
        drop(context.scope().spawn("following the foreman", async move {
            while responses.changed().await.is_ok() {
                sender.send_replace(Instant::now());
            }
        }));
        ForemanContact(responded_at)
    }

    /// Fails while the foreman has been silent for too long.
    pub(super) fn check(&self) -> Result<(), String> {
        let silence = self.0.borrow().elapsed();
        if silence < SILENCE {
            return Ok(());
        }
        let seconds = silence.as_secs();
        Err(format!("this node's foreman has not responded for {seconds} s; restart `plinth node`"))
    }
}
