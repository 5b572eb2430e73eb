//! Tracks whether this gateway's foreman responds. Without it the node counts as down, although its workers still serve.
//!
//! A short silence fails `/rejoined`, which only holds up a rollout. Failing `/livez` gets the node killed, so that takes more
//! evidence: a foreman that is too busy for the announcements' time limit of a second must still pass.

use std::pin::pin;
use std::time::Duration;

use plinth_api::foreman::{ANNOUNCE, AnnounceResponse, Announcement};
use plinth_api::{CallError, Target};
use plinth_service::Context;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// The silence after which the foreman is in doubt. The gateway announces itself every second.
const SILENCE: Duration = Duration::from_secs(10);
/// The time that a foreman in doubt has for one response, before it counts as hung.
const LAST_CHANCE: Duration = Duration::from_secs(15);
/// The pause after a request to a foreman in doubt has failed.
const RETRY: Duration = Duration::from_secs(1);

/// The time of the foreman's last response, or else of the gateway's start.
pub struct ForemanContact(watch::Receiver<Instant>);

impl ForemanContact {
    /// Follows the responses to the gateway's announcements, and keeps the gateway's liveness up to date.
    pub fn start(
        context: &Context,
        foreman: Target,
        mut responses: watch::Receiver<Option<AnnounceResponse>>,
    ) -> ForemanContact {
        let (sender, responded_at) = watch::channel(Instant::now());
        drop(context.scope().spawn("following the foreman", async move {
            while responses.changed().await.is_ok() {
                sender.send_replace(Instant::now());
            }
        }));

        let (own, responses) = (context.clone(), responded_at.clone());
        drop(context.scope().spawn("judging the foreman", async move {
            judge(responses, || responds(&own, &foreman), |result| own.set_liveness(result)).await;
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

/// Makes an announcement with a long time limit. Unlike a probe, that also needs the foreman's main loop.
async fn responds(context: &Context, foreman: &Target) -> bool {
    let announcement = Announcement::new(context.service().name, context.pid().clone(), None);
    match context.peers().call(foreman, &ANNOUNCE, &announcement, None, LAST_CHANCE).await {
        Ok(_) => true,
        Err(error) => matches!(error, CallError::Problem(_)) && !error.is_late(),
    }
}

/// Reports an error for as long as the foreman has responded neither to the regular announcements nor to `responds`.
async fn judge<F: Future<Output = bool>>(
    mut responses: watch::Receiver<Instant>,
    responds: impl Fn() -> F,
    report: impl Fn(Result<(), String>),
) {
    loop {
        let patient = async {
            sleep(SILENCE).await;
            while !responds().await {
                sleep(RETRY).await;
            }
        };
        let mut response = pin!(async {
            tokio::select! {
                biased;
                Ok(()) = responses.changed() => {}
                () = patient => {}
            }
        });

        let limit = SILENCE + LAST_CHANCE;
        if timeout(limit, response.as_mut()).await.is_err() {
            let seconds = limit.as_secs();
            report(Err(format!(
                "this node's foreman has not responded for more than {seconds} s; restart `plinth node`"
            )));
            response.await;
        }
        report(Ok(()));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Returns true if a foreman whose responses all take `seconds` fails the probe within ten minutes.
    async fn counts_as_hung(seconds: u64) -> bool {
        let (_regular, responses) = watch::channel(Instant::now());
        let takes = Duration::from_secs(seconds);
        let responds = || async move { timeout(LAST_CHANCE, sleep(takes)).await.is_ok() };
        let has_failed = Cell::new(false);
        let report =
            |result: Result<(), String>| has_failed.set(has_failed.get() || result.is_err());

        let judging = judge(responses, responds, report);
        assert!(timeout(Duration::from_secs(600), judging).await.is_err());
        has_failed.get()
    }

    #[tokio::test(start_paused = true)]
    async fn a_foreman_that_is_too_slow_for_announcements_is_not_hung() {
        assert!(!counts_as_hung(2).await);
        assert!(!counts_as_hung(14).await);
        assert!(counts_as_hung(3_600).await);
    }
}
