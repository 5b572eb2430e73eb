//! Ends a lease before its time.

use std::time::Duration;

use plinth_api::leases::LeaseId;
use plinth_api::{ErrorCode, Problem};
use plinth_expiry::Cluster;
use plinth_expiry::leases::{Leftover, Revocation, remove_keys, revoke};
use plinth_runtime::Runtime;
use tokio::time::sleep;

use crate::attempts::{Deadline, jitter};
use crate::error::ClientError;

/// The longest pause before a revocation retries after a conflict.
const RETRY: Duration = Duration::from_millis(10);
/// The longest pause once the lease is closed. A conflict then usually means that the leader is removing the same keys.
const YIELD: Duration = Duration::from_millis(200);

/// Closes a lease and removes its keys. Returns false if another call or the expiry has ended it.
pub(crate) async fn revoke_lease<C: Cluster<Error = ClientError>>(
    cluster: &C,
    id: LeaseId,
    within: Duration,
) -> Result<bool, ClientError> {
    let deadline = Deadline::after(within);
    let mut is_contended = false;
    let Revocation { was_open, leftover } = loop {
        match revoke(cluster, id, is_contended, deadline.at).await {
            Ok(Some(revocation)) => break revocation,
            Ok(None) => return Ok(false),
            Err(error) => {
                is_contended |= matches!(error, ClientError::Conflict);
                pause_to_retry(cluster.runtime(), error, RETRY, deadline).await?;
            }
        }
    };

    remove_leftover(cluster, leftover, is_contended, deadline).await.map_err(|_| {
        let detail = format!(
            "lease {id} has ended, and its keys are still being removed: repeat the request to wait for them"
        );
        ClientError::Refused(Box::new(Problem::new(ErrorCode::DeadlineExceeded, detail)))
    })?;

    // A call that found the lease closed at its first attempt repeats an earlier one, and reports that one's success.
    Ok(was_open || !is_contended)
}

/// Removes the remaining keys of a closed lease.
async fn remove_leftover<C: Cluster<Error = ClientError>>(
    cluster: &C,
    mut leftover: Leftover,
    mut is_contended: bool,
    deadline: Deadline,
) -> Result<(), ClientError> {
    while let Leftover::Keys { due, from, .. } = &leftover {
        match remove_keys(cluster, *due, from, is_contended, deadline.at).await {
            Ok(rest) => leftover = rest,
            Err(error) => {
                is_contended |= matches!(error, ClientError::Conflict);
                pause_to_retry(cluster.runtime(), error, YIELD, deadline).await?;
            }
        }
    }
    Ok(())
}

/// Returns the error unless another attempt may succeed before the deadline.
async fn pause_to_retry(
    runtime: &Runtime,
    error: ClientError,
    pause: Duration,
    deadline: Deadline,
) -> Result<(), ClientError> {
    if !error.is_retryable() || deadline.left() <= pause {
        return Err(error);
    }
    sleep(pause / 2 + jitter(runtime, pause / 2)).await;
    Ok(())
}
