//! How long calls that wait bear with a cluster that they cannot reach.

use std::time::Duration;

use plinth_etcd::Status;
use tokio::time::{Instant, sleep};

use super::error::{Error, cut_off};

/// Longer than a recovery, so that none ends a call. After this, the client should try another gateway.
pub(super) const PATIENCE: Duration = Duration::from_secs(15);
/// The pause before a retry.
pub(super) const RETRY: Duration = Duration::from_millis(250);

/// Repeats a step while it fails for a passing reason. The step must be safe to repeat after an unknown outcome.
pub(super) fn patiently<T, F>(step: impl FnMut() -> F) -> impl Future<Output = Result<T, Error>>
where
    F: Future<Output = Result<T, Error>>,
{
    repeat(step, |status| is_outage(status) || *status == Status::TOO_MANY_REQUESTS)
}

/// As [`patiently`], for the first step of a call, which overload refuses at once.
pub(super) fn through_outages<T, F>(
    step: impl FnMut() -> F,
) -> impl Future<Output = Result<T, Error>>
where
    F: Future<Output = Result<T, Error>>,
{
    repeat(step, is_outage)
}

fn is_outage(status: &Status) -> bool {
    *status == Status::NO_LEADER || *status == Status::TIMEOUT
}

async fn repeat<T, F>(
    mut step: impl FnMut() -> F,
    is_passing: fn(&Status) -> bool,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let began = Instant::now();
    loop {
        let error = match step().await {
            Ok(result) => return Ok(result),
            Err(error) => error,
        };
        let status = error.status();
        if !is_passing(status) {
            return Err(error);
        }
        if began.elapsed() >= PATIENCE {
            return Err(if *status == Status::NO_LEADER { cut_off() } else { error });
        }
        sleep(RETRY).await;
    }
}
