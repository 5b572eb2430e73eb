//! Ends a lease before its time.

use std::time::Duration;

use plinth_api::leases::LeaseId;
use plinth_api::{ErrorCode, Problem};
use plinth_expiry::leases::{Leftover, Revocation, remove_keys, revoke};
use tokio::time::sleep;

use crate::attempts::Deadline;
use crate::database::Database;
use crate::error::ClientError;

/// The longest pause before a revocation retries after a conflict.
const RETRY: Duration = Duration::from_millis(10);
/// The longest pause once the lease is closed. A conflict then usually means that the leader is removing the same keys.
const YIELD: Duration = Duration::from_millis(200);

impl Database {
    /// Ends a lease before its time, and returns once its keys are removed. Returns false if the lease and its keys
    /// were gone already, or if a concurrent expiry or revocation came first.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `deadline_exceeded` if the lease has ended but some keys remain after `within`.
    /// The gateways then remove them, and another call waits for that. Otherwise as [`Database::run`].
    pub async fn revoke_lease(&self, id: LeaseId, within: Duration) -> Result<bool, ClientError> {
        let deadline = Deadline::after(within);
        let mut is_contended = false;
        let Revocation { was_open, leftover } = loop {
            match revoke(self, id, is_contended, deadline.at).await {
                Ok(Some(revocation)) => break revocation,
                Ok(None) => return Ok(false),
                Err(error) => {
                    is_contended |= matches!(error, ClientError::Conflict);
                    self.pause_to_retry(error, RETRY, deadline).await?;
                }
            }
        };

        self.remove_leftover(leftover, is_contended, deadline).await.map_err(|_| {
            let detail = format!(
                "lease {id} has ended, and its keys are still being removed: repeat the request to wait for them"
            );
            ClientError::Refused(Box::new(Problem::new(ErrorCode::DeadlineExceeded, detail)))
        })?;

        // A call that found the lease closed at its first attempt repeats an earlier one, and reports that one's success.
        Ok(was_open || !is_contended)
    }

    /// Removes the remaining keys of a closed lease.
    async fn remove_leftover(
        &self,
        mut leftover: Leftover,
        mut is_contended: bool,
        deadline: Deadline,
    ) -> Result<(), ClientError> {
        while let Leftover::Keys { due, from, .. } = &leftover {
            match remove_keys(self, *due, from, is_contended, deadline.at).await {
                Ok(rest) => leftover = rest,
                Err(error) => {
                    is_contended |= matches!(error, ClientError::Conflict);
                    self.pause_to_retry(error, YIELD, deadline).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the error unless another attempt may succeed before the deadline.
    async fn pause_to_retry(
        &self,
        error: ClientError,
        pause: Duration,
        deadline: Deadline,
    ) -> Result<(), ClientError> {
        if !error.is_retryable() || deadline.left() <= pause {
            return Err(error);
        }
        sleep(pause / 2 + self.jitter(pause / 2)).await;
        Ok(())
    }
}
