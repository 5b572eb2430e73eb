//! The time limit for pulls and pages, whose size the caller does not know in advance.

use std::time::Duration;

use plinth_api::CallError;
use tokio::time::Instant;

/// The longest that a limit is extended by.
const MAX_EXTENSION: Duration = Duration::from_secs(300);

/// The additional time that transfers from one peer get.
///
/// A timeout does not tell a silent peer from a large response on a slow link. The first attempt therefore has the usual
/// limit, so that the caller soon moves on to another peer. If it has to come back, each attempt gets twice as long as the
/// last, until one is long enough.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TransferLimit {
    extension: Duration,
}

impl TransferLimit {
    pub(crate) const fn is_extended(self) -> bool {
        !self.extension.is_zero()
    }

    /// Makes a call with a time limit of at least `usual`, and adjusts the next limit to its outcome.
    pub(crate) async fn run<T, F: Future<Output = Result<T, CallError>>>(
        &mut self,
        usual: Duration,
        call: impl FnOnce(Duration) -> F,
    ) -> Result<T, CallError> {
        let began = Instant::now();
        let result = call(usual + self.extension).await;

        self.extension = match &result {
            Err(error) if error.is_late() => (self.extension * 2 + usual).min(MAX_EXTENSION),
            Ok(_) if began.elapsed() > usual => self.extension,
            // Small responses come between large ones, so the extension shrinks only gradually.
            Ok(_) if self.extension >= usual => self.extension / 2,
            // Nothing is gained by waiting longer for a peer that refuses, or cannot be connected to.
            Ok(_) | Err(_) => Duration::ZERO,
        };
        result
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::TransportError;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Attempts a transfer that takes `seconds`, with a usual limit of 2 s. Returns the limit that it had, in seconds.
    async fn attempt(limit: &mut TransferLimit, seconds: u64) -> Result<u64, u64> {
        let mut given = 0;
        let call = |limit: Duration| {
            given = limit.as_secs();
            async move {
                let late = TransportError::Timeout { peer: "log".to_owned(), after_ms: 0 };
                let transfer = sleep(Duration::from_secs(seconds));
                timeout(limit, transfer).await.map_err(|_| CallError::from(late))
            }
        };
        let result = limit.run(Duration::from_secs(2), call).await;
        result.map(|()| given).map_err(|_| given)
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_grows_until_a_transfer_fits_and_shrinks_after_quick_ones() {
        let (mut limit, mut outcomes) = (TransferLimit::default(), Vec::new());
        for seconds in [7, 7, 7, 7, 0, 0, 0, 7] {
            outcomes.push(attempt(&mut limit, seconds).await);
        }
        assert_eq!(outcomes, [Err(2), Err(4), Ok(8), Ok(8), Ok(8), Ok(5), Ok(3), Err(2)]);
    }
}
